"""Tests that no dialog or result promises what will not happen, and that none undoes a colleague's work unseen."""

from typing import Any

from playwright.sync_api import Route, expect

from page.site import PageTest

PERMIT = {"mode": "LOCK_MODE_PERMITS", "permits": 1, "capacity": 10}


class PromisesTest(PageTest):
    def queue(self, key: str, owner: str, **fields: object) -> str:
        ticket: str = self.request_lock(key, owner, **fields)["queued"]["ticket"]
        return ticket

    def pool(self) -> Any:
        return self.read("pool", key="gpu").get("pool")

    def show_as_operator(self, key: str) -> None:
        self.show_key(key)
        self.sign_in("ops")

    def interleave(self, path: str, other_path: str, **fields: object) -> None:
        """Lets a colleague act just before the page's next request for a path reaches the server."""

        def act_first(route: Route) -> None:
            self.operate(other_path, **fields)
            route.continue_()

        self.page.route(f"**/v1/{path}?*", act_first, times=1)

    def test_a_version_is_not_kept_while_a_promoted_request_would_overwrite_it(
        self,
    ) -> None:
        self.request_lock("web", "ci", newest=True, sequence=1)
        self.queue("web", "hotfix")
        rival = self.queue("web", "rival")
        self.queue("web", "later")
        self.show_as_operator("web")
        self.open_action("Promote: team/hotfix")
        self.expect_text("action-warning", "thaw this key: team/rival, team/later.")

        self.operate("promote", key="web", ticket=rival)
        self.confirm()
        self.expect_text("action-problem", "another promoted request would overwrite")
        self.expect_text("action-warning", "team/rival was promoted by ops")
        self.expect_text("action-warning", "until you cancel team/rival.")
        self.expect_text("action-warning", "thaw this key: team/later.")
        self.screenshot("promoted-rival")
        self.assertEqual(self.read("freezes")["freezes"], [])

        self.operate("cancel-ticket", key="web", ticket=rival)
        self.confirm()
        self.expect_text("result", "These requests wait for the thaw: team/later.")

    def test_cancelling_the_earlier_requests_includes_a_promoted_one(self) -> None:
        self.request_lock("web", "ci", newest=True, sequence=1)
        self.operate("promote", key="web", ticket=self.queue("web", "rival"))
        self.queue("web", "hotfix")
        self.show_key("web")
        self.open_action("Promote: team/hotfix")
        expect(self.page.locator("#command")).to_be_hidden()
        self.page.locator("#skip").check()
        self.output_of(self.page.locator("#command").inner_text())
        expect(self.rows("Queue")).to_contain_text(["team/hotfix"])
        expect(self.rows("Queue")).to_have_count(1)

    def test_a_result_names_a_request_that_was_promoted_at_the_last_moment(
        self,
    ) -> None:
        self.request_lock("web", "ci", newest=True, sequence=1)
        self.queue("web", "hotfix")
        rival = self.queue("web", "rival")
        self.show_as_operator("web")
        self.interleave("promote", "promote", key="web", ticket=rival)
        self.act("Promote: team/hotfix", "urgent", "despite the freeze: team/rival.")
        expect(self.page.locator("#result")).not_to_contain_text("wait for the thaw")

        promoted = self.run_shell("ticketlock promote web --waiter hotfix --reason x")
        self.assertRegex(promoted.stderr, "team/rival .* no freeze blocks it")

    def test_promote_shows_a_colleagues_new_freeze_first(self) -> None:
        self.request_lock("web", "ann")
        self.queue("web", "bob")
        self.show_as_operator("web")
        self.open_action("Promote")
        self.operate("freeze", "no-pool-token", prefix="w", duration="600s")
        self.confirm()
        self.expect_text("action-warning", "bypasses the freeze set by no-pool")
        self.assertEqual(self.read("report", key="web")["lock"]["promotions"], [])

    def test_a_freeze_names_the_keys_that_it_does_not_protect(self) -> None:
        for key in ["deploy/api", "deploy/web"]:
            self.request_lock(key, "ann")
            ticket = self.queue(key, "bob")
        self.operate("promote", key="deploy/web", ticket=ticket)
        self.page.goto(f"{self.url}/#view=freezes&prefix=deploy/")
        self.sign_in("ops")
        self.open_action("Freeze")
        self.expect_text("action-effect", "except to promoted requests")
        self.confirm()
        self.expect_text("result", "will still get the lock for deploy/web.")

        frozen = self.run_shell("ticketlock freeze deploy/ --for 1h --reason incident")
        self.assertIn("will still get the lock for deploy/web;", frozen.stderr)

    def test_thaw_names_the_holder_that_still_blocks_the_waiters(self) -> None:
        self.request_lock("web", "ann")
        self.operate("freeze", prefix="web", is_exact=True, duration="600s")
        self.queue("web", "bob")
        self.show_as_operator("web")
        blocked = "Next for web: team/bob. The lock is still held by team/ann."
        self.open_action("Thaw")
        self.expect_text("action-warning", blocked)
        self.confirm()
        self.expect_text("result", blocked)
        expect(self.page.locator("#result")).not_to_contain_text("proceed")

    def test_results_name_the_freeze_that_still_blocks_the_key(self) -> None:
        self.request_lock("web", "ann")
        self.operate("freeze", prefix="w", duration="600s")
        self.show_as_operator("web")
        frozen = "Still frozen: all keys that start with w, by ops"
        self.act("Hold", "the move", "You do not hold the lock yet")
        self.expect_text("result", f"still held by team/ann.{frozen}")
        self.act("Force unlock", "it hangs", "The lock was revoked")
        self.expect_text("result", frozen)
        self.open_action("Release")
        expect(self.page.locator("#action-warning")).to_be_empty()
        self.confirm()
        self.expect_text("result", f"withdrawn. Done by ops.{frozen}")

    def test_a_second_revoke_tells_the_holder_the_deadline_that_applies(self) -> None:
        events = self.lock_events("web", "ann")
        requests = (it["revoke_requested"] for it in events if "revoke_requested" in it)
        self.show_as_operator("web")
        for reason, within, told_reason, told_seconds in [
            ("first", "5 minutes", "first", 300),
            ("second", "1 hour", "first", 300),
            ("third", "30 seconds", "third", 30),
        ]:
            self.open_action("Revoke", reason)
            self.page.locator("#within").select_option(within)
            self.confirm()
            told = next(requests)
            self.assertEqual(told["reason"], told_reason)
            self.assertLessEqual(float(told["time_left"].rstrip("s")), told_seconds)
            expect(self.page.locator("#action")).to_be_hidden()

    def test_new_pool_says_that_it_cuts_a_semaphores_capacity(self) -> None:
        self.page.goto(f"{self.url}/#view=pools")
        self.sign_in("ops")
        self.open_action("New pool")
        with self.page.expect_response("**/v1/report?key=gpu"):
            self.page.locator("#key").fill("gpu")
        self.page.locator("#members").fill("a, b")
        for owner in ["ann", "bob", "eve"]:
            self.request_lock("gpu", owner, **PERMIT)
        self.confirm()
        self.expect_text("action-problem", "in use as a semaphore")
        self.expect_text(
            "action-warning",
            "capacity of 10 (3 holders, 0 waiting). The pool cuts that capacity to 2.",
        )
        self.assertIsNone(self.pool())
        self.confirm()
        self.expect_text("result", "The pool has 2 members")

    def test_take_out_and_put_back_show_a_colleagues_change_first(self) -> None:
        def take_out(member: str, reason: str) -> None:
            fields = {"key": "gpu", "member": member, "is_out": True, "reason": reason}
            self.operate("set-member", "no-hold-token", **fields)

        def reason_of_first() -> str:
            reason: str = self.pool()["members"][0]["out"]["message"]
            return reason

        self.operate("set-pool", key="gpu", members=["a", "b"])
        self.show_as_operator("gpu")
        self.open_action("Take out: a")
        take_out("a", "on fire")
        self.confirm()
        self.expect_text("action-warning", "out of service by no-hold: on fire")
        self.assertEqual(reason_of_first(), "on fire")
        self.page.keyboard.press("Escape")

        self.open_action("Put back: a")
        take_out("a", "still on fire")
        self.confirm()
        self.expect_text("action-warning", "still on fire")
        self.assertEqual(reason_of_first(), "still on fire")

        # A change to another member is no obstacle.
        take_out("b", "too slow")
        self.confirm()
        self.expect_text("result", "a is back in service")

    def test_no_pool_action_overwrites_a_change_at_the_last_moment(self) -> None:
        self.operate("set-pool", key="gpu", members=["a", "b"])
        self.show_as_operator("gpu")
        for label, path, added in [
            ("Take out: a", "set-member", "first"),
            ("Edit pool", "set-pool", "second"),
            ("Remove pool", "remove-pool", "third"),
        ]:
            self.interleave(path, "set-pool", key="gpu", members=["a", added])
            self.open_action(label)
            self.confirm()
            self.expect_text("action-problem", "the pool has changed")
            self.page.keyboard.press("Escape")
            expect(self.rows("Members of gpu")).to_contain_text(["afree", added])

    def test_release_shows_that_a_colleague_has_extended_the_hold(self) -> None:
        self.operate("hold", "no-pool-token", key="web", duration="600s")
        self.show_as_operator("web")
        for label in ["Extend", "Release"]:
            self.open_action(label)
            self.expect_text("action-warning", "another operator's hold")
            reason = f"longer than {label}"
            fields = {"key": "web", "duration": "86400s", "reason": reason}
            self.operate("extend-hold", "no-pool-token", **fields)
            self.confirm()
            self.expect_text("action-problem", "this hold has changed")
            self.expect_text("action-effect", reason)
            self.expect_text("verdict", reason)
            if label == "Extend":
                self.page.keyboard.press("Escape")
        self.confirm()
        self.expect_text("result", "The lock was released")

    def test_lowering_the_sequence_shows_a_new_deployment_first(self) -> None:
        self.output_of(
            "TICKETLOCK_TOKEN=team-token ticketlock lock web --sequence 7 true"
        )
        self.show_as_operator("web")
        self.page.get_by_text("What this key skips").click()
        self.open_action("Lower the sequence")
        self.page.locator("#number").fill("5")
        self.output_of(
            "TICKETLOCK_TOKEN=team-token ticketlock lock web --sequence 8 true"
        )
        self.confirm()
        self.expect_text("action-problem", "Nothing was changed")
        self.expect_text("action-effect", "a sequence number below 8")
