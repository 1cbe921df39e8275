"""Goal: scripts/checks.py continues after an interruption, and is only green if each check has passed with this commit."""

import json
import signal
from pathlib import Path

from processes import BOUND_SECONDS, Child
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

from tooling.repository import RepositoryTest

# Each check notes its start. The files CHECK.hangs, CHECK.edits and CHECK.fails decide what it does then.
MAKEFILE = """
.DEFAULT:
\t@echo $@$(ONLY)$(TICKETLOCK_ENDPOINT) >>started; echo SEED=7
\t@if [ -e $@.hangs ]; then echo $$$$ >pid.new; mv pid.new pid; exec sleep 600; fi
\t@if [ -e $@.edits ]; then echo >>Makefile; fi
\t@test ! -e $@.fails
"""
GATE = ["scripts/checks.py", "release"]


class ChecksTest(RepositoryTest):
    def setUp(self) -> None:
        super().setUp()
        self.write("Makefile", MAKEFILE)
        self.commit()
        self.checks = json.loads(self.output_of(*GATE, "--list"))

    def commit(self) -> None:
        self.output_of("git", "add", "Makefile")
        author = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
        self.output_of("git", *author, "commit", "--allow-empty", "-m", "change")

    def take_started(self) -> list[str]:
        started = (self.root / "started").read_text().split()
        self.write("started")
        return started

    def test_an_interrupted_run_continues_without_repeating_a_check(self) -> None:
        hangs = self.root / f"{self.checks[2]}.hangs"
        pid = self.root / "pid"
        for number in (signal.SIGINT, signal.SIGTERM):
            hangs.touch()
            with Child(*GATE, "--again", cwd=self.root, env=self.environment) as gate:
                wait_for("the third check", pid.exists)
                gate.process.send_signal(number)
                gate.expect(rf"{self.checks[2]} +NOT RUN")
                self.assertEqual(gate.process.wait(BOUND_SECONDS), 130)
            self.assertFalse(Path("/proc", pid.read_text().strip()).exists())
            self.assertEqual(self.take_started(), self.checks[:3])

            hangs.unlink()
            pid.unlink()
            self.assertRegex(self.output_of(*GATE), r"verify +passed .* SEED=7")
            self.assertEqual(self.take_started(), self.checks[2:])

    def test_a_failure_stops_nothing_and_stays_until_its_check_is_named(self) -> None:
        self.write("package.fails")
        self.assertRegex(self.output_of(*GATE, status=1), r"package +FAILED")
        self.assertEqual(self.take_started(), self.checks)

        (self.root / "package.fails").unlink()
        self.output_of(*GATE, status=1)
        self.output_of(*GATE, "package")
        self.output_of(*GATE)
        self.assertEqual(self.take_started(), ["package"])

    def test_a_result_of_another_commit_is_marked(self) -> None:
        self.write("package.fails")
        self.output_of(*GATE, status=1)
        self.take_started()

        (self.root / "package.fails").unlink()
        self.commit()
        table = self.output_of(*GATE, "--table", status=1)
        self.assertEqual(table.count("OTHER COMMIT"), len(self.checks))

        self.assertNotIn("OTHER COMMIT", self.output_of(*GATE))
        self.assertEqual(self.take_started()[0], "package")

    def test_an_edit_after_or_during_a_check_counts_as_another_commit(self) -> None:
        self.output_of(*GATE)
        self.write("image.edits")
        table = self.output_of(*GATE, "image", status=1)
        self.assertEqual(table.count("OTHER COMMIT"), len(self.checks))

        self.write("Makefile", MAKEFILE)
        table = self.output_of(*GATE, "--table", status=1)
        self.assertEqual(table.count("OTHER COMMIT"), 1)

    def test_variables_cannot_shorten_a_check(self) -> None:
        self.output_of(*GATE, ONLY="a", MAKEFLAGS="-- ONLY=b", TICKETLOCK_ENDPOINT="c")
        self.assertEqual(self.take_started(), self.checks)

    def test_an_unknown_check_is_an_error(self) -> None:
        self.assertIn("unknown check", self.output_of(*GATE, "pakage", status=2))

    def test_each_check_is_a_target_of_the_real_makefile(self) -> None:
        scheduled = self.output_of("scripts/checks.py", "scheduled", "--list")
        checks = self.checks + json.loads(scheduled)
        done = run("make", "--dry-run", *checks, cwd=ROOT)
        self.assertNotIn("Nothing to be done", done.stdout)
