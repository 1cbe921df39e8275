"""Tests the commands of operators on other machines, and that ages and manual holds survive a restart."""

import json
import os
import pathlib
import tempfile
import unittest
from typing import Any

from processes import Child, Server, binary
from support.certificates import create_certificate
from support.commands import run
from support.pauses import wait_for
from test_partition import Namespace


class OperatorsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.environment = dict(os.environ)
        self.program = [binary("TICKETLOCK_BIN")]

    def start(self, store: str = "data") -> Server:
        server: Server = self.enterContext(Server(store=f"file:{self.folder / store}"))
        self.environment["TICKETLOCK_ENDPOINT"] = f"http://{server.grpc}"
        return server

    def start_on_another_machine(self, *flags: str) -> Server:
        here, there = Namespace(self, "here"), Namespace(self, "there")
        there.connect("to-here", here, "10.92.1")
        certificate = self.folder / "server.pem"
        key = self.folder / "server.key"
        create_certificate(certificate, key, "IP:10.92.1.1")
        server = Server(
            *flags,
            "--tls-cert",
            certificate,
            "--tls-key",
            key,
            listen="10.92.1.1:0",
            prefix=there.prefix(),
        )
        self.environment |= {
            "TICKETLOCK_ENDPOINT": f"https://{self.enterContext(server).grpc}",
            "TICKETLOCK_CA": str(certificate),
        }
        self.program = [*here.prefix(), *self.program]
        return server

    def run_command(self, *arguments: object, token: str = "", status: int = 0) -> str:
        environment = (
            {**self.environment, "TICKETLOCK_TOKEN": token}
            if token
            else self.environment
        )
        command = [*self.program, *map(str, arguments)]
        done = run(*command, status=status, env=environment)
        return (done.stderr if status else done.stdout).strip()

    def show(self, key: str, token: str = "") -> Any:
        return json.loads(self.run_command("show", key, "-o", "json", token=token))

    def test_ages_and_the_end_of_a_manual_hold_survive_a_restart_and_a_backup(
        self,
    ) -> None:
        server = self.start()
        self.run_command("lock", "web", "--detach", "--ttl", "10m")
        for key, length in [("web", "1h"), ("frozen", "3d"), ("brief", "4s")]:
            self.run_command(
                "hold", key, "--queue", "--for", length, "--reason", "the move"
            )
        wait_for(
            "the end of the short hold",
            lambda: "brief" not in self.run_command("ls"),
            0.5,
        )
        self.run_command("backup", self.folder / "backup")
        self.run_command(
            "restore", self.folder / "backup", f"file:{self.folder / 'restored'}"
        )
        for store in ["data", "restored"]:
            server.process.kill()
            server.process.wait()
            server = self.start(store=store)
            web, frozen = self.show("web"), self.show("frozen")["holders"][0]
            self.assertGreaterEqual(
                min(
                    web["holders"][0]["held_ms"],
                    web["waiters"][0]["waited_ms"],
                    frozen["held_ms"],
                ),
                3_000,
            )
            self.assertAlmostEqual(
                frozen["lease_left_ms"] + frozen["held_ms"], 3 * 86_400_000, delta=2_500
            )

    def test_an_operator_on_another_machine_needs_a_token_and_the_permission(
        self,
    ) -> None:
        access, audit = self.folder / "access.toml", self.folder / "audit.log"
        ops, team = (
            self.run_command("new-token", name, "--access", access)
            for name in ["ops", "team"]
        )
        with access.open("a") as file:
            file.write(
                '[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect", "check"]\n'
            )
            file.write(
                '[[rule]]\nidentity = "ops"\nprefix = "deploy/"\nallow = ["revoke", "cancel", "hold"]\n'
            )
        self.start_on_another_machine(
            "--access", str(access), "--audit-log", str(audit)
        )
        token = self.run_command(
            "lock", "deploy/web", "--detach", "--ttl", "10m", token=team
        )
        waiter = Child(
            *self.program,
            "lock",
            "deploy/web",
            "--",
            "true",
            env={**self.environment, "TICKETLOCK_TOKEN": team},
        )
        self.enterContext(waiter).expect("waiting")
        ticket = self.show("deploy/web", team)["waiters"][0]["ticket"]
        self.assertIn(
            "may not hold",
            self.run_command(
                "hold", "db", "--for", "1h", "--reason", "x", token=ops, status=77
            ),
        )
        self.assertIn(
            "token",
            self.run_command(
                "hold", "deploy/web", "--for", "1h", "--reason", "x", status=77
            ),
        )
        actions = [
            ["cancel", "--ticket", ticket],
            ["force-unlock", "--token", token],
            ["hold", "--for", "1h"],
            ["extend", "--for", "2h"],
        ]
        for action in [*actions, ["release"], ["revoke", "--within", "1s"]]:
            if action[0] == "revoke":
                self.run_command(
                    "lock", "deploy/web", "--detach", "--ttl", "10m", token=team
                )
            arguments = [*action, "deploy/web", "--reason", f"test of {action[0]}"]
            self.assertIn(
                "may not", self.run_command(*arguments, token=team, status=77)
            )
            self.run_command(*arguments, token=ops)
            self.assertRegex(
                audit.read_text(), f'(?=.*"identity":"ops").*test of {action[0]}'
            )
        self.assertIn(
            "nothing was changed",
            self.run_command(
                "release", "deploy/web", "--reason", "x", token=ops, status=75
            ),
        )

    def test_a_permitted_action_is_not_logged_as_a_refusal(self) -> None:
        access = self.folder / "access.toml"
        ops = self.run_command("new-token", "ops", "--access", access)
        with access.open("a") as file:
            file.write(
                '[[rule]]\nidentity = "ops"\nallow = ["acquire", "revoke", "hold"]\n'
            )
        server = self.start_on_another_machine("--access", str(access))
        token = self.run_command("lock", "web", "--detach", "--ttl", "10m", token=ops)
        for action in [["force-unlock", "--token", token], ["hold", "--for", "1h"]]:
            self.run_command(*action, "web", "--reason", "x", token=ops)
        self.run_command("thaw", "web", token=ops, status=77)
        self.assertIn("may not freeze", server.expect("request refused.*").group())

    def test_an_operator_on_the_machine_of_the_server_needs_no_usable_token(
        self,
    ) -> None:
        access = self.folder / "access.toml"
        self.run_command("new-token", "ops", "--access", access)
        server = self.enterContext(Server("--access", str(access)))
        self.environment["TICKETLOCK_ENDPOINT"] = f"http://{server.grpc}"
        self.run_command("hold", "web", "--for", "1h", "--reason", "x", token="wrong")
        missing = self.folder / "missing.token"
        self.run_command("release", "web", "--reason", "x", "--token-file", missing)

    def test_freezes_pools_and_promotions_need_permissions_of_their_own(self) -> None:
        access, audit = self.folder / "access.toml", self.folder / "audit.log"
        ops, earlier = (
            self.run_command("new-token", name, "--access", access)
            for name in ["ops", "earlier"]
        )
        with access.open("a") as file:
            file.write(
                '[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect", "check", "revoke", "cancel", "hold"]\n'
            )
            file.write(
                '[[rule]]\nidentity = "ops"\nprefix = "deploy/"\nallow = ["freeze", "pool", "promote"]\n'
            )
        self.start_on_another_machine(
            "--access", str(access), "--audit-log", str(audit)
        )

        def act(*action: object) -> None:
            reason = f"test of {action[0]} {action[1]}"
            self.assertIn(
                "may not",
                self.run_command(*action, "--reason", reason, token=earlier, status=77),
            )
            self.run_command(*action, "--reason", reason, token=ops)
            self.assertRegex(audit.read_text(), f'(?=.*"identity":"ops").*{reason}')

        for wider in ["deploy", "--all"]:
            self.assertIn(
                "may not",
                self.run_command(
                    "freeze",
                    wider,
                    "--for",
                    "1h",
                    "--reason",
                    "x",
                    token=ops,
                    status=77,
                ),
            )
        act("freeze", "deploy/", "--for", "1h")
        waiter = Child(
            *self.program,
            "lock",
            "deploy/web",
            "--",
            "echo",
            "deployed",
            env={**self.environment, "TICKETLOCK_TOKEN": earlier},
        )
        self.enterContext(waiter).expect("test of freeze")
        act(
            "promote",
            "deploy/web",
            "--ticket",
            self.show("deploy/web", earlier)["waiters"][0]["ticket"],
        )
        waiter.expect("deployed")
        act("thaw", "deploy/")
        act("pool", "set", "deploy/staging", "--members", "a,b")
        act("pool", "take-out", "deploy/staging", "a")
        act("pool", "put-back", "deploy/staging", "a")
        act("pool", "remove", "deploy/staging")
