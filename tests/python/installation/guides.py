"""Runs the shell examples of the guides for jobs, deployments, pools and freezes on an installation."""

import re
import time
import unittest

from manual.examples import scripts

from installation.hosts import Account, Job

JOBS = "docs/guides/scheduled-jobs.md"
CHECK_JOBS = "docs/guides/check-jobs.md"
DEPLOYMENTS = "docs/guides/other-ci.md"
PIPELINES = "docs/reference/pipelines.md"
POOLS = "docs/guides/pool.md"
FREEZES = "docs/guides/freeze.md"
HOTFIX = "docs/guides/hotfix.md"
PAGES = [JOBS, CHECK_JOBS, DEPLOYMENTS, PIPELINES, POOLS, FREEZES, HOTFIX]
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
        self.unused = {page: scripts(page) for page in PAGES}

    def follow(self) -> None:
        for account in self.operator, self.runner:
            account.type(PROGRAMS)
        self.runner.type(f"apt-get install -y git; git init; {COMMIT}; {COMMIT}")

        self.jobs()
        deploy = self.example(DEPLOYMENTS, "-- ./deploy.sh")
        self.deployments(deploy)
        self.pools()
        self.freezes()
        self.hotfix(deploy)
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
        self.runner.type(self.example(JOBS, "/etc/cron.d/nightly"))
        self.runner.type("""ln -sf /bin/true /usr/local/bin/nightly
            env -i PATH=/usr/bin:/bin sh -c "$(cut -d ' ' -f 7- /etc/cron.d/nightly)" """)

        report = self.example(JOBS, "report.sh")
        self.test.assertIn("running report", self.runner.type(report))
        self.test.assertEqual(self.operator.type(report), "")
        self.test.assertIn("skipped", self.operate(JOBS, "history"))
        self.test.assertIn("latest success", self.operate(CHECK_JOBS, "show"))
        self.operate(CHECK_JOBS, "history")
        self.test.assertIn("running report", self.operate(CHECK_JOBS, "report.sh"))
        forget = self.example(CHECK_JOBS, "forget jobs/report")
        self.operator.type(forget)
        # Today's job has to run when the guides are followed again.
        self.operator.type(forget.replace("2030-12-24", "$(date +%F)"))

        self.runner.type("ticketlock lock deploy/web --sequence 4300 -- true")
        self.operate(CHECK_JOBS, "forget deploy/web")

    def deployments(self, deploy: str) -> None:
        self.test.assertNotIn("running deploy", self.runner.type(deploy))
        self.operate(PIPELINES, "forget")
        self.test.assertIn("running deploy", self.runner.type(deploy))
        self.test.assertNotIn("deploying", self.operate(DEPLOYMENTS, "--sequence 1"))

        self.runner.type(self.example(DEPLOYMENTS, "--detach"))
        self.test.assertIn(
            "running deploy", self.runner.type(self.example(DEPLOYMENTS, "renew"))
        )
        self.runner.type(self.example(DEPLOYMENTS, "unlock"))

    def pools(self) -> None:
        self.test.assertIn("running test a", self.operate(POOLS, "pool set"))
        self.test.assertIn("member=a", self.operate(POOLS, "history"))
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
        self.test.assertIn("release 4.2", self.operate(FREEZES, "freezes"))
        self.test.assertIn("frozen by", self.operate(FREEZES, "why"))
        job.press_enter()
        job.expect("frozen by")
        self.operate(FREEZES, "promote deploy/db")
        job.expect_status(0)

        thaw = self.example(FREEZES, "thaw deploy/")
        self.operator.type(thaw)
        self.operate(FREEZES, "--until")
        job = self.start_frozen("ticketlock lock deploy/web -- ./deploy.sh")
        self.operator.type(thaw)
        job.expect_status(0)

    def hotfix(self, deploy: str) -> None:
        self.operate(HOTFIX, "freeze --key")
        main = self.start_frozen(f"{COMMIT}\n{deploy}")
        start = self.example(HOTFIX, "--owner hotfix")
        show = self.example(HOTFIX, "show")
        promote = self.example(HOTFIX, "promote")
        # The owner works as the job has chosen it, and with the identity that `show` adds.
        for owner in "hotfix", "jobs/hotfix":
            hotfix = self.start_frozen(start)
            self.test.assertIn(owner, self.operator.type(show))
            self.operator.type(promote.replace("hotfix", owner))
            self.test.assertIn("running deploy", hotfix.expect_status(0))

        self.test.assertRegex(self.operate(HOTFIX, "show"), "latest success: .*hotfix")
        self.operate(HOTFIX, "thaw --key")
        self.test.assertIn("running deploy", main.expect_status(0))
