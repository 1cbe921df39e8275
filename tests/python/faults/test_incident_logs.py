"""Goal: with 50 busy clients, the log of an incident names each change of state, and stays short."""

import contextlib
import re
import signal
import tempfile
import threading
import unittest
from pathlib import Path

from processes import Server, free_port
from support.commands import run
from support.pauses import pause, wait_for
from support.postgres import create_postgres_data, running_postgres

from faults.probes import is_ready, metric, post

CLIENTS = 50
INDIVIDUAL = "lock lost|grant withdrawn|a forgotten holder"


class BusyClients:
    """Each client locks and unlocks over HTTP, and moves on to the next server after an error."""

    def __init__(self, servers):
        self.servers = servers
        self.grants = 0
        self.stopped = threading.Event()
        self.threads = [
            threading.Thread(target=self.work, args=[it]) for it in range(CLIENTS)
        ]

    def work(self, number):
        request = {"key": f"key{number}", "owner": f"worker{number}", "ttl": "5s"}
        turn = 0
        while not self.stopped.wait(0.2):
            server = self.servers[turn % len(self.servers)]
            response = {"title": "unreachable"}
            with contextlib.suppress(OSError, ValueError):
                response = post(server, "try-lock", request)
                if "granted" in response:
                    self.grants += 1
                    token = response["granted"]["fencing_token"]
                    post(
                        server,
                        "unlock",
                        {"key": request["key"], "fencing_token": token},
                    )
            if "title" in response:
                turn += 1

    def wait_for_grants(self):
        before = self.grants
        wait_for("grants", lambda: self.grants > before + CLIENTS, timeout_seconds=60)

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()


def whole_log(server):
    server.stop()
    with contextlib.suppress(AssertionError):
        server.expect("(?!)")
    return server.seen


class IncidentLogTest(unittest.TestCase):
    def setUp(self):
        self.data = Path(self.enterContext(tempfile.TemporaryDirectory())) / "data"
        create_postgres_data(self.data, "--username=postgres")
        self.port = free_port()
        self.database = self.enterContext(contextlib.ExitStack())
        self.start_database()

        store = f"postgres://postgres@127.0.0.1:{self.port}/postgres"
        active = self.enterContext(Server(store=store))
        wait_for("an active server", lambda: is_ready(active))
        self.servers = [active, self.enterContext(Server(store=store))]
        self.clients = self.enterContext(BusyClients(self.servers))
        self.clients.wait_for_grants()

    def start_database(self):
        self.database.enter_context(running_postgres(self.data, f"-p{self.port}"))

    def stop_database(self):
        pid = (self.data / "postmaster.pid").read_text().split()[0]
        run("kill", f"-{signal.SIGINT:d}", pid)
        self.database.close()

    def check_logs(self, *expected):
        self.clients.wait_for_grants()
        self.clients.stopped.set()
        lines = [line for server in self.servers for line in whole_log(server)]
        log = "\n".join(lines)
        for pattern in expected:
            self.assertRegex(log, pattern)
        return [line for line in lines if not re.search(INDIVIDUAL, line)]

    def test_a_killed_active_server(self):
        self.servers[0].process.kill()
        wait_for("the failover", lambda: is_ready(self.servers[1]))
        lines = self.check_logs(
            "running as a standby",
            'became the active server cause="failover.* outage=',
            r'request refused reason="NOT_ACTIVE" count=\d\d+',
        )
        self.assertLess(len(lines), 30, "\n".join(lines))

    def test_a_database_outage(self):
        self.stop_database()
        wait_for(
            "the step-down", lambda: not metric(self.servers[0], "ticketlock_active")
        )
        pause(3)
        self.start_database()
        lines = self.check_logs(
            "stepped down to standby.* reason=",
            "store is unavailable.* error=",
            "store is available again duration=",
            "became the active server",
        )
        self.assertLess(len(lines), 60, "\n".join(lines))
