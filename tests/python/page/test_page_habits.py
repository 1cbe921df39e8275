"""Tests that Back, bookmarks and forms behave as they do on other sites."""

from playwright.sync_api import expect

from page.scene import SceneTest
from page.site import PERMISSIONS


class HabitsTest(SceneTest):
    def go_to_key_and_back(self, key: str) -> None:
        link = self.page.get_by_role("link", name=key, exact=True)
        link.scroll_into_view_if_needed()
        position = self.page.evaluate("scrollY")
        self.assertGreater(position, 0)
        link.click()
        expect(self.page.locator("h1")).to_have_text(key)
        expect(self.page.locator("header")).to_be_in_viewport()

        self.page.go_back()
        expect(link).to_be_in_viewport()
        self.assertEqual(self.page.evaluate("scrollY"), position)

    def test_back_restores_the_position_in_a_list(self) -> None:
        for number in range(45):
            self.run_job(f"job-{number:02}", "cron@db1", "./run.sh", status=1)
            self.post("lock", key=f"lock-{number:02}", owner="ann", ttl="300s")
        self.page.goto(f"{self.url}/#view=locks")
        self.go_to_key_and_back("lock-40")

        self.follow("Overview")
        self.page.get_by_role("button", name="Show all 45").click()
        self.go_to_key_and_back("job-01")

        # A link leads to the top, even of a list that was scrolled before.
        self.follow("Locks")
        expect(self.page.locator("h1")).to_have_text("Locks")
        self.assertEqual(self.page.evaluate("scrollY"), 0)

    def test_back_shows_the_last_data_during_an_outage(self) -> None:
        self.post("lock", key="web", owner="ann", ttl="300s")
        self.page.goto(f"{self.url}/#view=locks")
        self.follow("web")
        self.expect_text("verdict", "Held by team/ann")
        self.server.process.kill()

        self.page.go_back()
        expect(self.rows("Locks")).to_contain_text("team/ann")
        self.expect_text("problem", "not responding. Showing data from")
        self.follow("Pools")
        expect(self.page.locator("#view")).to_be_empty()
        self.page.go_back()
        expect(self.rows("Locks")).to_contain_text("team/ann")

    def test_signing_out_discards_the_data_of_earlier_views(self) -> None:
        self.post("lock", key="web", owner="ann", ttl="300s")
        self.write_access(permissions={"ops": PERMISSIONS["ops"]})
        self.page.goto(f"{self.url}/#view=locks")
        self.sign_in("ops")
        self.follow("web")
        self.expect_text("verdict", "Held by team/ann")
        self.server.process.kill()

        self.page.locator("#account").click()
        self.page.go_back()
        expect(self.page.locator("#problem")).to_have_text(
            "The server is not responding."
        )
        expect(self.page.locator("#view")).to_be_empty()

    def test_a_bookmark_keeps_the_tab_signed_in(self) -> None:
        account = self.page.locator("#account")
        self.page.goto(self.url)
        self.sign_in("ops")
        self.follow("Locks")
        self.page.goto(self.url)
        expect(account).to_have_text("Sign out (ops)")

        account.click()
        self.follow("Locks")
        self.page.goto(self.url)
        expect(self.page.locator("h1")).to_have_text("Overview")
        expect(account).to_have_text("Sign in")

    def test_a_token_that_is_not_shared_cannot_be_read_from_the_storage(self) -> None:
        """Another application on the origin sees what a new history entry sees."""
        account = self.page.locator("#account")
        self.page.goto(f"{self.url}/#view=locks")
        account.click()
        self.page.get_by_label("Also sign in my other tabs").uncheck()
        self.page.keyboard.press("Escape")
        self.sign_in("ops")
        self.page.goto(f"{self.url}/#view=locks")
        self.page.reload()
        expect(account).to_have_text("Sign out (ops)")

        self.page.goto(self.url)
        expect(self.page.locator("h1")).to_have_text("Overview")
        expect(account).to_have_text("Sign in")

    def test_a_dialog_drops_its_error_when_the_input_changes(self) -> None:
        self.page.goto(f"{self.url}/#view=pools")
        self.page.locator("#account").click()
        self.page.locator("#token").fill("wrong")
        self.page.keyboard.press("Enter")
        expect(self.page.locator("#sign-in-problem")).not_to_be_empty()
        self.page.locator("#token").fill("ops-token")
        expect(self.page.locator("#sign-in-problem")).to_be_empty()
        self.page.keyboard.press("Enter")
        self.expect_text("account", "Sign out (ops)")

        self.open_action("New pool")
        self.page.locator("#key").fill("gpu")
        self.page.locator("#members").fill("a, a")
        self.confirm()
        self.expect_text("action-problem", "The server returned an error")
        self.page.locator("#members").fill("a, b")
        expect(self.page.locator("#action-problem")).to_be_empty()

    def test_promote_mentions_hotfixes_only_for_deployments(self) -> None:
        self.deploy("web", 1)
        self.page.goto(self.url)
        self.sign_in("ops")
        for key, effect in [("web", " and would overwrite a hotfix"), ("report", "")]:
            for owner in ["ann", "bob", "eve"]:
                self.request_lock(key, owner)
            self.show_key(key)
            expect(self.page.locator("h1")).to_have_text(key)
            self.open_action("Promote: team/eve")
            self.page.locator("#keep").uncheck()
            expect(self.page.locator("#action-warning")).to_have_text(
                f"These requests get the lock afterwards{effect}: team/bob."
            )
            self.page.keyboard.press("Escape")

        self.operate("freeze", prefix="report", is_exact=True, duration="600s")
        self.expect_text("view", "This key is frozen")
        self.act("Promote: team/eve", "urgent", "This key stays frozen by ops")
        expect(self.page.locator("#result")).not_to_contain_text("hotfix")
