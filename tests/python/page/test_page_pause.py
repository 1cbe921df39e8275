"""Tests the pause after PostgreSQL has lost entries: what the log, the page and the command say, and who can end it."""

import json
import urllib.error
from typing import Any

from playwright.sync_api import expect
from processes import binary
from support.commands import run
from support.postgres import empty_postgres, psql

from page.site import PERMISSIONS, PageTest

LOSE_MIGRATION = """
begin;
lock table journal;
delete from journal where number >= (select min(number) from journal where position('migration' in data) > 0);
commit;
"""


class PauseTest(PageTest):
    def command(self, *arguments: str) -> str:
        return run(binary("TICKETLOCK_BIN"), *arguments, env=self.environment).stdout

    def refusal(self, **fields: Any) -> Any:
        with self.assertRaises(urllib.error.HTTPError) as raised:
            self.post("try-lock", owner="cy", **fields)
        with raised.exception as response:
            return json.load(response)["refused"]

    def start_on(self, database: str) -> None:
        self.start(
            f"--access={self.folder}/access.toml",
            f"--audit-log={self.folder}/audit.log",
            store=database,
        )

    def test_an_operator_of_all_keys_ends_the_pause(self) -> None:
        database = self.stack.enter_context(empty_postgres())
        self.write_access(
            text='[[rule]]\nidentity = "team"\nprefix = "migration"\nallow = ["revoke"]\n'
        )
        self.start_on(database)
        self.command("lock", "migration", "--detach", "--ttl=2h", "--owner=ann")
        psql(database, LOSE_MIGRATION)
        self.server.expect("forgotten holder.*migration.*team/ann")
        self.server.expect("end-pause")

        waiter = self.lock("report", "bob", waits=True)
        self.assertTrue(self.refusal(key="report")["paused"])
        self.command("lock", "report", "--wait=100ms", "-E0", "true")
        self.assertIn("cause=paused", self.command("history", "report"))
        self.page.goto(f"{self.url}/#key=report")
        expect(self.page.locator("#view")).to_contain_text(
            "timed out: grants were paused"
        )

        for token in ("team-token", "no-revoke-token"):
            with self.assertRaisesRegex(urllib.error.HTTPError, "403"):
                self.post("end-pause", token, reason="stopped")
        self.assertIn("PAUSED", self.command("health"))

        self.post("end-pause", "ops-token", reason="stopped")
        waiter.expect("acquired")
        request, result = self.audit_records()
        self.assertEqual(request["operation"], "EndPause")
        self.assertEqual(request["request"], {"by": "ops", "reason": "stopped"})
        self.assertTrue(result["result"]["ended"])

        waiter.stop()
        self.server.process.kill()
        self.start_on(database)
        self.command("lock", "migration", "--wait=30s", "true")

    def test_an_operator_with_the_name_server_is_no_pause(self) -> None:
        self.write_access(permissions={**PERMISSIONS, "server": ["pool"]})
        self.start_on("memory:")
        self.post("set-pool", "server-token", key="rigs", members=["a"])
        self.post(
            "set-member",
            "server-token",
            key="rigs",
            member="a",
            is_out=True,
            reason="broken",
        )

        refusal = self.refusal(key="rigs", mode="LOCK_MODE_PERMITS", permits=1)
        self.assertEqual(refusal["obstacle"]["operator"]["by"], "server")
        self.assertFalse(refusal.get("paused"))
        self.command("lock", "rigs", "--permits=1", "--no-wait", "-E0", "true")
        self.assertIn("cause=busy", self.command("history", "rigs"))
