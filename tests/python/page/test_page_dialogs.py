"""Tests that an action, and the command that its dialog offers, do what the dialog says, even if the state has changed."""

from playwright.sync_api import Route, expect

from page.site import PageTest


class DialogsTest(PageTest):
    def members(self, key: str) -> list[str]:
        return [
            member["name"] for member in self.read("pool", key=key)["pool"]["members"]
        ]

    def freeze_reasons(self) -> list[str]:
        return [freeze["reason"] for freeze in self.read("freezes")["freezes"]]

    def stage_hotfix(self) -> str:
        """Queues a request without a sequence number behind a deployment, and returns its ticket."""
        self.request_lock("web", "ci", newest=True, sequence=1)
        ticket: str = self.request_lock("web", "hotfix")["queued"]["ticket"]
        self.show_key("web")
        return ticket

    def delay(self, path: str) -> list[Route]:
        """Holds back the page's requests for a path, and returns the list that collects them."""
        routes: list[Route] = []
        self.page.route(f"**/v1/{path}?*", lambda route: routes.append(route))
        return routes

    def confirm_and_await(self, routes: list[Route]) -> Route:
        self.confirm()
        while not routes:
            self.page.wait_for_event("requestfinished")
        return routes.pop()

    def test_the_revoke_command_asks_only_one_holder(self) -> None:
        self.request_lock("web", "ann", mode="LOCK_MODE_SHARED")
        bob = self.request_lock("web", "bob", mode="LOCK_MODE_SHARED")["granted"]
        self.show_key("web")
        command = self.offered_command("Revoke: team/bob")
        self.assertIn("asked team/bob to", self.output_of(command))
        revokes = self.read("report", key="web")["revokes"]
        self.assertEqual(
            [it["fencing_token"] for it in revokes], [bob["fencing_token"]]
        )
        self.assertIn("An earlier deadline stays", self.output_of(command))

        self.post("unlock", key="web", fencing_token=bob["fencing_token"])
        self.assertEqual(self.run_shell(command).returncode, 75)
        self.assertEqual(self.read("report", key="web")["revokes"], [])

    def test_a_second_revoke_says_which_deadline_applies(self) -> None:
        self.request_lock("web", "ann")
        self.show_key("web")
        self.sign_in("ops")
        self.act("Revoke", "first", "was asked to release the lock. Done")

        self.open_action("Revoke")
        self.page.locator("#within").select_option("1 hour")
        self.expect_text("action-warning", "That earlier deadline stays in effect")
        self.confirm()
        self.expect_text("result", "An earlier deadline stays in effect")

        self.open_action("Revoke")
        expect(self.page.locator("#within")).to_have_value("300")
        self.page.locator("#within").select_option("30 seconds")
        self.expect_text("action-warning", "brings the deadline forward")
        self.confirm()
        self.expect_text("result", "was asked to release the lock. Done")

    def test_force_unlock_leaves_a_lock_delay_and_says_so(self) -> None:
        self.request_lock("web", "ann", lock_delay="60s")
        self.show_key("web")
        self.sign_in("ops")
        self.act("Force unlock: team/ann", "hangs", "A lock delay still blocks the key")

        bob = self.request_lock("db", "bob", lock_delay="60s")["granted"]
        self.show_key("db")
        self.open_action("Force unlock: team/bob")
        self.operate("force-unlock", key="db", fencing_token=bob["fencing_token"])
        self.confirm()
        self.expect_text("result", "Nothing was changed")
        self.assertIn("lock_delay_left", self.read("report", key="db")["lock"])

    def test_new_pool_keeps_an_existing_pool(self) -> None:
        self.page.goto(f"{self.url}/#view=pools")
        self.sign_in("ops")
        self.open_action("New pool")
        with self.page.expect_response("**/v1/pool?key=gpu"):
            self.page.locator("#key").fill("gpu")
        self.page.locator("#members").fill("x")
        self.operate("set-pool", key="gpu", members=["a", "b"])
        self.confirm()
        self.expect_text("action-problem", "already has a pool")
        self.assertEqual(self.members("gpu"), ["a", "b"])
        self.page.keyboard.press("Escape")

        self.page.locator("#account").click()
        self.open_action("New pool")
        self.page.locator("#key").fill("gpu")
        self.expect_text("action-warning", "already has a pool with the members a, b")
        expect(self.page.locator("#command")).to_be_hidden()

    def test_edit_pool_shows_a_colleagues_change_first(self) -> None:
        self.operate("set-pool", key="gpu", members=["a", "b"])
        self.page.goto(f"{self.url}/#view=pools")
        self.sign_in("ops")
        self.open_action("Edit pool")
        self.operate("set-pool", key="gpu", members=["a", "c"])
        self.confirm()
        self.expect_text("action-warning", "now has the members a, c")
        self.assertEqual(self.members("gpu"), ["a", "c"])
        self.confirm()
        self.expect_text("result", "The pool has 2 members")
        self.assertEqual(self.members("gpu"), ["a", "b"])

        self.open_action("Edit pool")
        self.operate("remove-pool", key="gpu")
        self.confirm()
        self.expect_text("result", "Nothing was changed")
        self.assertEqual(self.read("pools")["pools"], [])

    def test_promote_freezes_nothing_if_its_waiter_has_left(self) -> None:
        ticket = self.stage_hotfix()
        self.sign_in("ops")
        self.open_action("Promote")
        expect(self.page.locator("#keep")).to_be_checked()
        self.operate("cancel-ticket", key="web", ticket=ticket)
        self.confirm()
        self.expect_text("result", "Nothing was changed")
        self.assertNotIn("Freeze", [it.get("operation") for it in self.audit_records()])

    def test_promote_lifts_its_freeze_if_the_waiter_leaves_at_the_last_moment(
        self,
    ) -> None:
        ticket = self.stage_hotfix()
        self.sign_in("ops")
        self.open_action("Promote")
        promotion = self.confirm_and_await(self.delay("promote"))
        self.assertEqual(self.freeze_reasons(), ["because"])
        self.operate("freeze", prefix="web", is_exact=True, duration="600s")
        self.operate("cancel-ticket", key="web", ticket=ticket)
        promotion.continue_()
        self.expect_text("result", "no longer queued. The freeze for it was lifted")
        self.assertEqual(self.freeze_reasons(), ["a colleague"])

    def test_the_promote_command_freezes_only_for_a_waiter(self) -> None:
        ticket = self.stage_hotfix()
        command = self.offered_command("Promote")
        self.operate("freeze", prefix="web", is_exact=True, duration="600s")
        self.output_of(command)
        self.assertEqual(self.freeze_reasons(), ["because", "a colleague"])

        self.output_of("ticketlock thaw --key web")
        self.operate("cancel-ticket", key="web", ticket=ticket)
        self.run_shell(command)
        self.assertEqual(self.freeze_reasons(), ["a colleague"])

        # A promotion whose reply is lost may have been applied.
        self.run_shell(command.replace("ticketlock promote", "sh -c 'exit 69'"))
        self.assertEqual(self.freeze_reasons(), ["because", "a colleague"])

    def test_commands_accept_names_that_look_like_patterns(self) -> None:
        self.operate("set-pool", key="gpu/*", members=["a", "b"])
        self.show_key("gpu/*")
        self.output_of(self.offered_command("Reserve"))
        self.assertEqual(self.read("pool", key="gpu/*")["pool"]["free_total"], 1)

        self.follow("Freezes")
        expect(self.page.locator("h1")).to_have_text("Freezes")
        self.output_of(self.offered_command("Freeze", key="a,b/"))
        self.assertEqual(self.read("freezes")["freezes"][0]["prefix"], "a,b/")

    def test_releasing_a_queued_hold_does_not_claim_to_free_the_lock(self) -> None:
        self.request_lock("web", "ann")
        self.operate("hold", key="web", duration="600s")
        self.show_key("web")
        self.sign_in("ops")
        self.act("Release", "not needed", "The manual hold was withdrawn")

    def test_a_late_reply_leaves_another_dialog_alone(self) -> None:
        for owner in ["ann", "bob", "eve", "joe"]:
            self.request_lock("web", owner)
        self.show_key("web")
        self.sign_in("ops")
        routes = self.delay("cancel-ticket")
        for owner, finish, text in [
            ("bob", Route.continue_, "Cancel: web – team/bob was removed"),
            ("eve", Route.abort, "Cancel: web – The server is not responding"),
        ]:
            self.open_action(f"Cancel: team/{owner}")
            late = self.confirm_and_await(routes)
            self.page.keyboard.press("Escape")
            self.open_action("Promote: team/joe", "half a reas")
            expect(self.page.locator("#confirm")).to_be_enabled()

            finish(late)
            self.expect_text("result", text)
            expect(self.page.get_by_label("Reason")).to_be_visible()
            expect(self.page.get_by_label("Reason")).to_have_value("half a reas")
            expect(self.page.locator("#action-problem")).to_be_empty()

            # The next result must not replace one that the dialog has covered.
            self.confirm()
            self.expect_text("result", "team/joe is next in the queue")
            self.expect_text("result", text)

    def test_a_late_reply_does_not_sign_in_after_the_dialog_was_closed(self) -> None:
        self.page.goto(self.url)
        self.page.get_by_role("button", name="Pause page").click()
        self.expect_text("notices", "Auto-refresh is paused")
        routes = self.delay("server")
        field = self.page.get_by_label("Invitation or access token")
        self.page.locator("#account").click()
        field.fill("team-token")
        with self.page.expect_request("**/v1/server?*"):
            field.press("Enter")
        self.page.keyboard.press("Escape")
        expect(field).to_have_value("")

        self.page.locator("#account").click()
        field.fill("ops-token")
        with self.page.expect_event("requestfinished"):
            routes.pop().continue_()
        self.page.unroute_all()
        field.press("Enter")
        expect(self.page.locator("#account")).to_have_text("Sign out (ops)")
