"""Follows the guides for two servers with the packages that `make release` has built: unchanged, and on one host for each machine."""

import json
import re
import shlex
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import yaml
from manual.examples import blocks, scripts
from support.paths import ROOT
from support.pauses import wait_for

from installation.guides import Guides
from installation.hosts import (
    DEBIAN_PACKAGES,
    SHELL,
    Account,
    Host,
    HostsTest,
    invitations,
    shell,
)

PAGE = "docs/operate/standby.md"
ACCESS = "docs/operate/access.md"
BACKUPS = "docs/operate/backups.md"
COMPUTER = "computer"
SERVERS = ["locks1", "locks2"]
MACHINES = [COMPUTER, *SERVERS, "db", "monitor", "app"]
# An alert fires after its condition has been true for a minute.
ALERT_SECONDS = 300.0


class Machine(Host):
    """A host on which the user `admin` has the packages, and may use sudo and ssh."""

    def __init__(self, test: HostsTest, name: str) -> None:
        super().__init__(test, MACHINES.index(name) + 1, "debian-offline")
        self.admin = Account(test, self, "admin")
        self.superuser = Account(test, self, "root")
        with (self.root / "etc/hosts").open("a") as hosts:
            for number, machine in enumerate(MACHINES, start=1):
                hosts.write(f"192.0.2.{number} {machine}.example.com\n")

    def add_user(self, public_key: str) -> None:
        self.run("""apt-get install -y openssh-server
            useradd --create-home --shell /bin/bash admin
            echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin""")
        self.type(f"mkdir .ssh; echo '{public_key}' >.ssh/authorized_keys")
        shell(f"cp {DEBIAN_PACKAGES} {self.root}/home/admin")

    def type(self, script: str) -> str:
        return self.admin.type(script)


class LengthTest(unittest.TestCase):
    def test_the_first_five_steps_are_short(self) -> None:
        """A pipeline counts as one command, and a block counts once even if it is for two machines."""
        steps = re.findall(r"(?m)^## ([1-5]\. .*)", (ROOT / PAGE).read_text())
        self.assertEqual(len(steps), 5)
        script = "".join(scripts(PAGE))
        self.assertNotIn("openssl", script)

        script = re.sub(r"(?s)<<END\n.*?\nEND|# On [^\n]*\n|[|\\]\n", "", script)
        self.assertLessEqual(len(re.split(r"\n|;|&&", script.strip())), 20)


class ProductionTest(HostsTest):
    def setUp(self) -> None:
        super().setUp()
        self.unused = [
            *blocks(PAGE, SHELL),
            *blocks("docs/operate/monitoring.md", "sh"),
            *blocks(BACKUPS, SHELL, "Schedule hourly backups"),
            *blocks("docs/operate/drill.md", SHELL),
            *blocks(ACCESS, SHELL, "Manage access with a standby"),
            *blocks(ACCESS, SHELL, "Sync access changes to a standby"),
            *blocks(BACKUPS, SHELL, "Recover from a lost PostgreSQL database"),
        ]
        self.machines = {name: Machine(self, name) for name in MACHINES}
        self.computer = self.machines[COMPUTER]
        self.app = self.machines["app"]
        self.monitor = self.machines["monitor"]
        self.computer.run(
            "apt-get install -y openssh-client; ssh-keygen -q -t ed25519 -N '' -f /root/key"
        )
        public_key = self.computer.run("cat key.pub").strip()
        with ThreadPoolExecutor() as threads:
            list(
                threads.map(
                    lambda machine: machine.add_user(public_key), self.machines.values()
                )
            )
        self.computer.type(
            "sudo install -m 600 -o admin /root/key .ssh/id_ed25519; echo 'StrictHostKeyChecking accept-new' >.ssh/config"
        )

    def next_block(self, place: str) -> str:
        """Returns the next block of the guides, which has to be for this place."""
        block = self.unused.pop(0)
        self.assertEqual(block.splitlines()[0], f"# On {place}")
        return block

    def on(self, name: str, pasted: str = "") -> str:
        place = "your computer" if name == COMPUTER else name
        return self.machines[name].admin.follow(self.next_block(place), pasted)

    def on_both_servers(self, pasted: str = "") -> list[str]:
        block = self.next_block("locks1 and locks2")
        return [self.machines[name].admin.follow(block, pasted) for name in SERVERS]

    def wait_for_roles(self, other_role: str = "STANDBY") -> list[str]:
        """Waits until one server is active and the other has this role. Returns their names in that order."""

        def health() -> str:
            return self.computer.type("ticketlock health || true")

        def roles() -> list[str] | None:
            lines = health().splitlines()
            if [line.split()[0] for line in lines] != ["SERVING", other_role]:
                return None
            return sorted(SERVERS, key=lambda name: name not in lines[0])

        expected = f"an active server, and one that is {other_role}"
        return wait_for(expected, roles, details=health)

    def wait_for_alerts(self, query: str, is_expected: Callable[[str], bool]) -> None:
        wait_for(
            "the expected alerts",
            lambda: is_expected(self.monitor.type(query)),
            pause_seconds=2,
            timeout_seconds=ALERT_SECONDS,
            details=lambda: self.monitor.type(query),
        )

    def wait_for_log(self, message: str) -> None:
        def has_message(name: str) -> bool:
            return message in self.machines[name].run("journalctl -u ticketlock")

        wait_for(message, lambda: any(map(has_message, SERVERS)), 0.5)

    def check_secrets_are_private(self) -> None:
        secrets = r"\( -name '*.key' -o -name '*.password' -o -name '*.token' \)"
        for name in [*SERVERS, "app"]:
            self.assertEqual(
                self.machines[name].run(
                    f"find /etc/ticketlock /home {secrets} -perm /o+r"
                ),
                "",
            )
        for name in SERVERS:
            output = self.machines[name].admin.fail(
                1, "sudo -u ticketlock cat /etc/ticketlock/ca.key"
            )
            self.assertIn("Permission denied", output)

    def test_the_page_leads_to_servers_that_survive_the_drill(self) -> None:
        jobs, ann = self.install_servers()
        self.connect_clients(jobs, ann)
        Guides(self, self.computer.admin, self.app.superuser).follow()
        self.set_up_prometheus()
        self.provision_grafana()
        with_backup = self.take_backup()
        self.kill_the_active_server()
        Guides(self, self.computer.admin, self.app.superuser).follow()
        self.operate_without_a_token()
        self.invite_the_servers()
        self.renew_certificates()
        self.restore(with_backup)
        self.check_secrets_are_private()
        self.assertEqual(self.unused, [])

    def install_servers(self) -> list[str]:
        """Returns the invitations."""
        self.on("db")
        self.on_both_servers()
        self.on(COMPUTER)
        printed = self.on("locks1")
        self.on(COMPUTER)
        self.on("locks2")
        self.on_both_servers()

        for name in SERVERS:
            self.machines[name].run("systemctl is-enabled ticketlock")
        query = "select distinct ssl from pg_stat_ssl join pg_stat_activity using (pid) where usename = 'ticketlock'"
        self.assertEqual(
            self.machines["db"].type(f'sudo -iu postgres psql -Atc "{query}"'), "t\n"
        )
        return invitations(printed)

    def connect_clients(self, jobs: str, ann: str) -> None:
        install = self.next_block("your computer and app")
        for machine in self.computer, self.app:
            machine.type(install)
        self.on(COMPUTER, pasted=ann)
        self.on("app", pasted=jobs)
        self.on(COMPUTER)
        self.computer.type(
            "ticketlock freeze jobs/frozen --for 1h --reason 'first test'"
        )
        # Only the server that has recorded an action has this file.
        audit = "".join(
            self.machines[name].run("cat /var/lib/ticketlock/audit.log || true")
            for name in SERVERS
        )
        self.assertRegex(audit, r'(?m)^(?=.*"identity":"ann").*first test')

        for command in ["lock other -- true", "hold jobs/other --for 1m --reason test"]:
            self.app.superuser.fail(77, f"ticketlock {command}")
        self.app.type("sudo ticketlock lock jobs/nightly --once first -- true")
        self.check_secrets_are_private()

    def set_up_prometheus(self) -> None:
        home = self.monitor.root / "home/admin"
        shell(f"cp grafana/alerts.yml grafana/dashboards/ticketlock.json {home}")
        self.on("monitor")
        query = self.next_block("monitor").rstrip()

        def has_both_roles() -> bool:
            output = self.monitor.type(f"{query} || true")
            return "=> 0 " in output and "=> 1 " in output

        wait_for("the metrics of both servers", has_both_roles, 1)

    def provision_grafana(self) -> None:
        """Grafana cannot be installed here. So this reads the files in its place, and skips the block that starts it."""
        self.on("monitor")
        self.assertIn("restart grafana-server", self.next_block("monitor"))
        self.assertIn("grafana-server", (ROOT / "docs/reference/tested.md").read_text())

        folder = "/etc/grafana/provisioning"
        (source,) = yaml.safe_load(self.monitor.type(f"cat {folder}/datasources/*"))[
            "datasources"
        ]
        (provider,) = yaml.safe_load(self.monitor.type(f"cat {folder}/dashboards/*"))[
            "providers"
        ]
        settings = yaml.safe_load(
            self.monitor.type("cat /etc/prometheus/prometheus.yml")
        )
        self.assertEqual(
            source["jsonData"]["timeInterval"],
            settings["scrape_configs"][0]["scrape_interval"],
        )
        dashboard = json.loads(
            self.monitor.type(f"cat {provider['options']['path']}/*.json")
        )
        (ready,) = [panel for panel in dashboard["panels"] if panel["title"] == "Ready"]
        query = (
            ready["targets"][0]["expr"]
            .replace("$job", "ticketlock")
            .replace("$instance", ".+")
        )
        command = shlex.join(["promtool", "query", "instant", source["url"], query])
        wait_for("the panel Ready", lambda: "=> 1 " in self.monitor.type(command), 1)

    def take_backup(self) -> str:
        """Returns the name of the server that has the backup."""
        active, standby = self.wait_for_roles()
        block = self.next_block("each server")
        outputs = {name: self.machines[name].type(block) for name in SERVERS}
        self.assertRegex(outputs[active], r"(?m)^\d\S+\.backup$")
        self.assertNotRegex(outputs[standby], r"(?m)^\d\S+\.backup$")
        self.assertIn(
            "ticketlock-backup",
            self.machines[active].run("run-parts --test /etc/cron.hourly"),
        )
        return active

    def kill_the_active_server(self) -> None:
        holder = self.app.admin.start(self.next_block("app"))
        holder.expect("^holding the lock")
        waiter = self.app.admin.start(self.next_block("app"))
        waiter.expect("waiting for jobs/drill")

        def connected_tickets() -> list[str]:
            lock = json.loads(self.computer.type("ticketlock show jobs/drill -o json"))
            requests = lock["holders"] + lock["waiters"]
            return [request["ticket"] for request in requests if request["connected"]]

        before = connected_tickets()
        self.assertEqual(len(before), 2)
        killed, standby = self.wait_for_roles()
        self.machines[killed].type(self.next_block("the active server"))
        self.wait_for_log("status=9/KILL")
        self.assertEqual(self.wait_for_roles("UNREACHABLE"), [standby, killed])
        wait_for("the same holder and waiter", lambda: connected_tickets() == before)
        self.assertRegex(self.on(COMPUTER), r"(?m)^holding +jobs/.*\nwaiting 1 +jobs/")

        holder.press_enter()
        waiter.expect("^my turn")
        for job in holder, waiter:
            job.expect_status(0)

        alerts = self.next_block("monitor")
        self.wait_for_alerts(
            alerts, lambda text: "TicketlockDown" in text and killed in text
        )
        self.machines[killed].type(self.next_block("the killed server"))
        self.assertEqual(self.wait_for_roles(), [standby, killed])
        self.wait_for_alerts(alerts, lambda text: "Ticketlock" not in text)

    def operate_without_a_token(self) -> None:
        active, standby = self.wait_for_roles()
        for command, status in [
            ("freeze other/ --for 1h --reason test", 77),
            ("freezes", 77),
            ("thaw other/", 77),
            ("backup test.backup", 64),
        ]:
            output = self.machines[standby].superuser.fail(
                status, f"ticketlock {command}"
            )
            self.assertRegex(output, f"this host is a standby.*{active}")
            self.assertNotIn("ticketlock join", output)
            self.machines[active].run(f"ticketlock {command}")

    def invite_the_servers(self) -> None:
        active, _ = self.wait_for_roles()
        invite = self.next_block("the active server")
        (invitation,) = invitations(self.machines[active].admin.follow(invite, ""))
        self.on_both_servers(pasted=invitation)

        self.machines["locks1"].run(
            "ticketlock new-token extra --access /etc/ticketlock/access.toml"
        )
        self.wait_for_log("differ from those of the active server")
        self.on(COMPUTER)
        self.wait_for_log("the same access tokens and rules as the active server again")

        active, standby = self.wait_for_roles()
        output = self.machines[standby].run(
            "ticketlock freeze other/ --for 1h --reason test --owner ops"
        )
        self.assertRegex(
            output, f"is a standby; connecting to .*{active}.* with the access token"
        )
        self.assertNotIn(
            "standby", self.machines[active].run("ticketlock thaw other/ --owner ops")
        )

    def renew_certificates(self) -> None:
        def has_new_certificate(name: str) -> bool:
            return served(name) != before[name]

        def served(name: str) -> str:
            return self.computer.type(
                f"openssl s_client -connect {name}.example.com:8476 2>/dev/null | sed -n '/BEGIN CERT/,/END CERT/p'"
            )

        before = {name: served(name) for name in SERVERS}
        (renew,) = blocks("docs/operate/certificates.md", SHELL)
        for name in SERVERS:
            self.machines[name].admin.follow(renew)
            wait_for(
                f"the new certificate of {name}",
                partial(has_new_certificate, name),
                0.5,
            )
        self.wait_for_roles()

    def restore(self, with_backup: str) -> None:
        self.on_both_servers()
        self.on("db")
        # A new machine would have another certificate.
        self.machines["db"].run(
            "make-ssl-cert generate-default-snakeoil --force-overwrite"
        )
        self.machines["db"].type(*blocks(PAGE, "sh", "1. Set up PostgreSQL"))
        self.on(COMPUTER)
        self.machines[with_backup].type(
            self.next_block("the server with the newest backup")
        )
        self.on_both_servers()
        self.wait_for_roles()
        self.assertIn("jobs/frozen", self.computer.type("ticketlock ls"))
        since_start = "journalctl _SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID ticketlock)"
        logs = "".join(self.machines[name].run(since_start) for name in SERVERS)
        self.assertIn("existing store", logs)
        # The job has succeeded before the backup, so it is skipped.
        self.machines["app"].type(
            "sudo ticketlock lock jobs/nightly --once first -- false"
        )
