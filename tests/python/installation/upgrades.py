"""Upgrades a Debian package and an image of the baseline release without changing their setup. Each server has to keep its locks.

chart/servers.py does so for the Helm chart.
"""

import json
import tempfile
import unittest
from pathlib import Path

from processes import Child
from support.commands import run
from support.containers import (
    DEFAULT_ARGUMENTS,
    INSECURE,
    Image,
    enter_new_network,
    instructions,
)
from support.releases import baseline_tree

from installation.hosts import PACKAGES, Account, HostsTest, shell, with_input
from installation.packages import JobHost, service_state

DOWNGRADE = "dpkg --install old.deb"
UPGRADE = "dpkg --install ticketlock_*.deb"
LOCK = "lock jobs/held --detach --ttl=1h --quiet"


def setUpModule() -> None:
    # The first build downloads crates, which is impossible once a test has entered its own network.
    baseline_tree()


class PackageTest(HostsTest):
    def setUp(self) -> None:
        super().setUp()
        self.host = JobHost(self, 1)
        self.root = Account(self, self.host, "root")
        # The present package, with the release's program, units, configuration and maintainer scripts.
        tree = baseline_tree()
        shell(
            f"""dpkg-deb --raw-extract '{PACKAGES}'/ticketlock_*_amd64.deb old
            install '{tree}/ticketlock' old/usr/bin
            cp '{tree}'/packaging/*.{{service,timer}} old/lib/systemd/system; cp '{tree}/packaging/ticketlock.toml' old/etc
            install '{tree}'/packaging/{{preinst,postinst,prerm,postrm}} old/DEBIAN
            dpkg-deb --root-owner-group -Znone --build old {self.host.root}/root/old.deb""",
            folder=self.folder,
        )
        self.host.run("dpkg --install old.deb; systemctl enable --now ticketlock")

    def lock(self) -> str:
        return self.host.run(f"ticketlock {LOCK} 2>/dev/null").strip()

    def check_held(self, token: str) -> None:
        self.assertIn(token, self.host.run("ticketlock show jobs/held"))
        self.root.fail(75, "ticketlock lock jobs/held --no-wait -- true")

    def check_runs_the_installed_program(self) -> None:
        self.host.run(
            "cmp /proc/$(systemctl show -P MainPID ticketlock)/exe /usr/bin/ticketlock"
        )

    def test_a_server_after_init_keeps_its_locks_in_both_directions(self) -> None:
        invitation = self.host.run("""{ ticketlock init locks.example.com; systemctl restart ticketlock; } >/dev/null 2>&1
            ticketlock invite jobs --prefix jobs/ 2>/dev/null; systemctl reload ticketlock""")
        self.host.run(with_input("ticketlock join", invitation.strip()))
        token = self.lock()

        for step in UPGRADE, DOWNGRADE:
            self.host.run(step)
            self.assertEqual(service_state(self.host), ("enabled", "active"))
            self.check_runs_the_installed_program()
            self.check_held(token)

    def test_the_service_keeps_its_state(self) -> None:
        token = self.lock()
        for commands, state in [
            ("disable --now", ("disabled", "inactive")),
            ("start", ("disabled", "active")),
            ("enable, stop", ("enabled", "inactive")),
            ("start", ("enabled", "active")),
        ]:
            with self.subTest(state=state):
                self.host.run(DOWNGRADE)
                for command in commands.split(", "):
                    self.host.run(f"systemctl {command} ticketlock")
                self.assertEqual(service_state(self.host), state)

                printed = self.host.run(UPGRADE)
                self.assertEqual(service_state(self.host), state)
                is_running = state[1] == "active"
                self.assertEqual("uses the local server" in printed, is_running)
                if is_running:
                    self.check_runs_the_installed_program()
                    self.check_held(token)

    def test_a_rejected_configuration_fails_the_upgrade_until_it_is_fixed(self) -> None:
        token = self.lock()
        self.host.run("echo 'no-such-setting = 1' >>/etc/ticketlock.toml")

        printed = self.root.fail(1, UPGRADE)
        self.assertIn("no-such-setting", printed)
        self.assertIn("dpkg --configure ticketlock", printed)

        self.host.run("""sed -i /no-such-setting/d /etc/ticketlock.toml
            dpkg --configure ticketlock""")
        self.check_held(token)


class ImageTest(unittest.TestCase):
    def setUp(self) -> None:
        enter_new_network()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        hosts = ["locks.example.com"]
        self.old = Image(folder / "old", hosts, baseline_tree())
        self.new = Image(folder / "new", hosts)
        self.new.volumes = self.old.volumes

    def serve(self, container: list[str], arguments: list[str]) -> Child:
        server: Child = self.enterContext(Child(*container, *arguments))
        server.expect("listening grpc=")
        return server

    def check_held(self, client: list[str], token: str) -> None:
        self.assertIn(token, run(*client, "show", "jobs/held").stdout)
        run(*client, "lock", "jobs/held", "--no-wait", "--detach", status=75)

    def test_the_default_command_keeps_its_locks(self) -> None:
        old = self.old.command("locks", **INSECURE)
        server = self.serve(old, json.loads(*instructions("CMD", baseline_tree())))
        token = run(*old, *LOCK.split()).stdout.strip()
        self.assertEqual(server.stop(), 0)

        new = self.new.command("locks", **INSECURE)
        self.serve(new, DEFAULT_ARGUMENTS)
        self.check_held(new, token)

    def test_the_setup_with_tls_keeps_its_locks(self) -> None:
        old = self.old.command("locks")
        run(*old, "init", "--dir=/data/setup", "locks.example.com")
        invite = ["invite", "--dir=/data/setup", "jobs", "--prefix=jobs/"]
        invitation = run(*old, *invite).stdout.strip()
        client = self.old.command("client", TICKETLOCK_INVITATION=invitation)
        variables = {"TICKETLOCK_CONFIG": "/data/setup/client.toml"}
        arguments = ["serve", "--config", "/data/setup/ticketlock.toml"]

        server = self.serve(self.old.command("locks", **variables), arguments)
        token = run(*client, *LOCK.split()).stdout.strip()
        self.assertEqual(server.stop(), 0)

        self.serve(self.new.command("locks", **variables), arguments)
        self.check_held(client, token)
