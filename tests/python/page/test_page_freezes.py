"""Tests that freezes of the same keys stand side by side, and that the page only ends the one that the user has chosen."""

import datetime
import re

from playwright.sync_api import expect

from page.site import PageTest

COLLEAGUE = "no-pool-token"


class FreezesTest(PageTest):
    def freeze(self, token: str, reason: str, days: int = 3) -> None:
        duration = f"{days * 86400}s"
        self.operate(
            "freeze", token, prefix="deploy/", reason=reason, duration=duration
        )

    def open_freezes(self) -> None:
        self.page.goto(f"{self.url}/#view=freezes&prefix=deploy/")
        self.sign_in("ops")

    def reasons(self) -> list[str]:
        return [freeze["reason"] for freeze in self.read("freezes")["freezes"]]

    def enter_end(self, days: int) -> None:
        day = datetime.date.today() + datetime.timedelta(days=days)
        self.page.locator("#until").fill(f"{day}T12:00")

    def test_a_short_freeze_and_its_thaw_leave_a_colleagues_freeze(self) -> None:
        self.freeze(COLLEAGUE, "the sale")
        self.open_freezes()
        self.open_action("Freeze", "an incident")
        self.expect_text("action-warning", "adds a separate freeze")
        self.expect_text("action-warning", "the sale stays in effect")
        expect(self.page.locator("#shorten")).to_be_hidden()
        self.confirm()
        self.expect_text("result", "Also frozen: all keys that start with deploy/")
        expect(self.rows("Freezes")).to_contain_text(["the sale", "an incident"])
        expect(self.page.get_by_role("button", name="Change freeze")).to_have_count(1)
        self.screenshot("two-freezes")

        self.follow("Overview")
        expect(self.region("Freezes").locator("li")).to_have_count(2)
        self.show_key("deploy/web")
        expect(self.page.locator(".banner.frozen")).to_contain_text(
            ["the sale", "an incident"]
        )
        self.screenshot("two-freezes-key")
        remaining = "Still frozen: all keys that start with deploy/, by no-pool"
        self.open_action("Thaw: deploy/: an incident")
        self.expect_text("action-warning", remaining)
        self.confirm()
        self.expect_text("result", remaining)
        self.assertEqual(self.reasons(), ["the sale"])

    def test_a_thaw_ends_only_the_freeze_that_its_dialog_shows(self) -> None:
        self.freeze(COLLEAGUE, "the sale")
        self.open_freezes()
        self.open_action("Thaw")
        self.expect_text("action-warning", "another operator's freeze")
        self.operate("thaw", COLLEAGUE, prefix="deploy/")
        self.freeze(COLLEAGUE, "the audit")
        self.confirm()
        self.expect_text("result", "Nothing was changed")
        self.assertEqual(self.reasons(), ["the audit"])

        self.open_action("Thaw: deploy/: the audit")
        self.freeze(COLLEAGUE, "the audit", days=9)
        self.confirm()
        self.expect_text("action-problem", "this freeze has changed")
        self.screenshot("thaw")
        self.confirm()
        self.expect_text("result", "The freeze was lifted. It was set by no-pool")
        self.assertEqual(self.reasons(), [])

    def test_the_thaw_command_selects_its_freeze(self) -> None:
        self.freeze(COLLEAGUE, "the sale")
        self.output_of("ticketlock freeze deploy/ --for 1h --reason incident")
        self.page.goto(f"{self.url}/#view=freezes")
        self.output_of(self.offered_command("Thaw: deploy/: the sale"))
        self.assertEqual(self.reasons(), ["incident"])

    def test_a_freeze_is_only_shortened_on_request(self) -> None:
        """The dialog shows the longer freeze, and asks again if that has changed since."""
        self.open_freezes()
        self.open_action("Freeze", "the sale")
        self.freeze("ops-token", "the sale")
        self.confirm()
        self.expect_text("action-problem", "already frozen")
        self.expect_text("action-warning", "no effect")

        self.page.get_by_label("Shorten your freeze").check()
        self.freeze("ops-token", "the sale", days=9)
        self.confirm()
        self.expect_text("action-problem", "your freeze has changed")
        expect(self.page.locator("#confirm")).to_have_text("Shorten freeze")
        self.screenshot("shorten-freeze")
        self.confirm()
        self.expect_text("result", "Frozen until")
        self.expect_text("result", "covers no known keys")
        expect(self.rows("Freezes")).to_contain_text([re.compile(r"in \d+ min")])

    def test_changing_a_freeze_names_one_that_outlasts_it(self) -> None:
        self.freeze("ops-token", "an incident")
        self.freeze(COLLEAGUE, "the sale", days=5)
        self.open_freezes()
        change = self.page.get_by_role("button", name="Change freeze")
        change.click()
        expect(self.page.get_by_label("Reason")).not_to_be_editable()
        self.enter_end(days=9)
        self.expect_text("action-warning", "This extends your freeze")
        self.confirm()
        expect(self.rows("Freezes")).to_contain_text(["an incident", "the sale"])

        change.click()
        self.enter_end(days=2)
        self.page.get_by_label("Shorten your freeze").check()
        self.confirm()
        self.expect_text("result", "Your freeze was shortened, but")
        self.expect_text("result", "the sale")
        self.assertEqual(self.reasons(), ["the sale", "an incident"])

    def test_keeping_a_version_outlives_a_colleagues_freeze_and_thaw(self) -> None:
        self.request_lock("web", "ci", newest=True, sequence=1)
        self.request_lock("web", "hotfix")
        self.output_of("ticketlock freeze --key web --for 1h --reason incident")
        self.show_key("web")
        self.sign_in("ops")
        self.act("Promote", "the hotfix", "This key stays frozen")
        self.assertEqual(self.reasons(), ["the hotfix", "incident"])
        self.output_of("ticketlock thaw --key web")
        self.assertEqual(self.reasons(), ["the hotfix"])

    def test_the_commands_for_a_colleagues_hold_pass_its_ticket(self) -> None:
        self.operate("hold", COLLEAGUE, key="web", duration="600s")
        self.show_key("web")
        for label in ["Extend", "Release"]:
            self.output_of(self.offered_command(label))
        expect(self.page.locator("#verdict")).to_have_text("Free.")

    def test_the_hold_command_queues_as_its_dialog_says(self) -> None:
        self.request_lock("web", "ann")
        self.show_key("web")
        self.output_of(self.offered_command("Hold"))
        expect(self.rows("Queue")).to_contain_text("because")
