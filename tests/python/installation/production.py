"""Follows docs/production.md with the packages that `make release` has built: unchanged, in its order, and on one host for each machine."""

import json
import shlex
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import yaml
from manual.examples import Terminal, blocks
from processes import BOUND_SECONDS
from support.paths import ROOT
from support.pauses import wait_for

from installation.hosts import DEBIAN_PACKAGES, Host, HostsTest, shell

PAGE = "docs/production.md"
COMPUTER = "computer"
SERVERS = ["locks1", "locks2"]
MACHINES = [COMPUTER, *SERVERS, "db", "monitor", "app"]
# An alert fires after its condition has been true for a minute.
ALERT_SECONDS = 300.0


class Machine(Host):
    """A host on which the user `admin` has one terminal, and may use sudo and ssh."""

    def __init__(self, test: HostsTest, name: str) -> None:
        super().__init__(test, MACHINES.index(name) + 1, "debian-offline")
        self.home = self.root / "home/admin"
        with (self.root / "etc/hosts").open("a") as hosts:
            for number, machine in enumerate(MACHINES, start=1):
                hosts.write(f"192.0.2.{number} {machine}.example.com\n")

    def add_user(self, public_key: str) -> None:
        self.run("""apt-get install -y openssh-server
            useradd --create-home --shell /bin/bash admin
            echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin""")
        self.type(f"mkdir .ssh; echo '{public_key}' >.ssh/authorized_keys")

    def terminal(self) -> list[str]:
        return [
            *self.enter,
            "setpriv",
            "--reuid=admin",
            "--regid=admin",
            "--init-groups",
            "--reset-env",
        ]

    def type(self, script: str) -> str:
        """Runs commands that have to succeed. The folder and the exported variables are kept for the next call."""
        restore = "cd; touch .terminal; . ./.terminal"
        save = 'export -p >~/.terminal; echo "cd $PWD" >>~/.terminal'
        return shell(f"set -o pipefail; {restore}\n{script}\n{save}", *self.terminal())


class ProductionTest(HostsTest):
    def setUp(self) -> None:
        super().setUp()
        self.unused = blocks(PAGE, "sh")
        self.machines = {name: Machine(self, name) for name in MACHINES}
        self.computer = self.machines[COMPUTER]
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
        shell(f"cp {DEBIAN_PACKAGES} {self.computer.home}")

    def next_block(self, place: str) -> str:
        """Returns the next block of the page, which has to be for this place."""
        block = self.unused.pop(0)
        self.assertEqual(block.splitlines()[0], f"# On {place}")
        return block

    def on(self, name: str) -> str:
        place = "your computer" if name == COMPUTER else name
        return self.machines[name].type(self.next_block(place))

    def on_both_servers(self) -> list[str]:
        block = self.next_block("locks1 and locks2")
        return [
            self.machines[name].type(block.replace("name=locks1", f"name={name}"))
            for name in SERVERS
        ]

    def start_on_app(self) -> Terminal:
        command = [
            *self.machines["app"].terminal(),
            "bash",
            "-c",
            self.next_block("app"),
        ]
        job = self.enterContext(
            Terminal(*command, stdin=subprocess.PIPE, start_new_session=True)
        )
        assert job.process.stdin is not None
        self.addCleanup(job.process.stdin.close)
        return job

    def wait_for_roles(self, other_role: str = "STANDBY") -> list[str]:
        """Waits until one server is active and the other has this role. Returns their names in that order."""

        def roles() -> list[str] | None:
            lines = self.computer.type("ticketlock health || true").splitlines()
            if [line.split()[0] for line in lines] != ["SERVING", other_role]:
                return None
            return sorted(SERVERS, key=lambda name: name not in lines[0])

        return wait_for(f"an active server, and one that is {other_role}", roles)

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

    def check_no_secret_is_left(self) -> None:
        """The page leaves no secret in a home directory, except on the computer of its reader."""
        for name in [*SERVERS, "db"]:
            self.machines[name].type(
                "test -z \"$(find . -name '*.key' -o -name '*.password')\""
            )

    def test_the_page_leads_to_servers_that_survive_the_drill(self) -> None:
        self.install_servers()
        self.connect_clients()
        self.set_up_prometheus()
        self.provision_grafana()
        with_backup = self.take_backup()
        self.kill_the_active_server()
        self.add_an_operator()
        self.renew_certificates()
        self.restore(with_backup)
        self.assertEqual(self.unused, [])

    def install_servers(self) -> None:
        for _ in range(4):
            self.on(COMPUTER)
        self.on("db")
        self.on_both_servers()
        for name in SERVERS:
            self.machines[name].run("systemctl is-enabled ticketlock")
        self.check_no_secret_is_left()
        query = "select distinct ssl from pg_stat_ssl join pg_stat_activity using (pid) where usename = 'ticketlock'"
        self.assertEqual(
            self.machines["db"].type(f'sudo -iu postgres psql -Atc "{query}"'), "t\n"
        )

    def connect_clients(self) -> None:
        self.assertRegex(
            self.on(COMPUTER), r"(?m)^SERVING https://locks\d.example.com:8476 "
        )
        # Only the server that has recorded an action has this file.
        audit = "".join(
            self.machines[name].run("cat /var/lib/ticketlock/audit.log || true")
            for name in SERVERS
        )
        self.assertRegex(audit, r'(?m)^(?=.*"identity":"ann").*first test')
        self.computer.type(
            "ticketlock freeze jobs/frozen --for 1h --reason test --token-file bob.token"
        )

        self.assertRegex(self.on("app"), "(?m)^it works$")
        for command in ["lock other -- true", "hold jobs/other --for 1m --reason test"]:
            self.machines["app"].type(
                f"status=0; sudo ticketlock {command} || status=$?; test $status = 77"
            )
        self.machines["app"].type(
            "sudo ticketlock lock jobs/nightly --once first -- true"
        )

    def set_up_prometheus(self) -> None:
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
        self.assertIn("grafana-server", (ROOT / "docs/tested.md").read_text())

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
            source["jsonData"]["timeInterval"], settings["global"]["scrape_interval"]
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
        outputs = dict(zip(SERVERS, self.on_both_servers(), strict=True))
        self.assertRegex(outputs[active], r"(?m)^\d\S+\.backup$")
        self.assertNotRegex(outputs[standby], r"(?m)^\d\S+\.backup$")
        self.assertIn(
            "ticketlock-backup",
            self.machines[active].run("run-parts --test /etc/cron.hourly"),
        )
        return active

    def kill_the_active_server(self) -> None:
        holder = self.start_on_app()
        holder.expect("^holding the lock")
        waiter = self.start_on_app()
        waiter.expect("waiting for jobs/drill")

        def tickets() -> list[str]:
            lock = json.loads(self.computer.type("ticketlock show jobs/drill -o json"))
            return [request["ticket"] for request in lock["holders"] + lock["waiters"]]

        before = tickets()
        self.assertEqual(len(before), 2)
        killed, standby = self.wait_for_roles()
        self.machines[killed].type(self.next_block("the active server"))
        self.wait_for_log("status=9/KILL")
        self.assertEqual(self.wait_for_roles("UNREACHABLE"), [standby, killed])
        self.assertRegex(self.on(COMPUTER), r"(?m)^holding +jobs/.*\nwaiting 1 +jobs/")
        self.assertEqual(tickets(), before)

        assert holder.process.stdin is not None
        print(file=holder.process.stdin, flush=True)
        waiter.expect("^my turn")
        for job in holder, waiter:
            self.assertEqual(job.process.wait(BOUND_SECONDS), 0, job.seen)

        alerts = self.next_block("monitor")
        self.wait_for_alerts(
            alerts, lambda text: "TicketlockDown" in text and killed in text
        )
        self.machines[killed].type(self.next_block("the killed server"))
        self.assertEqual(self.wait_for_roles(), [standby, killed])
        self.wait_for_alerts(alerts, lambda text: "Ticketlock" not in text)

    def add_an_operator(self) -> None:
        self.computer.type("""ticketlock new-token eve --access access.toml >eve.token
            printf '[[rule]]\\nidentity = "eve"\\nallow = ["inspect"]\\n' >>access.toml""")
        self.on(COMPUTER)
        install = self.next_block("locks1 and locks2")
        self.machines["locks1"].type(install)
        self.wait_for_log("differ from those of the active server")
        self.machines["locks2"].type(install)
        self.wait_for_log("the same access tokens and rules as the active server again")
        self.computer.type("ticketlock ls --token-file eve.token")

    def renew_certificates(self) -> None:
        self.computer.type(blocks(PAGE, "sh", "1. Create the certificates")[1])
        self.on(COMPUTER)
        self.on_both_servers()
        self.on("db")
        self.check_no_secret_is_left()
        for name, port, option in [
            ("locks1", 8476, ""),
            ("locks2", 8476, ""),
            ("db", 5432, "-starttls postgres"),
        ]:
            served = f"openssl s_client -connect {name}.example.com:{port} {option} 2>/dev/null | openssl x509"
            compare = f"{served} | cmp -s - {name}.pem && echo same || true"
            wait_for(
                f"the new certificate of {name}",
                partial(self.computer.type, compare),
                0.5,
            )

    def restore(self, with_backup: str) -> None:
        self.on_both_servers()
        self.machines["db"].type(
            "sudo -iu postgres psql -c 'DROP DATABASE ticketlock' -c 'DROP USER ticketlock'"
        )
        self.on(COMPUTER)
        self.machines["db"].type(*blocks(PAGE, "sh", "3. Set up PostgreSQL"))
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
