"""Tests what the web page shows in typical situations, and saves a screenshot of each in target/screenshots."""

from agents import TARGET
from page_site import PageTest
from playwright.sync_api import expect


class ViewsTest(PageTest):
    def screenshot(self, name: str) -> None:
        self.assertTrue(self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "the page is too wide")
        self.page.screenshot(path=TARGET / "screenshots" / f"{name}.png", full_page=True)

    def test_calm(self) -> None:
        self.page.goto(self.url)
        expect(self.page.locator("#view")).to_contain_text("Nobody holds or waits")
        self.lock("backup/db", "cron@db1")
        expect(self.rows("All locks")).to_contain_text("cron@db1 (cat)")
        self.screenshot("calm")

    def test_busy(self) -> None:
        for number in range(3):
            self.lock("gpu", f"train-{number}@gpu1", "--permits", "1", "--capacity", "2", waits=number == 2)
            self.lock("schema", f"api@web{number}", "--shared")
        self.lock("schema", "migrate@ci", waits=True)
        self.post("lock", key="invoice/7", owner="billing@app2", ttl="1s")
        for number in range(60):
            self.post("lock", key=f"tenant/{number:02}", owner=f"worker@app{number % 7}", ttl="120s")
        self.page.goto(self.url)
        expect(self.rows("Lost in the last 15 minutes")).to_contain_text("the lease was not renewed")
        expect(self.rows("Longest waits")).to_contain_text(["2 of 2 permits", "shared"])
        self.screenshot("busy")
        for first in ["gpu", "tenant/47"]:
            self.page.get_by_role("table", name="All locks").get_by_role("button", name="Key").click()
            expect(self.rows("All locks").first).to_contain_text(first)
        self.page.get_by_role("link", name="Next page").click()
        expect(self.rows("All locks")).to_have_count(12)
        self.page.get_by_role("searchbox").fill("tenant/1")
        expect(self.rows("All locks")).to_have_count(10)

    def test_stuck_deployment(self) -> None:
        script = self.folder / "deploy.sh"
        script.write_text('#!/bin/sh\n[ "$1" = v41 ] && exec cat\nsleep 0.${1#v}\n[ "$1" != v39 ]\n')
        script.chmod(0o755)
        for version in range(37, 41):
            self.lock("deploy/web", "ci@runner-1", command=("./deploy.sh", f"v{version}")).process.wait()
        holder = self.lock("deploy/web", "ann@laptop", command=("./deploy.sh", "v41"))
        self.lock("deploy/web", "ci@runner-2", command=("./deploy.sh", "v42"), waits=True)
        self.lock("backup/db", "cron@db1")
        for name, options in [("dark", {"color_scheme": "dark"}), ("phone", {"width": 390}), ("stuck", {})]:
            self.page = self.new_page(**options)
            self.page.goto(self.url)
            expect(self.rows("Held much longer than usual")).to_contain_text("ann@laptop (./deploy.sh v41)")
            self.screenshot(name)
            self.rows("Held much longer than usual").get_by_role("link").click()
            expect(self.page.locator("#verdict")).to_contain_text("much longer than the usual")
            expect(self.rows("Holders")).to_contain_text(f"process {holder.process.pid}")
            expect(self.rows("Recent holds")).to_contain_text(["still held", "succeeded", "failed", "succeeded", "succeeded"])
            self.screenshot(f"{name}-key")
        self.open_action("Take away", "the deployment hangs")
        self.screenshot("stuck-dialog")

    def test_manual_freeze(self) -> None:
        self.post("hold", "ops-token", key="deploy/web", duration="259200s", reason="no deployments during the move", by="ann")
        self.lock("deploy/web", "ci@runner-2", waits=True)
        self.page.goto(self.url)
        expect(self.rows("Taken by hand")).to_contain_text("no deployments during the move")
        self.screenshot("freeze")
        self.rows("Taken by hand").get_by_role("link").click()
        expect(self.page.locator("#verdict")).to_contain_text("Held by ops/ann (by hand) until")
        self.screenshot("freeze-key")

    def test_lost_server(self) -> None:
        self.post("lock", key="backup/db", owner="cron@db1", ttl="60s")
        self.page.goto(self.url)
        expect(self.rows("All locks")).to_have_count(1)
        self.server.process.kill()
        expect(self.page.get_by_role("alert").first).to_contain_text("The server does not answer. This is the state of")
        expect(self.rows("All locks")).to_have_count(1)
        self.screenshot("lost-server")
        self.start(listen=self.server.grpc)
        expect(self.page.locator("#view")).to_contain_text("Nobody holds or waits")
        expect(self.page.locator("#problem")).to_be_empty()
