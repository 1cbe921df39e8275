"""The configuration, the access file and the queries in the pages about running a server do what these pages say."""

import json
import os
import re
import tempfile
import tomllib
import unittest
from pathlib import Path

import dashboard
from processes import BOUND_SECONDS, Child, Server, binary
from support.certificates import create_certificate
from support.commands import run
from support.paths import ROOT

from manual.examples import LocalTest, blocks

NO_PERMISSION = 77


class ProductionTest(LocalTest):
    """Runs a server with the files of the manual. Only their folders and the host name are replaced."""

    def setUp(self) -> None:
        super().setUp()
        for name, page in [
            ("ticketlock.toml", "reference/server"),
            ("access.toml", "reference/access"),
            ("client.toml", "reference/settings"),
        ]:
            (text,) = blocks(f"docs/{page}.md", "toml")
            (self.folder / name).write_text(self.localised(text))
        certificate = self.folder / "server.pem"
        create_certificate(certificate, self.folder / "server.key", "DNS:localhost")
        self.output_of("cp server.pem ca.pem")
        self.output_of(blocks("docs/reference/access.md", "sh")[1])
        check = (
            blocks("docs/reference/server.md", "sh")[0]
            .splitlines()[0]
            .removeprefix("sudo -u ticketlock ")
        )
        self.output_of(self.localised(check))

        self.output_of("ticketlock create-store --config ticketlock.toml")
        self.site.server.stop()
        self.site.serve(self.localised(check).removesuffix(" --check-config"))
        self.variables["TICKETLOCK_CONFIG"] = "client.toml"

    def localised(self, text: str) -> str:
        return re.sub(
            r"/etc/(ticketlock/)?|/var/lib/ticketlock/", f"{self.folder}/", text
        ).replace("locks.example.com", "localhost")

    def leave_the_servers_machine(self) -> None:
        """Hides the socket over which the server's own user acts without a token. If it were removed, the server would create it again."""
        wrapper = self.folder / "elsewhere/ticketlock"
        wrapper.parent.mkdir()
        hide = "unshare --mount sh -ec 'mount -t tmpfs none store; exec \"$@\"' sh"
        wrapper.write_text(
            f"#!/bin/sh\nexec {hide} '{binary('TICKETLOCK_BIN')}' \"$@\"\n"
        )
        wrapper.chmod(0o755)
        self.variables["PATH"] = f"{wrapper.parent}:{self.variables['PATH']}"

    def allowed(self, identity: str, command: str) -> str:
        return self.output_of(
            f"ticketlock {command}", TICKETLOCK_TOKEN_FILE=f"{identity}.token"
        )

    def refused(self, identity: str, *commands: str) -> None:
        for command in commands:
            status, output = self.start(
                f"ticketlock {command}", TICKETLOCK_TOKEN_FILE=f"{identity}.token"
            ).finish()
            self.assertEqual(status, NO_PERMISSION, f"{identity}: {command}\n{output}")

    def acquire(self, identity: str, key: str) -> str:
        """Returns the fencing token of a new lock."""
        return self.allowed(
            identity, f"lock {key} --detach --no-wait --quiet --ttl 10m"
        )

    def queue(self, identity: str, key: str) -> str:
        """Returns the ticket of a new request for a key that is held."""
        self.start(
            f"ticketlock lock {key} -- true", TICKETLOCK_TOKEN_FILE=f"{identity}.token"
        ).expect("waiting for")
        return str(
            json.loads(self.allowed(identity, f"show {key} -o json"))["waiters"][-1][
                "ticket"
            ]
        )

    def test_jobs_only_use_their_own_keys(self) -> None:
        self.leave_the_servers_machine()
        # The file of the client names the token of the jobs.
        self.output_of("ticketlock lock jobs/nightly -- true")
        token = self.acquire("jobs", "jobs/nightly")
        self.assertRegex(self.allowed("jobs", "show jobs/nightly"), r"jobs/\S+@")
        self.refused(
            "jobs",
            "lock payments/db -- true",
            "show payments/db",
            f"force-unlock jobs/nightly --token {token} --reason test",
        )
        self.refused(
            "jobs",
            "hold jobs/other --for 1h --reason test",
            "freeze jobs/ --for 1h --reason test",
        )
        self.allowed("jobs", f"unlock jobs/nightly --token {token}")

    def test_the_team_uses_and_frees_only_its_own_keys(self) -> None:
        self.leave_the_servers_machine()
        own, other = (
            self.acquire("payments", "payments/db"),
            self.acquire("jobs", "jobs/nightly"),
        )
        ticket = self.queue("payments", "payments/db")
        self.refused(
            "payments",
            f"promote payments/db --ticket {ticket} --reason test",
            "pool set payments/pool --members a",
        )
        self.refused(
            "payments",
            "lock jobs/other -- true",
            "show jobs/nightly",
            f"force-unlock jobs/nightly --token {other} --reason test",
        )
        self.allowed("payments", f"cancel payments/db --ticket {ticket} --reason test")
        self.allowed(
            "payments", f"force-unlock payments/db --token {own} --reason test"
        )

    def test_operators_manage_all_keys_and_are_audited(self) -> None:
        self.leave_the_servers_machine()
        token = self.acquire("jobs", "jobs/nightly")
        ticket = self.queue("jobs", "jobs/nightly")
        self.assertIn("jobs/nightly", self.allowed("operators", "ls"))
        for action in [
            f"promote jobs/nightly --ticket {ticket}",
            f"cancel jobs/nightly --ticket {ticket}",
            f"force-unlock jobs/nightly --token {token}",
            "hold payments/db --for 1h",
            "freeze payments/ --for 1h",
        ]:
            reason = f"audit of {action.split()[0]}"
            self.allowed("operators", f"{action} --reason '{reason}'")
            self.assertRegex(
                (self.folder / "audit.log").read_text(),
                f"(?m)^(?=.*operators).*{reason}",
            )
        self.allowed("operators", "pool set staging --members a,b")
        self.refused("operators", "lock jobs/nightly -- true")
        for command in ["backup locks.backup", "drain"]:
            status, output = self.start(
                f"ticketlock {command}", TICKETLOCK_TOKEN_FILE="operators.token"
            ).finish()
            self.assertNotEqual(status, 0, output)
            self.assertIn("admin.sock", output)

    def test_without_a_token_only_monitoring_and_the_socket_work(self) -> None:
        del self.variables["TICKETLOCK_CONFIG"]
        self.variables |= {
            "TICKETLOCK_ENDPOINT": "https://localhost:8476",
            "TICKETLOCK_CA": "server.pem",
        }
        self.output_of(
            "curl -fsS localhost:8477/healthz && curl -fsS localhost:8477/readyz && curl -fsS localhost:8477/metrics"
        )
        self.output_of(
            "ticketlock hold jobs/nightly --for 1h --reason test && ticketlock backup locks.backup"
        )
        self.assertIn("jobs/nightly", self.output_of("ticketlock ls"))

        self.leave_the_servers_machine()
        for command in ["lock jobs/nightly -- true", "ls"]:
            status, output = self.start(f"ticketlock {command}").finish()
            self.assertEqual(status, NO_PERMISSION, output)


class SettingsTest(LocalTest):
    def test_the_three_forms_set_the_same_value(self) -> None:
        for command in blocks("docs/reference/settings.md", "sh")[0].splitlines():
            self.assertEqual(
                tomllib.loads(self.output_of(f"{command} --print-config"))["ttl-max"],
                "1h",
            )

    def test_the_table_has_the_defaults_of_the_server(self) -> None:
        defaults = tomllib.loads(self.output_of("ticketlock serve --print-config"))
        text = (ROOT / "docs/reference/settings.md").read_text()
        rows = re.findall(r"(?m)^\| `([\w-]+)` \| `(.*?)` \|", text)
        self.assertTrue(rows)
        self.assertEqual(rows, [(name, str(defaults[name])) for name, _ in rows])


class QueriesTest(unittest.TestCase):
    def scrape_after_a_wait_and_a_loss(self) -> dict[str, float]:
        """Returns the series of a server that has granted two locks. The second one had to wait until the first one was taken away."""
        server = self.enterContext(Server())
        program, variables = (
            binary("TICKETLOCK_BIN"),
            os.environ | {"TICKETLOCK_ENDPOINT": f"http://{server.grpc}"},
        )

        def ticketlock(command: str) -> str:
            return run(program, *command.split(), env=variables).stdout

        token = ticketlock("lock key --detach --quiet --ttl 10m")
        waiter = self.enterContext(
            Child(program, "lock", "key", "--", "true", env=variables)
        )
        waiter.expect("waiting for")
        ticketlock(f"force-unlock key --token {token} --reason test")
        self.assertEqual(waiter.process.wait(BOUND_SECONDS), 0)
        samples = re.findall(
            r"(?m)^(ticketlock_.*) (\S+)$",
            dashboard.get(f"http://{server.http}/metrics"),
        )
        return {series: float(value) for series, value in samples}

    def test_each_query_finds_a_number_in_the_metrics_of_a_server(self) -> None:
        """promtool evaluates the queries on series that grow each minute by the scraped values. A wrong name or label finds nothing."""
        (block,) = blocks("docs/reference/metrics.md", "promql")
        queries = [
            line for line in block.splitlines() if line and not line.startswith("#")
        ]
        scraped = self.scrape_after_a_wait_and_a_loss()
        self.assertLessEqual(
            set(dashboard.METRIC.findall(block)),
            {series.split("{")[0] for series in scraped},
        )

        # The comparison removes NaN, which is the result of dividing by an empty rate.
        found = [{"labels": "{}", "value": 1}]
        test = {
            "interval": "1m",
            "input_series": [
                {"series": series, "values": f"0+{value:f}x5"}
                for series, value in scraped.items()
            ],
            "promql_expr_test": [
                {
                    "expr": f"group(({query}) >= 0)",
                    "eval_time": "5m",
                    "exp_samples": found,
                }
                for query in queries
            ],
        }
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "queries.yml")
        path.write_text(json.dumps({"tests": [test]}))
        run(binary("PROMTOOL_BIN"), "test", "rules", path)
