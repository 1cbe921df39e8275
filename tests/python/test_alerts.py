"""Tests the alerts in a real Prometheus: they fire if a server is killed, its disk is full or a lock is held for too long.

The test shortens `for` in the rules, and the two minutes over which the age of a lock is measured. It needs root, to mount a
small file system in memory.
"""

import json
import os
import pathlib
import re
import subprocess
import tempfile
import unittest

import dashboard
from processes import BOUND_SECONDS, Child, Server, binary, free_port
from test_dashboard import CONFIG, GRAFANA, wait_until


def lock(server, *arguments):
    """Starts `ticketlock lock` as a child process."""
    environment = {**os.environ, "TICKETLOCK_ENDPOINT": f"http://{server.grpc}"}
    return Child(binary("TICKETLOCK_BIN"), "lock", *arguments, env=environment)


def lock_and_unlock(server, key):
    """Locks and unlocks a key. Returns the exit status."""
    with lock(server, key, "--", "true") as command:
        return command.process.wait(BOUND_SECONDS)


class AlertsTest(unittest.TestCase):
    def start_with_full_disk(self, folder):
        """Returns a server that refuses new locks because its disk is full."""
        disk = pathlib.Path(folder, "disk")
        disk.mkdir()
        mounted = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=32m", "ticketlock-test", disk],
            check=False,
        )
        self.assertEqual(
            mounted.returncode, 0, "this test needs root, to mount a small file system"
        )
        self.addCleanup(subprocess.run, ["umount", "--lazy", disk], check=True)
        server = self.enterContext(Server(store=f"file:{disk}/store"))
        with (
            open(disk / "filler", "wb", buffering=0) as file,
            self.assertRaises(OSError),
        ):
            while True:
                file.write(bytes(65_536))
        for number in range(1_000):
            if lock_and_unlock(server, f"k{number}") != 0:
                return server
        self.fail("the disk is full, but locks are still granted")

    def test_alerts_only_fire_for_their_faults(self):
        folder = self.enterContext(
            tempfile.TemporaryDirectory(prefix="ticketlock-alerts-")
        )
        healthy, killed, stuck = (
            self.enterContext(Server(store=f"file:{folder}/{n}")) for n in range(3)
        )
        full = self.start_with_full_disk(folder)
        self.enterContext(
            lock(stuck, "k", "--", "sh", "-c", "echo held; exec sleep 600")
        ).expect("held")
        self.enterContext(lock(stuck, "k", "--", "true"))
        rules = pathlib.Path(folder, "alerts.yml")
        text = (GRAFANA / "alerts.yml").read_text(encoding="utf-8")
        text = re.sub(r"for: \w+", "for: 1s", text).replace(
            "[2m])) > 110", "[20s])) > 15"
        )
        rules.write_text(text, encoding="utf-8")
        targets = '", "'.join(server.http for server in (healthy, killed, stuck, full))
        config = pathlib.Path(folder, "prometheus.yml")
        config.write_text(CONFIG.format(alerts=rules, target=targets), encoding="utf-8")
        address = f"127.0.0.1:{free_port()}"
        flags = [
            f"--config.file={config}",
            f"--storage.tsdb.path={folder}/data",
            f"--web.listen-address={address}",
        ]
        prometheus = self.enterContext(Child(binary("PROMETHEUS_BIN"), *flags))
        prometheus.expect("Server is ready to receive web requests")

        def firing():
            """Returns the names of the firing alerts by instance. Also locks and unlocks on the healthy server."""
            self.assertEqual(lock_and_unlock(healthy, "k"), 0)
            found = {}
            for alert in json.loads(dashboard.get(f"http://{address}/api/v1/alerts"))[
                "data"
            ]["alerts"]:
                if alert["state"] == "firing":
                    found.setdefault(alert["labels"].get("instance"), set()).add(
                        alert["labels"]["alertname"]
                    )
            return found

        wait_until(lambda: full.http in firing(), "an alert for the full disk")
        self.assertNotIn(
            killed.http,
            firing(),
            "an alert fires for a server that has not been killed yet",
        )
        killed.process.kill()
        wait_until(
            lambda: {killed.http, stuck.http} <= firing().keys(),
            "alerts for a killed server and a stuck lock",
        )
        # The client started to wait after the lock was granted, so its alert fires later.
        wait_until(lambda: len(firing()[stuck.http]) == 2, "an alert for the waiter")
        expected = {
            killed.http: {"TicketlockDown"},
            stuck.http: {"TicketlockHeldTooLong", "TicketlockWaitingTooLong"},
            full.http: {
                "TicketlockDiskFull",
                "TicketlockDiskNearlyFull",
                "TicketlockNotReady",
            },
        }
        found = firing()
        # These alerts may also fire, depending on how the disk became full.
        found[full.http] -= {"TicketlockStoreFailures", "TicketlockHeldTooLong"}
        self.assertEqual(found, expected)

    def test_each_alert_has_a_runbook(self):
        text = (GRAFANA / "alerts.yml").read_text(encoding="utf-8")
        page = (GRAFANA.parent / "docs/reference/alerts.md").read_text(encoding="utf-8")
        described = re.findall(r"^### (Ticketlock\w+)$", page, re.MULTILINE)
        self.assertEqual(sorted(re.findall(r"alert: (\w+)", text)), sorted(described))
