"""Tests that the web page gives the true reasons for waits and skips, and says what freezes and promotions do."""

import re
import shutil
import signal
import urllib.error
from typing import Any

from playwright.sync_api import expect
from processes import Server
from support.clocks import Clock

from page.site import PageTest

RUN_URL = "https://ci.example/runs/7?attempt=2"


class ExplanationsTest(PageTest):
    def open_key(self, key: str) -> None:
        self.page.goto(f"{self.url}/#key={key}")
        expect(self.page.locator("h1")).to_have_text(key)

    def freeze(self, prefix: str, reason: str) -> None:
        self.operate("freeze", prefix=prefix, duration="86400s", reason=reason)

    def run_job(
        self, key: str, status: str = "SUCCESS", stopped: bool = False, **fields: object
    ) -> None:
        granted = self.post(
            "lock", key=key, owner="ann", ttl="300s", record_run=True, **fields
        )["granted"]
        self.post(
            "unlock",
            key=key,
            fencing_token=granted["fencing_token"],
            outcome={"status": f"OUTCOME_STATUS_{status}"},
            stopped=stopped,
        )

    def test_an_unacknowledged_grant_has_its_deadline(self) -> None:
        """A stalled waiter does not look like an ordinary holder."""
        self.start("--keepalive-timeout=60s")
        holder = self.request_lock("web", "ann")["granted"]
        waiter = self.lock("web", "stalled", waits=True)
        self.open_key("web")
        waiter.process.send_signal(signal.SIGSTOP)
        self.stack.callback(waiter.process.send_signal, signal.SIGCONT)
        self.post("unlock", key="web", fencing_token=holder["fencing_token"])

        verdict = self.page.locator("#verdict")
        sentence = (
            r"has not acknowledged the grant, which will be withdrawn within \d+s"
        )
        expect(verdict).to_contain_text(re.compile(sentence))
        note = re.compile(r"unacknowledged grant, will be withdrawn within \d+s")
        expect(self.page.get_by_role("table").first).to_contain_text(note)
        self.page.goto(f"{self.url}/#view=locks")
        expect(self.page.get_by_role("table").first).to_contain_text(note)

        waiter.process.send_signal(signal.SIGCONT)
        waiter.expect("acquired")
        self.open_key("web")
        expect(verdict).to_contain_text("Held by stalled")
        expect(verdict).not_to_contain_text("acknowledged")

    def test_each_ended_wait_has_its_reason(self) -> None:
        """A finished job, a higher number, an operator and a freeze are told apart."""
        holder = self.request_lock("web", "ann", once="monday")["granted"]
        self.request_lock("web", "twin", once="monday")
        self.request_lock("web", "old", newest=True, sequence=41)
        newer = self.request_lock("web", "new", newest=True, sequence=42)["queued"]
        self.operate(
            "cancel-ticket", key="web", ticket=newer["ticket"], reason="wrong branch"
        )
        self.post(
            "unlock",
            key="web",
            fencing_token=holder["fencing_token"],
            outcome={"status": "OUTCOME_STATUS_SUCCESS"},
        )
        self.freeze("web", "the sale")
        with self.assertRaises(urllib.error.HTTPError) as refused:
            self.post("lock", key="web", owner="late", wait_timeout="0.1s")
        refused.exception.close()
        self.open_key("web")
        for owner, reason in [
            ("twin", "skipped: already done by ann (team)"),
            ("old", "skipped: sequence 42 from new (team) was waiting"),
            ("new", "cancelled by ops: wrong branch"),
            ("late", "timed out: frozen by ops until"),
        ]:
            client = self.page.get_by_role("cell", name=f"team/{owner}", exact=True)
            expect(self.rows("Timeline").filter(has=client)).to_contain_text(reason)
        self.screenshot("ended-waits")

    def test_the_list_of_jobs_has_those_that_did_not_finish(self) -> None:
        """It shows a skip, a revoke, and the timeout of a job that has never run."""
        self.run_job("report", once="monday")
        self.request_lock("report", "bob", once="monday")

        self.freeze("web", "the sale")
        with self.assertRaises(urllib.error.HTTPError) as refused:
            self.post("lock", key="web", owner="ann", once="v7", wait_timeout="0.1s")
        refused.exception.close()

        holder = self.post("lock", key="sync", owner="ann", ttl="300s", record_run=True)
        lock = {"key": "sync", "fencing_token": holder["granted"]["fencing_token"]}
        self.operate("force-unlock", within="300s", reason="urgent", **lock)
        self.post("unlock", **lock)

        self.open_key("web")
        self.follow("Jobs")
        for key, text in [
            ("report", "ID monday, skipped: already done by ann"),
            ("web", "ID v7, timed out: frozen by ops"),
            ("sync", "revoked by ops: urgent"),
        ]:
            expect(self.rows("Jobs").filter(has_text=key)).to_contain_text(text)
        self.screenshot("unfinished-jobs")

    def test_a_key_says_what_it_remembers(self) -> None:
        """A key that skips requests is not called free, until an operator has corrected it."""
        self.run_job("web", newest=True, sequence=9000)
        self.request_lock("web", "bob", newest=True, sequence=42)
        self.open_key("web")
        expect(self.page.locator("#verdict")).to_have_text("Not held.")
        expect(self.region("Live")).to_contain_text("sequence 9000team/ann")
        expect(self.region("Skipped")).to_contain_text("sequence 42")
        record = self.rows("Timeline")
        self.operate("forget", key="web", lower_to=41, reason="a typo")
        expect(record.last).to_contain_text("ops lowered the sequence from 9000 to 41")
        self.screenshot("record")
        self.operate("forget", key="web", lower_to=0, reason="a new pipeline")
        expect(self.page.locator("#verdict")).to_have_text("Free.")
        self.run_job("report", once="monday")
        self.open_key("report")
        expect(self.page.locator("details")).to_contain_text(
            "Requests with a job ID that has already succeeded are skipped."
        )
        self.operate("forget", key="report", once="monday", reason="it was empty")
        expect(record.last).to_contain_text(
            "ops cleared the recorded success of job ID monday"
        )
        self.follow("Jobs")
        expect(self.rows("Jobs").filter(has_text="report")).to_contain_text(
            "it was empty"
        )

    def test_runs_show_stops_members_and_links(self) -> None:
        """A stopped run is listed, but no view calls it a failure."""
        self.run_job("leader", "FAILURE", stopped=True)
        self.operate("set-pool", key="gpu", members=["a", "b"])
        self.run_job(
            "gpu",
            "FAILURE",
            mode="LOCK_MODE_PERMITS",
            permits=2,
            metadata={"url": RUN_URL},
        )
        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text(
            ["Failed jobgpu", "Stopped jobleader"]
        )
        expect(self.rows("Needs attention")).to_have_count(2)
        expect(self.page.get_by_role("link", name=RUN_URL)).to_be_visible()
        self.follow("Jobs")
        expect(self.rows("Jobs")).to_contain_text(["members a, b", "leaderstopped"])
        expect(self.rows("Jobs").last.locator(".bad")).to_have_count(0)
        expect(self.page.get_by_role("link", name=RUN_URL)).to_be_visible()
        self.screenshot("runs")
        self.follow("leader")
        expect(self.rows("Timeline")).to_contain_text("stopped")
        expect(self.page.locator("#view .bad")).to_have_count(0)

    def test_a_guess_gives_no_advice(self) -> None:
        """If only the names of owners link waits to holders, the picture has no cause and no buttons."""
        self.request_lock("accounts", "ann")
        self.request_lock("orders", "bob")
        self.request_lock("orders", "ann")
        self.open_key("accounts")
        picture = self.page.locator("[data-id=chain]")
        expect(picture).to_contain_text("may wait for (a guess)")
        expect(picture.locator("button, .cause")).to_have_count(0)
        self.request_lock("accounts", "bob")
        expect(picture).to_contain_text("Possible deadlockThis is a guess.")
        expect(picture.locator("button, .cause")).to_have_count(0)
        expect(self.page.locator("#verdict")).not_to_contain_text("deadlock")
        self.screenshot("guess")
        self.follow("Overview")
        expect(self.rows("Needs attention")).to_contain_text("This is a guess")
        self.screenshot("guess-overview")

    def test_a_nested_request_can_have_another_owner(self) -> None:
        """The picture follows the enclosing locks, whatever the names of the clients are."""
        self.request_lock("accounts", "ann")
        self.request_lock("orders", "bob")
        self.request_lock("orders", "inner-1", enclosing={"keys": ["accounts"]})
        self.request_lock("accounts", "inner-2", enclosing={"keys": ["orders"]})
        self.open_key("accounts")
        picture = self.page.get_by_role("region", name="Deadlock", exact=True)
        expect(picture.locator(".box")).to_contain_text(
            ["accounts", "ann", "orders", "bob", "deadlock"]
        )
        expect(picture).not_to_contain_text("guess")

    def test_a_freeze_that_cannot_be_read_is_not_shortened(self) -> None:
        """The server keeps it even if the user may freeze the keys, but not inspect them."""
        rule = '[[rule]]\nidentity = "shop"\nprefix = "shop/"\nallow = ["inspect"]\n'
        self.write_access(permissions={"shop": ["freeze"]}, text=rule)
        self.start("--access", str(self.folder / "access.toml"))
        self.post(
            "freeze", "shop-token", prefix="db/", duration="86400s", reason="the move"
        )
        self.page.goto(f"{self.url}/#view=freezes")
        self.sign_in("shop")
        self.open_action("Freeze", "the move")
        self.page.locator("#key").fill("db/")
        self.page.locator("#confirm").click()
        expect(self.page.locator("#action-problem")).to_contain_text("already frozen")

    def test_freeze_and_thaw_say_what_they_have_done(self) -> None:
        """The result names longer keys, leaders and nested waits, and later the freezes that remain."""
        self.start(
            "--access",
            str(self.folder / "access.toml"),
            "--permanent-prefixes=deploy/web/leader/",
        )
        self.request_lock("deploy/web", "ann")
        self.request_lock("deploy/webhooks", "bob")
        self.request_lock("build", "eve")
        self.request_lock("deploy/web", "eve", enclosing={"keys": ["build"]})
        self.page.goto(f"{self.url}/#view=freezes")
        self.sign_in("ops")
        self.act(
            "Freeze", "the sale", "The freeze covers 2 known keys.", key="deploy/web"
        )
        expect(self.page.locator("#result .bad")).to_contain_text(
            [
                "longer names: deploy/webhooks",
                "leader election keys under deploy/web/leader/",
                "team/eve is holding build while waiting for deploy/web",
            ]
        )
        self.screenshot("covered-keys")
        self.freeze("deploy/webhooks", "the audit")
        self.act("Thaw", "the sale is over", "No freeze blocks 1 waiter on 1 key")
        expect(self.page.locator("#result")).to_contain_text(
            "Still frozen: all keys that start with deploy/webhooks"
        )

    def test_a_leader_and_its_stand_in_need_no_attention(self) -> None:
        """More leaders than fit into a list do not hide the long wait for another key."""
        clock = Clock(self.folder, 0, wall_only=False)
        server = self.stack.enter_context(
            Server("--permanent-prefixes=leader/", prefix=clock.prefix)
        )
        self.url = f"http://{server.grpc}"
        for _ in range(3):
            self.run_job("leader/0")
        for key in [*(f"leader/{number}" for number in range(51)), "report"]:
            self.request_lock(key, "first")
            self.request_lock(key, "second")
        clock.set_offset(90)

        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_have_text(
            [re.compile("^Long waitreport")]
        )
        self.open_key("leader/0")
        expect(self.page.locator("#verdict")).to_contain_text("held permanently")

    def test_a_version_is_not_live_after_a_later_job_of_it_has_failed(self) -> None:
        def deploy(number: int, status: str = "SUCCESS", **fields: Any) -> None:
            self.run_job(
                "web",
                status,
                newest=True,
                sequence=number,
                metadata={"commit": f"c{number}"},
                **fields,
            )

        incomplete = self.region("May be incomplete")
        deploy(6)
        deploy(7)
        deploy(7, "FAILURE")
        deploy(8, "FAILURE")
        self.open_key("web")
        expect(incomplete).to_contain_text("commit c7sequence 7")
        expect(incomplete).to_contain_text("Previous version: commit c6")
        expect(self.page.locator("#view")).not_to_contain_text("live", ignore_case=True)
        self.screenshot("incomplete")

        deploy(7)
        deploy(8, "FAILURE")
        expect(self.region("Live")).to_contain_text("commit c7sequence 7")

        # The jobs of a rollback have no sequence.
        self.run_job("web", metadata={"commit": "c6"})
        self.run_job("web", "FAILURE", metadata={"commit": "c6"})
        expect(incomplete.locator("strong")).to_have_text("commit c6")

        deploy(9)
        self.freeze("web", "the sale")
        with self.assertRaises(urllib.error.HTTPError) as refused:
            deploy(9, wait_timeout="0.01s")
        refused.exception.close()
        expect(incomplete).to_contain_text("timed out: frozen")

    def test_promote_names_and_skips_the_overtaken(self) -> None:
        """Skipping needs the permission `cancel`, and leaves later requests in the queue."""
        self.freeze("web", "the sale")
        for owner in ["old", "fix-1", "fix-2", "later"]:
            self.request_lock("web", owner)
        self.open_key("web")
        self.sign_in("no-cancel")
        self.open_action("Promote: team/fix-1")
        expect(self.page.locator("#action-warning")).to_contain_text(
            "get the lock afterwards: team/old, team/fix-2, team/later."
        )
        self.screenshot("promote")
        self.page.locator("#skip").check()
        expect(self.page.locator("#refusal")).to_contain_text('the "cancel" permission')
        expect(self.page.locator("#command")).to_contain_text("--skip-overtaken")
        self.page.keyboard.press("Escape")
        self.act(
            "Promote: team/fix-1",
            "urgent",
            "These requests get the lock afterwards: team/old, team/fix-2, team/later.",
        )
        self.page.locator("#account").click()
        self.sign_in("ops")
        self.open_action("Promote: team/fix-2", "more urgent")
        self.page.locator("#skip").check()
        self.page.locator("#confirm").click()
        expect(self.page.locator("#result")).to_contain_text(
            "Cancelled 1 earlier request.These requests get the lock afterwards: team/later."
        )
        expect(self.rows("Queue").locator("td:first-child")).to_have_text(
            ["team/fix-2", "team/later"]
        )

    def test_a_rollback_is_live_until_its_key_is_thawed(self) -> None:
        """The promotion freezes the key, so the end of the release freeze deploys nothing. Each step names the commits."""
        self.run_job("deploy/web", newest=True, sequence=6, metadata={"commit": "c6"})
        self.run_job("deploy/web", newest=True, sequence=7, metadata={"commit": "c7"})
        self.freeze("deploy/", "the sale")
        version = [
            "--metadata=commit=c6",
            "--metadata=ref=v6",
            f"--metadata=url={RUN_URL}",
        ]
        rollback = self.lock(
            "deploy/web", "ann", *version, command=("true",), waits=True
        )
        self.request_lock(
            "deploy/web", "ci", newest=True, sequence=8, metadata={"commit": "c8"}
        )
        following = "team/ci (commit c8, sequence 8)"
        self.open_key("deploy/web")
        self.sign_in("ops")

        self.act(
            "Promote: team/ann",
            "c7 is broken",
            f"These requests wait for the thaw: {following}",
        )
        self.assertEqual(rollback.process.wait(), 0)
        self.act("Thaw: deploy/", "the sale is over", "No waiters were unblocked")
        expect(self.region("Live")).to_contain_text("commit c6v6")
        expect(self.region("Live")).to_contain_text(
            "a rollback to sequence 6.Previous version: commit c7, sequence 7"
        )
        expect(self.page.get_by_role("button", name="Change freeze")).to_have_count(1)
        expect(self.region("Live").get_by_role("link")).to_have_text(RUN_URL)
        expect(self.region("Deploys next")).to_contain_text("commit c8sequence 8")
        expect(self.rows("Timeline").first).to_contain_text("livecommit c6, v6")
        expect(
            self.page.get_by_role("button", name="Lower the sequence")
        ).to_be_hidden()
        self.screenshot("rollback")

        self.open_action("Thaw: deploy/web")
        expect(self.page.locator("#action-warning")).to_contain_text(following)
        self.page.locator("#confirm").click()
        expect(self.page.locator("#result")).to_contain_text(
            f"Next for deploy/web: {following}"
        )
        expect(self.region("Deploying now")).to_contain_text("commit c8")

    def test_free_means_that_a_request_would_be_granted(self) -> None:
        """A pool that is frozen or has no member in service names that obstacle. A holder is shown with all its members."""
        self.operate("set-pool", key="empty", members=["a"])
        self.operate(
            "set-member", key="empty", member="a", is_out=True, reason="broken"
        )
        self.open_key("empty")
        expect(self.page.locator("#verdict")).to_have_text(
            "Not held. A new request would wait because too few pool members are in service."
        )
        self.operate("set-pool", key="gpu", members=["a", "b", "c"])
        self.request_lock("gpu", "ann", mode="LOCK_MODE_PERMITS", permits=2)
        self.open_key("gpu")
        badges = self.rows("Members of gpu").locator(".badge")
        expect(badges).to_have_text(["in use", "in use", "free"])
        expect(self.rows("Holders")).to_contain_text("members a, b")
        expect(self.page.locator("#view")).to_contain_text("1 of 3 free.")
        self.freeze("gpu", "new drivers")
        expect(badges).to_have_text(["in use", "in use", "unused"])
        expect(self.page.locator("#view")).to_contain_text(
            "0 of 3 free. A new request would wait until the freeze ends."
        )
        self.screenshot("frozen-pool")

    def test_a_pause_is_shown(self) -> None:
        """A copy of a store that is in use looks like one after a power loss."""
        store, copy = self.folder / "store", self.folder / "copy"
        self.start(
            "--sync=background", "--unsynced-lease-max=1h", store=f"file:{store}"
        )
        shutil.copytree(store, copy, ignore=shutil.ignore_patterns("*.sock"))
        self.start(store=f"file:{copy}")
        self.open_key("web")
        expect(self.page.locator("#notices")).to_contain_text("Grants are paused")
        expect(self.page.locator("#view")).to_contain_text("grants are paused")

    def test_only_web_addresses_become_links(self) -> None:
        """The metadata `url` of holders and waiters is a link for HTTP and HTTPS, and otherwise text."""
        links = [RUN_URL, "http://ci.example/8"]
        texts = [
            "javascript:alert(1)",
            "java\tscript:alert(1)",
            "data:text/html,x",
            "//ci.example/9",
            "https://",
        ]
        for number, url in enumerate(links + texts):
            self.request_lock("web", f"run-{number}", metadata={"url": url})
        self.open_key("web")
        anchors = self.page.locator("#view a:not([href^='#'])")
        expect(anchors).to_have_text(links)
        for anchor, url in zip(anchors.all(), links, strict=True):
            expect(anchor).to_have_attribute("href", url)
            expect(anchor).to_have_attribute("rel", "noopener noreferrer")
        expect(self.rows("Queue").nth(1)).to_contain_text("javascript:alert(1)")
        self.screenshot("links")
        self.follow("Locks")
        expect(anchors).to_have_text([RUN_URL])
        self.screenshot("links-list")
