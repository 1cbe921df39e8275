"""Runs the shell examples of the guides for jobs, deployments, pools and freezes on an installation."""

import re
import time
import unittest

from manual.examples import blocks

from installation.hosts import Account, Job

JOBS = "docs/jobs.md"
DEPLOYMENTS = "docs/deployments.md"
POOLS = "docs/pools.md"
# In this time zone, it is about noon. So the date does not change during a test, and the evening lies ahead.
AT_NOON = f"export TZ=TEST{time.gmtime().tm_hour - 12:+}\n"
PROGRAMS = r"""for name in report test deploy; do
    printf '#!/bin/sh\necho running %s "$@"\n' $name >$name.sh; chmod +x $name.sh
done"""
COMMIT = "git -c user.name=Ann -c user.email=ann@example.com commit --allow-empty --message change"


class Guides:
    """`operator` types the examples, except for the jobs, which root runs as `runner`. They can be followed again."""

    def __init__(
        self, test: unittest.TestCase, operator: Account, runner: Account
    ) -> None:
        self.test = test
        self.operator = operator
        self.runner = runner
        self.unused = {
            page: blocks(page, "(?:sh|bash)") for page in (JOBS, DEPLOYMENTS, POOLS)
        }

    def follow(self) -> None:
        for account in self.operator, self.runner:
            account.type(PROGRAMS)
        self.runner.type(f"apt-get install -y git; git init; {COMMIT}")

        self.jobs()
        self.deployments()
        self.pools()
        self.freezes()
        self.hotfix()
        self.test.assertFalse(any(self.unused.values()), self.unused)

    def example(self, page: str, part: str) -> str:
        """Returns the first unused block of the page that contains this text."""
        found = [block for block in self.unused[page] if part in block]
        self.test.assertTrue(found, f"{page} has no further example with {part}")
        self.unused[page].remove(found[0])
        return AT_NOON + found[0]

    def operate(self, page: str, part: str) -> str:
        return self.operator.type(self.example(page, part))

    def start_frozen(self, script: str) -> Job:
        job = self.runner.start(script)
        job.expect("frozen by")
        return job

    def jobs(self) -> None:
        # The installation replaces the steps that set up one server.
        for setup in "ticketlock init", "ticketlock-cli", "ticketlock join":
            self.example(JOBS, setup)
        self.runner.type(self.example(JOBS, "/etc/cron.d/nightly"))
        self.runner.type("""ln -sf /bin/true /usr/local/bin/nightly
            env -i PATH=/usr/bin:/bin sh -c "$(cut -d ' ' -f 7- /etc/cron.d/nightly)" """)

        report = self.example(JOBS, "report.sh")
        self.test.assertIn("running report", self.runner.type(report))
        self.test.assertEqual(self.operator.type(report), "")
        self.test.assertIn("skipped", self.operate(JOBS, "history"))
        self.operate(JOBS, "forget jobs/report")

        self.runner.type("ticketlock lock deploy/web --sequence 4300 -- true")
        self.operate(JOBS, "forget deploy/web")

    def deployments(self) -> None:
        deploy = self.example(DEPLOYMENTS, "-- ./deploy.sh")
        self.test.assertNotIn("running deploy", self.runner.type(deploy))
        self.operate(DEPLOYMENTS, "forget")
        self.test.assertIn("running deploy", self.runner.type(deploy))

        self.runner.type(self.example(DEPLOYMENTS, "--detach"))
        self.test.assertIn(
            "running deploy", self.runner.type(self.example(DEPLOYMENTS, "renew"))
        )
        self.runner.type(self.example(DEPLOYMENTS, "unlock"))

        self.operate(DEPLOYMENTS, "freeze")
        main = self.start_frozen(f"{COMMIT}\n{deploy}")
        rollback = self.start_frozen(
            "ticketlock lock deploy/web --owner run-7 -- ./deploy.sh"
        )
        self.operator.type("OWNER=jobs/run-7\n" + self.example(DEPLOYMENTS, "promote"))
        rollback.expect_status(0)
        self.operate(DEPLOYMENTS, "thaw")
        self.test.assertIn("running deploy", main.expect_status(0))

    def pools(self) -> None:
        self.test.assertIn("running test a", self.operate(POOLS, "pool set"))
        self.operate(POOLS, "pool set")
        self.test.assertIn("disk is full", self.operate(POOLS, "take-out"))
        self.operate(POOLS, "put-back")

        reserved = self.operate(POOLS, "hold")
        two_members = self.runner.type(self.example(POOLS, "--permits 2"))
        self.test.assertRegex(two_members, r"running test \w,\w")
        (release,) = re.findall(r"ticketlock release [^`\n]*", reserved)
        self.operator.type(f"{release}\nticketlock pool remove staging")

    def freezes(self) -> None:
        job = self.runner.start("""ticketlock lock deploy/web --owner release -- sh -c '
            echo started; read -r line; ticketlock lock deploy/db --owner release -- true'""")
        job.expect("^started")
        self.test.assertIn("release 4.2", self.operate(POOLS, "freezes"))
        job.press_enter()
        job.expect("frozen by")
        self.operate(POOLS, "promote deploy/db")
        job.expect_status(0)

        self.operate(POOLS, "--until")
        job = self.start_frozen("ticketlock lock deploy/web -- ./deploy.sh")
        self.operate(POOLS, "thaw deploy/")
        job.expect_status(0)

    def hotfix(self) -> None:
        self.operate(POOLS, "freeze --key")
        hotfix = self.start_frozen(self.example(POOLS, "--owner hotfix"))
        self.operate(POOLS, "promote")
        self.test.assertIn("running deploy", hotfix.expect_status(0))
        self.operate(POOLS, "thaw --key")
