"""Tests that the page and `why` show what blocks a key, and that no list hides a job with a problem."""

import json
import re
import urllib.error

from playwright.sync_api import expect
from support.clocks import Clock

from page.scene import SceneTest, job_request

PERMIT = {"mode": "LOCK_MODE_PERMITS", "permits": 1, "capacity": 2}


class CausesTest(SceneTest):
    def start_with_clock(self, *flags: str) -> Clock:
        clock = Clock(self.folder, 0, wall_only=False)
        access = f"--access={self.folder / 'access.toml'}"
        self.start(access, *flags, prefix=clock.prefix)
        return clock

    def test_a_stuck_holder_stays_on_the_overview(self) -> None:
        """A freeze or a queued manual hold is how an operator reacts to one."""
        clock = self.start_with_clock()
        for key in ["frozen", "manual"]:
            self.start_job(key, "stuck@db1", "./run.sh")
            self.start_job(key, "next@db2", "./run.sh")
        self.operate("freeze", prefix="frozen", duration="600s")
        self.operate("hold", key="manual", duration="600s")
        # These waits are expected.
        self.start_job("frozen/idle", "next@db2", "./run.sh")
        self.operate("hold", key="maintained", duration="600s")
        self.start_job("maintained", "next@db2", "./run.sh")
        clock.set_offset(90)

        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_have_text(
            [
                re.compile("^Long waitfrozenheld by team/stuck.*also frozen"),
                re.compile("^Long waitmanualheld by team/stuck"),
                re.compile("^Manual holdmaintained"),
                re.compile("^Manual holdmanualops .* is waiting.*held by team/stuck"),
            ]
        )
        self.screenshot("stuck-holders")

    def test_a_reservation_does_not_take_the_blame_for_a_stuck_holder(self) -> None:
        clock = self.start_with_clock()
        self.operate("set-pool", key="gpu", capacity=2)
        for _ in range(3):
            self.run_job("gpu", "quick@ml1", "./train.sh", **PERMIT)
        self.operate("hold", key="gpu", permits=1, duration="600s")
        self.start_job("gpu", "stuck@ml1", "./train.sh", **PERMIT)
        clock.set_offset(90)

        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text(
            ["Unusual holdgputeam/stuck", "Manual holdgpu"]
        )

    def test_a_lock_delay_on_a_semaphore_is_named(self) -> None:
        self.operate("set-pool", key="pool", capacity=2)
        for key in ["pool", "semaphore"]:
            self.start_job(key, "ann@web1", "./run.sh", **PERMIT)
            lost = self.request_lock(key, "bob", lock_delay="60s", **PERMIT)["granted"]
            self.operate("force-unlock", key=key, fencing_token=lost["fencing_token"])
            self.start_job(key, "eve@web1", "./run.sh", **PERMIT)
            self.assertRegex(
                self.output_of(f"ticketlock why {key}"),
                r"team/ann.*lock delay.*for another \d.*waiting: team/eve",
            )
            self.show_key(key)
            self.expect_text("verdict", "lock delay lasts for another")

        for view in ["Locks", "Jobs"]:
            self.follow(view)
            expect(self.rows(view)).to_contain_text(["lock delay"] * 2)
        self.follow("Pools")
        expect(self.rows("Members of pool").nth(1)).to_contain_text("lock delay")

    def test_a_pending_revoke_is_named_anywhere_in_a_wait_chain(self) -> None:
        self.request_lock("web", "ann")
        token = self.request_lock("db", "bob")["granted"]["fencing_token"]
        self.request_lock("db", "ann", enclosing={"keys": ["web"]})
        self.operate("force-unlock", key="db", fencing_token=token, within="600s")

        self.assertIn(
            "db: team/bob was asked by ops to release the lock",
            self.output_of("ticketlock why web"),
        )
        steps = json.loads(self.output_of("ticketlock why web -o json"))["steps"]
        self.assertEqual(
            [[it["by"] for it in step["lock"]["revokes"]] for step in steps],
            [[], ["ops"]],
        )
        self.show_key("web")
        expect(self.region("Wait chain")).to_contain_text("asked by ops to release")

    def test_a_search_shows_that_a_job_is_overdue(self) -> None:
        clock = self.start_with_clock(
            "--overdue-after=night/old=1m,night/never=1m,night/new=1h"
        )
        self.run_job("night/old", "cron@db1", "./run.sh")
        clock.set_offset(90)

        self.page.goto(self.url)
        self.page.get_by_role("searchbox").fill("night")
        expect(self.rows("Jobs")).to_have_text(
            [
                re.compile("^night/newno result yet"),
                re.compile("^night/oldoverdue.*succeeded"),
                re.compile("^night/neveroverdue.*no result yet"),
            ]
        )
        expect(self.rows("Jobs").locator(".badge.good")).to_have_count(0)
        self.screenshot("search-overdue")

    def test_problems_come_first_across_all_pages_of_jobs(self) -> None:
        clock = self.start_with_clock()
        for key in ["missed", "stuck", "stuck", "stuck"]:
            self.run_job(key, "cron@db1", "./run.sh")
        self.run_job("failed", "cron@db1", "./run.sh", status=1)
        self.deploy("typo", 8700)
        self.start_job("stuck", "cron@db1", "./run.sh")
        clock.set_offset(10)
        self.deploy("typo", 88)
        self.operate("freeze", prefix="missed", duration="600s")
        with self.assertRaises(urllib.error.HTTPError) as refused:
            request = job_request("cron@db1", "./run.sh")
            self.post("lock", key="missed", wait_timeout="0.01s", **request)
        refused.exception.close()
        clock.set_offset(20)
        for number in range(110):
            self.run_job(f"fine/{number}", "cron@db1", "./run.sh")
        self.start_job("running", "cron@db1", "./run.sh")

        self.page.goto(f"{self.url}/#view=jobs")
        keys = self.rows("Jobs").locator("td:first-child")
        listed = []
        for shown in ["1 to 50", "51 to 100", "101 to 115"]:
            if listed:
                self.follow("Next page")
            self.expect_text(
                "summary",
                f"115 jobs, starting with 4 that may need attention. Showing {shown}.",
            )
            listed += keys.all_inner_texts()
        self.assertEqual(listed[:5], ["stuck", "failed", "missed", "typo", "running"])
        self.assertEqual(len(set(listed)), 115)

        first_page = self.read("jobs")
        current = [job["key"] for job in first_page["current"]]
        self.assertEqual(current, ["stuck", "running"])

        field = self.page.get_by_label("Filter jobs by key")
        field.press_sequentially("FINE/10")
        self.expect_text("summary", "11 jobs matching “FINE/10”.")
        expect(field).to_be_focused()
        field.press("9")
        expect(keys).to_have_text(["fine/109"])
        self.screenshot("jobs-filter")
        self.page.reload()
        expect(field).to_have_value("FINE/109")
        field.fill("nothing")
        self.expect_text("summary", "0 jobs matching")
        self.follow("Jobs")
        expect(field).to_have_value("")
        expect(keys).to_have_count(50)
