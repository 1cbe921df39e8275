"""Goal: scripts/checks.py continues after an interruption, and is only green if each check has passed with this commit."""

import json
import os
import shutil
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
NIGHTLY = ["scripts/checks.py", "nightly"]


class MakefileTest(RepositoryTest):
    def setUp(self) -> None:
        super().setUp()
        self.write("Makefile", MAKEFILE)
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        self.write("bin/cargo", '#!/bin/sh\necho "cargo:$1:$2" >>started')
        (self.root / "bin/cargo").chmod(0o755)
        self.environment["PATH"] = f"{self.root}/bin:{os.environ['PATH']}"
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


class ChecksTest(MakefileTest):
    def setUp(self) -> None:
        super().setUp()
        self.pass_earlier_tiers()

    def pass_earlier_tiers(self) -> None:
        self.output_of(".ci/run")
        self.output_of(*NIGHTLY)
        self.take_started()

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
        self.pass_earlier_tiers()
        table = self.output_of(*GATE, "--table", status=1)
        self.assertEqual(table.count("OTHER COMMIT"), len(self.checks))

        self.assertNotIn("OTHER COMMIT", self.output_of(*GATE))
        self.assertEqual(self.take_started()[0], "package")

    def test_an_edit_after_or_during_a_check_counts_as_another_commit(self) -> None:
        self.output_of(*GATE)
        self.write("verify.edits")
        table = self.output_of(*GATE, "verify", status=1)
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
        checks = {*self.checks, *json.loads(scheduled)}
        done = run("make", "--dry-run", *checks, cwd=ROOT)
        self.assertNotIn("Nothing to be done", done.stdout)


class StagesTest(MakefileTest):
    def setUp(self) -> None:
        super().setUp()
        self.write(".gitignore", "/target\n/started\n")
        self.write("src/lib.rs", "code")
        self.output_of("git", "add", ".")
        self.commit()
        self.stages = json.loads(self.output_of("scripts/checks.py", "ci", "--list"))
        self.nightly = json.loads(self.output_of(*NIGHTLY, "--list"))

    def selected(self, *options: str) -> list[str]:
        command = ["scripts/checks.py", "changed", "--list", *options]
        return json.loads(run(*command, cwd=self.root, env=self.environment).stdout)

    def test_a_failure_is_shown_and_ci_starts_afresh(self) -> None:
        self.write("check-lint.fails")
        self.assertRegex(
            self.output_of(".ci/run", status=1),
            r"lint\] Error 1\n(make.*\n)?== lint: FAILED",
        )
        started = self.take_started()
        self.assertEqual(len(started), len(self.stages))
        self.assertIn("cargo:test:--workspace", started)

        (self.root / "check-lint.fails").unlink()
        self.output_of(".ci/run", status=1)
        self.output_of(".ci/run", CI="true")
        self.assertCountEqual(self.take_started(), started)

    def test_the_nightly_tier_resumes_after_an_interruption(self) -> None:
        self.write("test-chart.hangs")
        with Child(*NIGHTLY, cwd=self.root, env=self.environment) as stages:
            wait_for("the hanging stage", (self.root / "pid").exists)
            self.assertEqual(stages.stop(), 130)

        self.take_started()
        (self.root / "test-chart.hangs").unlink()
        self.output_of(*NIGHTLY)
        self.assertEqual(self.take_started(), ["test-chart", "test-pipelines"])

    def test_a_release_requires_all_three_tiers_on_one_commit(self) -> None:
        self.assertIn("the ci tier has no green", self.output_of(*GATE, status=1))
        self.output_of(".ci/run")
        self.assertIn("the nightly tier has no green", self.output_of(*GATE, status=1))

        self.write("test-long.fails")
        self.output_of(*NIGHTLY, status=1)
        self.assertIn("checks.py nightly long`", self.output_of(*GATE, status=1))
        self.assertNotIn("package", self.take_started())

        (self.root / "test-long.fails").unlink()
        self.output_of(*NIGHTLY, "long")
        self.output_of(*GATE)

        self.commit()
        self.output_of(".ci/run")
        self.output_of(*GATE, *self.checks)
        table = self.output_of(*GATE, "--table", status=1)
        self.assertIn("the nightly tier has no green", table)

    def test_a_change_selects_its_checks_and_names_the_others(self) -> None:
        self.write("clients/python/a new file.py")
        for _ in range(2):
            output = self.output_of("scripts/checks.py", "changed")
            self.assertRegex(output, "Stages left to .* workspace, .* long, ")
            started = self.take_started()
            self.assertIn("test-python", started)
            self.assertNotIn("test-long", started)

        self.output_of("git", "add", ".")
        self.commit()
        self.assertEqual(self.selected(), [])
        self.assertIn("python", self.selected("--since=HEAD~"))
        self.output_of("scripts/checks.py", "changed", "--since=missing", status=1)

    def test_rust_changes_select_only_the_stages_that_they_can_affect(self) -> None:
        self.write("src/cli/read/why.rs")
        self.write("tests/cli/history.rs")
        self.write("crates/recipes/src/lib.rs")
        self.assertEqual(self.selected(), self.stages)

        self.write("src/store/mod.rs")
        self.assertEqual(self.selected(), [*self.stages, "slow", "long"])

        self.write("src/config/mod.rs")
        self.assertEqual(self.selected(), self.stages + self.nightly)

    def test_each_mapped_path_exists(self) -> None:
        patterns = "from suites import *; print(*AFFECTED)"
        output = self.output_of("python3", "-c", patterns, PYTHONPATH="scripts")
        self.assertEqual([it for it in output.split() if not any(ROOT.glob(it))], [])

    def test_an_unknown_path_selects_everything_also_after_a_move(self) -> None:
        self.output_of("git", "mv", "src/lib.rs", "CHANGELOG.md")
        self.assertEqual(self.selected(), self.stages + self.nightly)

    def test_the_real_makefile_has_each_stage_and_each_selected_suite(self) -> None:
        shutil.copy(ROOT / "Makefile", self.root)
        names = "from suites import *; print(*set(STAGES).union(*AFFECTED.values()))"
        for name in self.output_of(
            "python3", "-c", names, PYTHONPATH="scripts"
        ).split():
            self.output_of(".ci/run", name, MAKEFLAGS="n")
