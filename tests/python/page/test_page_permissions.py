"""Tests that people sign in with their invitation, and see exactly the keys that they may inspect."""

import json
import queue
from collections.abc import Sequence
from typing import Any

import grpc
import stubs
from playwright.sync_api import expect
from processes import BOUND_SECONDS, Server, binary
from support.commands import run

from page.scene import SceneTest
from page.site import PERMISSIONS

# The last prefix is a part of another one, and the first shares its folder with the keys of others.
PREFIXES = ["teams/shop/", "jobs/", "staging", "jobs/night"]
LISTS = ["overview", "browse", "jobs", "pools", "freezes"]
PAGE_ROWS = 50
BATCH_CALLS = 200


class PermissionsTest(SceneTest):
    def start_for_shop(self, *flags: str) -> None:
        """Starts a server on which the identity `shop` may only inspect `PREFIXES`."""
        rules = [
            f'[[rule]]\nidentity = "shop"\nprefix = "{prefix}"\nallow = ["inspect", "freeze"]\n'
            for prefix in PREFIXES
        ]
        self.write_access(
            permissions={**PERMISSIONS, "anonymous": ["check"], "shop": ["acquire"]},
            text="".join(rules),
        )
        self.start(
            f"--access={self.folder}/access.toml",
            "--locks-per-connection-max=200000",
            "--tickets-per-address-max=200000",
            *flags,
        )

    def get(self, path: str, status: int = 200, **query: str) -> Any:
        response = self.page.request.get(
            f"{self.url}/v1/{path}",
            params={**query},
            headers={"Authorization": "Bearer shop-token"},
        )
        self.assertEqual(response.status, status, response.text())
        return response.json()

    def hold_all(self, keys: Sequence[str]) -> None:
        """Takes locks that outlast the test, on a session because that is fastest."""
        request = stubs.session_pb2.SessionRequest
        outbox: queue.Queue[Any] = queue.Queue()
        outbox.put(request(number=1, hello={"owner": "worker"}))
        self.stack.callback(outbox.put, None)
        with grpc.insecure_channel(self.server.grpc) as channel:
            responses = stubs.service_pb2_grpc.LockServiceStub(channel).Session(
                iter(outbox.get, None),
                metadata=[("authorization", "Bearer team-token")],
                timeout=10 * BOUND_SECONDS,
            )
            options = {"ttl": {"seconds": 3600}, "on_disconnect": "ON_DISCONNECT_LEASE"}
            granted = 0
            for number, start in enumerate(range(0, len(keys), BATCH_CALLS), 2):
                batch = enumerate(keys[start : start + BATCH_CALLS], start + 1)
                calls = [
                    {"id": index, "lock": {"key": key, **options}}
                    for index, key in batch
                ]
                outbox.put(request(number=number, calls=calls, heartbeat=True))
                while granted < start + len(calls):
                    for event in next(responses).events:
                        self.assertTrue(event.HasField("granted"), event)
                        granted += 1

    def expect_pages(self, address: str, names: list[str]) -> None:
        self.page.goto(f"{self.url}/#view=locks&{address}")
        for start in range(0, len(names), PAGE_ROWS):
            if start > 0:
                self.follow("Next page")
            expect(self.rows("Locks").locator("a.key")).to_have_text(
                names[start : start + PAGE_ROWS]
            )
        expect(self.page.get_by_role("link", name="Next page")).to_have_count(0)

    def test_three_prefixes_among_100_000_keys_of_others(self) -> None:
        self.start_for_shop()
        others = ["a/", "jobs", "stagin/", "teams/bank/", "teams/shop2/"]
        self.hold_all(
            [f"{start}{number}" for start in others for number in range(20_000)]
        )
        starts = ["jobs/night-", "staging-", "teams/shop/"]
        own = [f"{start}{number:02}" for start in starts for number in range(60)]
        self.hold_all(own)

        self.page.goto(self.url)
        self.sign_in("shop")
        expect(self.page.locator(".tiles strong").first).to_have_text("180 holding")
        self.expect_pages("", ["jobs/", *own[60:120], "teams/"])
        expect(self.rows("Locks").last).to_contain_text("teams/ 60 keys")
        self.expect_pages("prefix=teams/", ["shop/"])
        self.expect_pages("order=holder&reversed=1", own[::-1])
        self.expect_pages("search=5", [key for key in own if "5" in key])
        self.expect_pages("client=team/worker", own)
        expect(self.page.locator("#summary")).to_contain_text(
            "180 keys used by team/worker, 180 holders"
        )

        listed: list[str] = []
        token = ""
        for _ in range(0, len(own), PAGE_ROWS):
            overview = self.get("overview", only_permitted="true", page_token=token)
            listed += [row["key"] for row in overview["keys"]]
            token = overview["next_page_token"]
        self.assertEqual((listed, token), (own, ""))

    def test_a_scan_of_the_whole_shard_only_counts_permitted_keys(self) -> None:
        self.start_for_shop("--shards=1")
        starts = ["jobs/", "secret/", "teams/secret/", "teams/shop/"]
        self.hold_all([f"{start}{number}" for start in starts for number in range(600)])
        self.page.goto(f"{self.url}/#view=locks&prefix=secret/")
        self.sign_in("shop")
        expect(self.rows("Locks").locator("td:first-child")).to_have_text(
            ["jobs/ 600 keys", "teams/ 600 keys"]
        )

    def stage_trouble(self, start: str) -> None:
        """Gives each list of each view a key that begins with `start`."""
        self.run_job(f"{start}report", "cron@db1", "./report.sh", status=1)
        self.deploy(f"{start}web", 2)
        self.deploy(f"{start}web", 1)
        self.start_job(f"{start}sync", "cron@db1", "./sync.sh")
        self.start_job(f"{start}sync", "cron@db2", "./sync.sh")
        self.post("set-pool", "ops-token", key=f"{start}pool", capacity=1)
        by_hand = {"duration": "600s", "reason": "the audit"}
        self.post("hold", "ops-token", key=f"{start}pool", **by_hand)
        self.post("freeze", "ops-token", prefix=f"{start}cold", **by_hand)
        self.run_job(f"{start}cold", "cron@db1", "./cold.sh", wait_timeout="0.01s")
        self.post("lock", key=f"{start}lost", owner="ann", ttl="1s")

    def test_each_view_has_all_prefixes_and_no_other_key(self) -> None:
        self.start_for_shop("--overdue-after=teams/secret/never=1s,teams/shop/never=1s")
        own = ["jobs/night-", "staging-", "teams/shop/"]
        for start in ["teams/secret/", *own]:
            self.stage_trouble(start)
        self.post("freeze", "ops-token", prefix="", duration="600s", reason="the move")

        self.page.goto(self.url)
        self.sign_in("shop")
        findings = self.rows("Needs attention")
        expect(findings.first).to_contain_text("Overdue jobteams/shop/never")
        for what in ["Failed job", "Manual hold", "Lost lock"]:
            expect(findings.filter(has_text=what)).to_have_count(3)
        for title in ["Skipped deployments", "Exhausted pools"]:
            expect(self.region(title).locator("li")).to_have_count(3)
        expect(self.page.locator(".tiles strong")).to_have_text(
            ["6 holding", "3 waiting"]
        )
        self.screenshot("several-prefixes")
        self.follow("Jobs")
        expect(self.rows("Jobs")).to_have_count(13)
        self.follow("Pools")
        expect(self.page.locator("#view h2")).to_have_text(
            [f"{start}pool" for start in own]
        )
        self.follow("Freezes")
        expect(self.rows("Freezes")).to_have_count(4)
        self.page.get_by_role("searchbox").fill("po")
        expect(self.rows("Jobs")).to_have_count(3)
        expect(self.rows("Pools")).to_have_count(3)

        lists = {path: self.get(path, only_permitted="true") for path in LISTS}
        self.assertNotIn("secret", json.dumps(lists))
        self.assertEqual(lists["overview"]["activity"], [])
        self.assertEqual(
            [lists[path]["total"] for path in ["jobs", "pools", "freezes"]], [13, 3, 4]
        )

    def test_other_lists_are_still_refused(self) -> None:
        self.start_for_shop()
        for path in [*LISTS, "locks", "history"]:
            self.get(path, 403)
            self.get(path, 403, prefix="teams/")
        for path in LISTS:
            self.get(path, 403, prefix="teams/bank/", only_permitted="true")

    def invite_to_new_server(self, host: str) -> str:
        program = binary("TICKETLOCK_BIN")
        folder = f"--dir={self.folder / host}"
        run(program, "init", folder, host)
        return run(
            program, "invite", folder, "ann", "--prefix=deploy/", "--prefix=jobs/"
        ).stdout.strip()

    def test_an_invitation_signs_in(self) -> None:
        invitation = self.invite_to_new_server("localhost")
        foreign = self.invite_to_new_server("other.example")
        server = self.stack.enter_context(
            Server(f"--config={self.folder}/localhost/ticketlock.toml")
        )
        self.url = f"https://{server.grpc}"
        self.page = self.new_page(width=390, ignore_https_errors=True)
        self.page.goto(self.url)
        field = self.page.get_by_label("Invitation or access token")

        for text, problem in [
            (invitation[:200], "truncated or corrupt"),
            (invitation + foreign, "multiple invitations"),
            (invitation.replace("tli1_", "tli2_"), "newer format"),
            (foreign, "This invitation is for https://other.example"),
        ]:
            field.fill(text)
            field.press("Enter")
            expect(self.page.locator("#sign-in-problem")).to_contain_text(problem)
        self.screenshot("foreign-invitation-phone")

        field.fill(f"\ufeff> “{invitation[:70]}\r\n> {invitation[70:]}”")
        field.press("Enter")
        expect(self.page.locator("#account")).to_have_text("Sign out (ann)")
        self.page.reload()
        expect(self.page.locator("#view pre")).to_contain_text("lock deploy/demo")
        self.screenshot("invited-phone")
