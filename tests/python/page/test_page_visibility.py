"""Tests that the page hides nothing important, and that searching, sorting and going back work as elsewhere."""

import re

from playwright.sync_api import expect
from processes import Server
from support.clocks import Clock

from page.scene import SceneTest


class VisibilityTest(SceneTest):
    def scroll_down(self) -> None:
        self.page.locator("body > footer").scroll_into_view_if_needed()
        expect(self.page.locator("header")).not_to_be_in_viewport()

    def test_an_earlier_failure_does_not_hide_a_stuck_queue(self) -> None:
        clock = Clock(self.folder, 0, wall_only=False)
        server = self.stack.enter_context(Server(prefix=clock.prefix))
        self.url = f"http://{server.grpc}"
        self.run_job("report", "cron@db1", "./report.sh", status=3)
        self.start_job("report", "cron@db1", "./report.sh")
        self.start_job("report", "cron@db2", "./report.sh")
        clock.set_offset(90)

        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_have_text(
            [re.compile("^Long waitreport.*1 waiting"), re.compile("^Failed jobreport")]
        )

    def test_truncated_lists_say_so(self) -> None:
        view = self.page.locator("#view")
        for number in range(101):
            self.post(
                "freeze",
                "ops-token",
                prefix=f"cold/{number}/",
                duration="600s",
                reason="x",
            )
        for number in range(51):
            self.run_job(f"night/{number}", "cron@db1", "./run.sh", status=1)
            self.start_job(f"day/{number}", "cron@db1", "./run.sh")
        for number in range(21):
            self.post("set-pool", "ops-token", key=f"night/pool-{number}", capacity=1)

        self.page.goto(self.url)
        expect(view).to_contain_text("This list may be incomplete")
        expect(self.region("Freezes")).to_contain_text("Only the first 50 are shown")
        self.follow("Jobs")
        expect(view).to_contain_text("102 jobs, starting with 51")

        self.page.locator("#query").fill("night/")
        expect(view.locator("[data-id=Jobs]")).to_contain_text("20 of 51 matches")
        expect(view.locator("[data-id=Pools]")).to_contain_text("20 of 21 matches")
        expect(view).to_contain_text("Only 100 of 101 freezes were searched")
        self.page.locator("#query").fill("night/5")
        expect(self.rows("Jobs")).to_have_count(2)
        expect(view).not_to_contain_text("matches")

        self.sign_in("ops")
        self.act("Freeze", "x", "and possibly more keep their locks", key="day/")

    def test_a_truncated_timeline_says_so(self) -> None:
        for _ in range(101):
            token = self.post("lock", key="web", owner="ann")["granted"][
                "fencing_token"
            ]
            self.post("unlock", key="web", fencing_token=token)
        self.show_key("web")
        expect(self.page.locator("#view")).to_contain_text(
            "Older entries are not shown"
        )

    def test_messages_stay_in_view_on_a_scrolled_page(self) -> None:
        self.request_lock("web", "ann")
        waiters = [self.request_lock("web", f"w{number}") for number in range(10)]
        self.page = self.new_page(width=390, height=500)
        self.show_key("web")
        self.sign_in("ops")
        self.scroll_down()

        self.open_action("Cancel: team/w9")
        ticket = waiters[-1]["queued"]["ticket"]
        self.post("cancel-ticket", "ops-token", key="web", ticket=ticket, reason="x")
        self.page.locator("#confirm").click()
        result = self.page.locator("#result")
        expect(result).to_contain_text("Nothing was changed")
        self.scroll_down()
        expect(result).to_be_in_viewport(ratio=1)

        self.server.process.kill()
        problem = self.page.locator("#problem")
        expect(problem).to_contain_text("Showing data from")
        expect(problem).to_be_in_viewport(ratio=1)
        expect(result).to_be_in_viewport(ratio=1)
        self.screenshot("scrolled-messages")
        self.page.get_by_role("button", name="Dismiss").click()
        expect(result).to_be_empty()

        self.page.get_by_role("button", name="Pause page").click()
        self.scroll_down()
        expect(self.page.get_by_text("Auto-refresh is paused")).to_be_in_viewport()

    def test_a_problem_is_in_view_in_a_dialog_that_is_taller_than_the_screen(
        self,
    ) -> None:
        self.post(
            "freeze",
            "ops-token",
            prefix="web",
            is_exact=True,
            duration="86400s",
            reason="x",
        )
        self.page = self.new_page(width=390, height=300)
        self.show_key("web")
        self.sign_in("ops")
        self.open_action("Freeze", "x")
        self.page.keyboard.press("Enter")
        problem = self.page.locator("#action-problem")
        expect(problem).to_contain_text("Nothing was changed")
        expect(problem).to_be_in_viewport(ratio=0.9)

    def test_a_phone_shows_the_same_facts(self) -> None:
        self.run_job("report", "cron@db1", "./report.sh", status=3)
        self.start_job("report", "cron@db2", "./report.sh")
        self.start_job("report", "cron@db3", "./report.sh")
        self.page = self.new_page(width=390)
        self.show_key("report")
        for title, texts in [
            ("Holders", ["host db2", "fencing token"]),
            ("Queue", ["host db3", "ticket"]),
        ]:
            for text in texts:
                expect(self.rows(title).get_by_text(text)).to_be_visible()
        self.screenshot("key-phone")
        self.follow("Jobs")
        for text in ["cron@db2", "1 waiting"]:
            expect(self.rows("Jobs").get_by_text(text)).to_be_visible()
        self.screenshot("jobs-phone")
        self.follow("Overview")
        expect(self.rows("Needs attention").locator("time").first).to_be_visible()

    def test_search_ignores_case_and_surrounding_spaces(self) -> None:
        self.start_job("Deploy/Web", "Ann@Host7", "./deploy.sh")
        self.start_job("Отчёт", "bob@desk", "./report.sh")
        self.run_job("deploy/API", "bob@desk", "./deploy.sh")
        self.post("set-pool", "ops-token", key="DEPLOYERS", capacity=1)
        self.post("freeze", "ops-token", prefix="dePloy/", duration="600s", reason="x")
        self.page.goto(self.url)
        for text, found in [
            (
                "  deploY ",
                {
                    "Locks": "Deploy/Web",
                    "Jobs": "deploy/API",
                    "Pools": "DEPLOYERS",
                    "Freezes": "dePloy/",
                },
            ),
            ("ОТЧЁТ ", {"Locks": "Отчёт"}),
            (" ann@", {"Locks": "Deploy/Web"}),
        ]:
            self.page.get_by_role("searchbox").fill(text)
            expect(self.page.locator("#summary")).to_contain_text(f"“{text.strip()}”")
            for title, name in found.items():
                expect(self.rows(title)).to_contain_text([name])

    def test_footer_links_leave_the_user_signed_in(self) -> None:
        self.page.goto(self.url)
        self.sign_in("ops")
        self.follow("Locks")
        for name, path in [("API", "/openapi.json"), ("Metrics", "/metrics")]:
            with self.page.context.expect_page() as opened:
                self.follow(name)
            opened.value.wait_for_url(f"**{path}")
            opened.value.close()
        self.page.go_back()
        self.page.reload()
        expect(self.page.locator("#account")).to_have_text("Sign out (ops)")

    def test_a_sort_order_can_be_undone_and_stays_with_its_key(self) -> None:
        for key in ["web", "db"]:
            for owner in ["holder", "bob", "eve", "ann"]:
                self.request_lock(key, owner)
        self.show_key("web")
        queue = self.page.get_by_role("table", name="Queue")

        def expect_order(*owners: str) -> None:
            expect(queue.locator("td:first-child")).to_have_text(
                [f"team/{owner}" for owner in owners]
            )

        for order in ["ann bob eve", "eve bob ann", "bob eve ann", "ann bob eve"]:
            queue.get_by_role("button", name="Client").click()
            expect_order(*order.split())
        self.follow("Locks", "db")
        expect(self.page.locator("h1")).to_have_text("db")
        expect_order("bob", "eve", "ann")
