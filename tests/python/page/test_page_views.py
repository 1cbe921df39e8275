"""Tests what the web page shows in typical situations. Checks each view with axe-core, and saves a screenshot in target/screenshots."""

import re
import time

from playwright.sync_api import expect

from page.site import PageTest

VARIANTS: dict[str, dict[str, object]] = {
    "-dark": {"color_scheme": "dark"},
    "-phone": {"width": 390},
    "-phone-dark": {"width": 390, "color_scheme": "dark"},
    "": {},
}


class ViewsTest(PageTest):
    def script(self, name: str, text: str) -> None:
        (self.folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.folder / name).chmod(0o755)

    def run_stuck_deployment(self) -> int:
        """Returns the process id of the holder, which waits for a migration."""
        self.script(
            "deploy.sh", '[ "$1" = v41 ] && exec cat\nsleep 0.${1#v}\n[ "$1" != v39 ]'
        )
        self.script("migrate.sh", "exec cat")
        for version in range(37, 41):
            self.lock(
                "deploy/web", "ci@runner-1", command=("./deploy.sh", f"v{version}")
            ).process.wait()
        holder = self.lock("deploy/web", "ann@laptop", command=("./deploy.sh", "v41"))
        self.lock(
            "deploy/web", "ci@runner-2", command=("./deploy.sh", "v42"), waits=True
        )
        self.lock("db/schema", "bob@desk", command=("./migrate.sh",))
        self.request_lock("db/schema", "ann@laptop", enclosing={"keys": ["deploy/web"]})
        return int(holder.process.pid)

    def test_empty(self) -> None:
        self.page.goto(self.url)
        expect(self.page.locator("#view pre")).to_contain_text(
            f"ticketlock lock demo --endpoint {self.url}"
        )
        expect(self.page.locator("header")).to_contain_text("production")
        expect(self.page.locator("#facts span")).to_contain_text(
            ["Ticketlock 0.", "memory store", "active"]
        )
        expect(self.page.locator(".tiles svg")).to_have_count(0)
        self.screenshot("empty")
        for name, text in [("Metrics", "ticketlock_holders"), ("API", "openapi")]:
            self.assertIn(
                text,
                self.page.request.get(
                    self.page.get_by_role("link", name=name).get_attribute("href") or ""
                ).text(),
            )
        self.lock("backup/db", "cron@db1")
        expect(self.page.locator("#view")).to_contain_text("Nothing needs attention")
        expect(
            self.page.get_by_role(
                "img", name="Acquisitions in the last 15 minutes, highest: 2 per minute"
            )
        ).to_be_visible()

    def test_200_keys(self) -> None:
        self.post(
            "lock",
            key="tenant/99",
            owner="oldest@app9",
            ttl="300s",
            metadata={"host": "app9"},
        )
        for number in range(197):
            folder, host = (
                ["invoice/2026", "cache", "mail", "tenant", "tenant"][number % 5],
                f"app{number % 7}",
            )
            self.post(
                "lock",
                key=f"{folder}/{number:03}",
                owner=f"worker@{host}",
                ttl="300s",
                metadata={"host": host},
            )
        for number in range(3):
            self.lock(
                "gpu",
                f"train-{number}@gpu1",
                "--permits",
                "1",
                "--capacity",
                "2",
                waits=number == 2,
            )
            self.lock("db/schema", f"api@web{number}", "--shared")
        self.lock("db/schema", "migrate@ci", waits=True)
        self.post("lock", key="invoice/7", owner="billing@app2", ttl="1s")
        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text(
            "the lease was not renewed"
        )
        self.assertTrue(
            self.page.evaluate("document.documentElement.scrollHeight <= innerHeight"),
            "the first screen is too long",
        )
        self.screenshot("busy")
        self.follow("Locks")
        expect(self.page.locator("#summary")).to_contain_text(
            "200 keys, 203 holders, 2 waiting."
        )
        rows = [
            "cache/ 40 keys",
            "db/ 1 key",
            "2 of 2 permits",
            "invoice/",
            "mail/",
            "tenant/ 79 keys",
        ]
        expect(self.rows("Locks")).to_contain_text(rows)
        self.screenshot("folders")
        self.follow("tenant/", "Next page")
        expect(self.rows("Locks")).to_have_count(29)
        expect(self.rows("Locks").last).to_contain_text("oldest@app9")
        for column, first in [
            ("Held for", "oldest@app9"),
            ("Held for", "tenant/194"),
            ("Holder", "oldest@app9"),
        ]:
            self.page.get_by_role("button", name=column, exact=True).click()
            expect(self.rows("Locks").first).to_contain_text(first)
        self.screenshot("sorted")
        self.follow("app1")
        expect(self.page.locator("#summary")).to_contain_text("28 keys used by app1")
        for search, expected in [
            ("migrate@", "1 key matching"),
            ("app9", "1 key matching"),
            ("mail/", "39 keys matching"),
        ]:
            self.page.get_by_role("searchbox").fill(search)
            self.page.keyboard.press("Enter")
            expect(self.page.locator("#summary")).to_contain_text(
                f"{expected} “{search}”"
            )
        self.follow("Browse prefix mail/", "all keys")
        expect(self.rows("Locks")).to_have_count(6)

    def test_a_server_without_an_access_file(self) -> None:
        self.start(store=f"file:{self.folder}/data")
        self.run_stuck_deployment()
        self.script("report.sh", "exit 3")
        self.lock("jobs/report", "cron@db1", command=("./report.sh",)).process.wait()
        self.page = self.new_page(height=480)
        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text(
            ["Unusual hold", "Failed job"]
        )
        self.screenshot("overview-without-tokens")
        self.follow("deploy/web")
        expect(self.page.locator(".chain")).to_contain_text("./migrate.sh")
        self.screenshot("key-without-tokens")

    def test_stuck_deployment(self) -> None:
        pid = self.run_stuck_deployment()
        for variant, options in VARIANTS.items():
            self.page = self.new_page(**options)
            self.page.goto(self.url)
            expect(self.rows("Needs attention").first).to_contain_text(
                "Unusual holddeploy/webteam/ann@laptop (./deploy.sh"
            )
            self.screenshot(f"stuck{variant}")
            self.follow("deploy/web")
            expect(self.page.locator("#verdict")).to_contain_text(
                "much longer than the usual"
            )
            expect(self.page.locator(".chain .box")).to_contain_text(
                ["deploy/web", "ann@laptop", "db/schema", "bob@desk"]
            )
            expect(self.page.locator(".chain button")).to_have_text(
                ["Revoke", "Force unlock"]
            )
            expect(self.rows("Holders")).to_contain_text(f"PID {pid}")
            expect(self.rows("Timeline")).to_contain_text(
                ["succeeded", "failed", "succeeded", "succeeded"]
            )
            self.screenshot(f"chain{variant}")
        self.sign_in("ops")
        self.open_action("Force unlock: team/bob@desk", "the migration hangs")
        self.screenshot("dialog")
        self.page.locator("#confirm").click()
        expect(self.page.locator(".chain")).to_have_count(0)

    def test_deadlock(self) -> None:
        self.lock("accounts", "ann@web1")
        self.lock("orders", "bob@web2")
        self.request_lock("accounts", "bob@web2", enclosing={"keys": ["orders"]})
        self.request_lock("orders", "ann@web1", enclosing={"keys": ["accounts"]})
        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text(
            re.compile(r"Deadlock.*for each other for \d+[sm]")
        )
        self.follow("accounts")
        boxes = self.page.get_by_role("region", name="Deadlock").locator(".box")
        expect(boxes).to_contain_text(["accounts", "ann", "orders", "bob", "deadlock"])
        self.screenshot("deadlock")
        self.sign_in("ops")
        self.act("Cancel: team/bob@web2", "ends the deadlock", "bob@web2 was removed")
        expect(self.page.get_by_role("region", name="Wait chain")).to_be_visible()

    def test_failed_night(self) -> None:
        self.script("job.sh", 'exit "$1"')
        for key, statuses in [
            ("jobs/report", "0003"),
            ("jobs/backup", "0010"),
            ("jobs/cleanup", "000"),
        ]:
            for day, status in enumerate(statuses, 21):
                self.lock(
                    key,
                    f"cron@db{day % 2}",
                    f"--once=2026-12-{day}",
                    command=("./job.sh", status),
                ).process.wait()
        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text("Failed jobjobs/report")
        self.follow("Jobs")
        expect(self.rows("Jobs")).to_contain_text(
            ["jobs/reportfailed: exit status 3ID 2026-12-24", "✓✕✓✓", "jobs/cleanup"]
        )
        self.screenshot("failed-night")

    def test_times_on_a_phone(self) -> None:
        """A job keeps the time of its last run, and a tap shows that exactly. The pause says what it pauses."""
        self.lock("report", "cron", command=("true",)).process.wait()
        self.page = self.new_page(width=390, timezone_id="Asia/Tokyo")
        self.page.clock.set_fixed_time(time.time() + 5 * 3600)
        self.page.goto(f"{self.url}/#view=jobs")

        last_run = self.rows("Jobs").locator("time")
        expect(last_run).to_have_text("5 h ago")
        last_run.click()
        expect(last_run).to_contain_text(re.compile(r"\d:\d\d:\d\d GMT\+9"))

        self.page.get_by_role("button", name="Pause page").click()
        expect(self.page.locator("#notices")).to_contain_text(
            "Locks and jobs are not affected."
        )

    def test_pools(self) -> None:
        self.post(
            "set-pool", "ops-token", key="staging", members=["berlin", "lisbon", "oslo"]
        )
        self.post("set-pool", "ops-token", key="gpu", capacity=1)
        self.post(
            "set-member",
            "ops-token",
            key="staging",
            member="lisbon",
            is_out=True,
            reason="the disk is full",
        )
        for key, owner in [
            ("staging", "ci@runner-1"),
            ("gpu", "train@ml1"),
            ("gpu", "train@ml2"),
        ]:
            self.lock(key, owner, "--permits=1", waits=owner == "train@ml2")
        self.page.goto(self.url)
        self.follow("Pools")
        expect(self.rows("Members of staging")).to_contain_text(
            [
                "berlinin useteam/ci@runner-1",
                "out of serviceby ops: the disk is full",
                "oslofree",
            ]
        )
        expect(self.page.locator("#view")).to_contain_text(
            "0 of 1 free. A new request would wait for a holder to release the lock. Waiting: team/train@ml2."
        )
        self.screenshot("pools")

    def test_freeze_and_manual_hold(self) -> None:
        self.post(
            "freeze",
            "ops-token",
            prefix="deploy/",
            duration="259200s",
            reason="no deployments during the sale",
        )
        self.post(
            "hold",
            "ops-token",
            key="db/schema",
            duration="259200s",
            reason="the database moves",
            by="ann",
        )
        self.lock("deploy/web", "ci@runner-2", waits=True)
        self.page.goto(self.url)
        expect(self.rows("Needs attention")).to_contain_text("the database moves")
        expect(self.page.get_by_role("region", name="Freezes")).to_contain_text(
            "no deployments during the sale"
        )
        self.screenshot("freeze")
        self.follow("db/schema")
        expect(self.page.locator("#verdict")).to_contain_text(
            "Held by ops/ann (by hand) until"
        )
        self.follow("Freezes")
        expect(self.rows("Freezes")).to_contain_text("during the saleops")
        self.screenshot("freezes")
        self.follow("all keys that start with deploy/")
        expect(self.rows("Locks")).to_contain_text("web frozen")
        self.screenshot("freeze-folder")
        self.follow("web")
        expect(self.page.locator("#verdict")).to_contain_text(
            "Not held, but frozen. 1 waiting"
        )
        self.screenshot("freeze-key")

    def test_lost_server(self) -> None:
        self.post("lock", key="backup/db", owner="cron@db1", ttl="600s")
        self.page.goto(f"{self.url}/#view=locks")
        expect(self.rows("Locks")).to_have_count(1)
        self.server.process.kill()
        expect(self.page.get_by_role("alert").first).to_contain_text(
            "The server is not responding. Showing data from"
        )
        expect(self.rows("Locks")).to_have_count(1)
        self.screenshot("lost-server")
        self.start(listen=self.server.grpc)
        expect(self.page.locator("#view")).to_contain_text("No matching keys")
        expect(self.page.locator("#problem")).to_be_empty()
