"""Tests that the page, `health`, the log and the metrics give the same warnings, and that the page shows overdue jobs."""

import json
from pathlib import Path

from playwright.sync_api import expect
from processes import Child, Server, binary
from support.certificates import create_certificate
from support.commands import run
from support.pauses import wait_for
from support.postgres import empty_postgres, psql

from page.site import PageTest


class WarningsTest(PageTest):
    def health(self, *options: str) -> str:
        return run(
            binary("TICKETLOCK_BIN"), "health", *options, env=self.environment
        ).stdout

    def metrics(self) -> str:
        return self.page.request.get(f"http://{self.server.http}/metrics").text()

    def run_job(self, key: str) -> None:
        run(binary("TICKETLOCK_BIN"), "lock", key, "--", "true", env=self.environment)

    def expect_warning(self, kind: str, text: str) -> None:
        self.server.expect(f"WARN.*{text}.*{kind}")
        self.assertIn(f'ticketlock_warning{{kind="{kind}"}} 1', self.metrics())
        self.assertIn(f"\nWARNING {self.url} {text}", self.health())
        (endpoint,) = json.loads(self.health("-o", "json"))["endpoints"]
        self.assertIn(kind, [warning["kind"] for warning in endpoint["warnings"]])
        self.page.goto(self.url)
        expect(self.page.locator("#notices")).to_contain_text(text)

    def expect_end(self, kind: str) -> None:
        self.server.expect(f"warning ended.*{kind}")
        self.assertIn(f'ticketlock_warning{{kind="{kind}"}} 0', self.metrics())
        self.assertNotIn(kind, self.health("-o", "json"))

    def test_slow_and_hanging_commits(self) -> None:
        library = self.folder / "failing_disk.so"
        run(
            "cc",
            "-shared",
            "-fPIC",
            "-o",
            library,
            Path(__file__).with_name("failing_disk.c"),
        )
        prefix = ("env", "-C", self.folder, f"LD_PRELOAD={library}")
        self.server = self.stack.enter_context(
            Server(store="file:store", prefix=prefix)
        )
        self.url = f"http://{self.server.grpc}"
        self.environment["TICKETLOCK_ENDPOINT"] = self.url

        (self.folder / "slow").touch()
        self.run_job("first")
        self.run_job("second")
        self.expect_warning("slow_commits", "Commits are slow")

        (self.folder / "hanging").touch()
        with Child(
            binary("TICKETLOCK_BIN"),
            "lock",
            "third",
            "--",
            "true",
            env=self.environment,
        ):
            self.expect_warning("hanging_commit", "A commit has been hanging")
            (self.folder / "hanging").unlink()
            self.expect_end("hanging_commit")

    def test_a_certificate_expires_until_it_is_renewed(self) -> None:
        files = [self.folder / "cert.pem", self.folder / "key.pem"]
        create_certificate(*files, days=13)
        self.start(
            f"--tls-cert={self.folder}/cert.pem", f"--tls-key={self.folder}/key.pem"
        )
        self.url = f"https://{self.server.grpc}"
        self.environment["TICKETLOCK_ENDPOINT"] = self.url
        self.environment["TICKETLOCK_CA"] = f"{self.folder}/cert.pem"
        self.page = self.new_page(ignore_https_errors=True)
        self.expect_warning(
            "certificate_expiring", "A certificate in tls-cert expires at"
        )
        expect(self.page.locator("#view")).to_contain_text("No key needs attention")
        self.screenshot("warning")

        create_certificate(*files, days=15)
        self.expect_end("certificate_expiring")

    def test_a_standby_could_not_take_over_although_it_can_read(self) -> None:
        """Its open connection outlasts the permission to log in. Only those who may inspect all keys get the reason."""
        database = self.stack.enter_context(empty_postgres())
        self.write_access(permissions={"team": ["acquire", "inspect"]})
        access = f"--access={self.folder}/access.toml"
        self.start(access, store=database)
        self.run_job("first")
        active = self.server
        summary = self.page.request.get(f"{self.url}/v1/server").json()
        self.assertNotIn("since_take_over", summary)

        psql(database, "create user standby; grant select on journal to standby")
        self.start(access, store=database.replace("postgres@", "standby@"))
        self.expect_warning("cannot_take_over", "This standby cannot take over")
        self.assertIn("INSERT and UPDATE", self.health())
        expect(self.page.locator("#notices")).to_contain_text(
            "See the server log for the cause"
        )

        psql(database, "alter user standby nologin; grant all on journal to standby")
        wait_for("the new reason", lambda: "not permitted to log in" in self.health())

        psql(database, "alter user standby login")
        active.stop()
        self.expect_end("cannot_take_over")
        expect(self.page.locator("#notices")).to_contain_text(
            "became active in a failover"
        )

    def test_overdue_jobs_come_first_and_stopped_ones_are_listed(self) -> None:
        self.start(
            "--monitored-jobs=jobs/daily",
            "--overdue-after=jobs/never=1s,jobs/old=2s",
            "--permanent-prefixes=leader/",
        )
        self.page.goto(self.url)
        findings = self.rows("Needs attention")
        expect(findings.first).to_contain_text("Overdue jobjobs/never")

        self.run_job("jobs/old")
        for key in ("leader/scheduler", "other/report"):
            job = self.lock(key, "ann", command=("sh", "-c", "echo started; exec cat"))
            job.expect("^started")
            job.stop()
        self.lock("jobs/daily", "bob")
        expect(findings).to_contain_text(
            ["jobs/never", "Overdue jobjobs/old", "Stopped jobother/report"]
        )
        expect(findings).to_have_count(3)
        self.screenshot("overdue")

        self.follow("Jobs")
        jobs = self.page.locator("#view tbody tr")
        expect(jobs.nth(0)).to_contain_text("jobs/neveroverdue")
        expect(jobs.nth(1)).to_contain_text("jobs/oldoverdue")
        self.screenshot("overdue-jobs")
        self.follow("jobs/never")
        expect(self.page.locator("#view")).to_contain_text("This job is overdue")

        self.page.goto(f"{self.url}/#prefix=other/")
        expect(findings).to_have_count(1)
