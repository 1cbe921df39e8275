"""Goal: a defect only counts as detected if a named test passes without it, and fails with it.

The code under test is one shell script in a small repository. A stand-in for cargo runs it as the tests.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / "scripts"
CARGO = """#!/bin/sh
case "$*" in
  *--no-run*) exec sh -n code.sh ;;
  *) exec sh code.sh ;;
esac
"""
PASSES = "echo 'test order ... ok'"
FAILS = "echo 'test order ... FAILED'; exit 101"
HANGS = "echo 'test order has been running for over 60 seconds'; sleep 600"


def defect(replacement, *hanging_test, name="reversed", file="code.sh", text=PASSES):
    return (
        name,
        "first in, first out",
        file,
        text,
        replacement,
        ["--lib"],
        *hanging_test,
    )


class DefectsTest(unittest.TestCase):
    def setUp(self):
        folder = Path(tempfile.mkdtemp(prefix="with space "))
        self.addCleanup(shutil.rmtree, folder)
        self.cargo = folder / "cargo"
        self.cargo.write_text(CARGO)
        self.cargo.chmod(0o755)
        self.variables = {
            "PATH": f"{folder}:{os.environ['PATH']}",
            "PYTHONPATH": str(SCRIPTS),
        }
        self.root = folder / "clone"
        self.root.mkdir()
        self.git("init")
        self.commit("/target", file=".gitignore")
        self.commit(PASSES)

    def git(self, *arguments):
        author = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
        subprocess.run(
            ["git", *author, *arguments],
            cwd=self.root,
            env=self.variables,
            check=True,
            capture_output=True,
        )

    def commit(self, text, file="code.sh"):
        (self.root / file).write_text(text)
        self.git("add", file)
        self.git("commit", "--message", "change")

    def check(self, table, status, expected, *arguments, hang_seconds=60):
        program = (
            "import pathlib, sys, defect_detection\n"
            f"defect_detection.HANG_SECONDS = {hang_seconds}\n"
            f"sys.exit(defect_detection.main(pathlib.Path.cwd(), {table!r}))"
        )
        result = subprocess.run(
            [sys.executable, "-B", "-c", program, *arguments],
            cwd=self.root,
            env=self.variables,
            capture_output=True,
            text=True,
            timeout=120,
        )
        output = result.stdout + result.stderr
        self.assertIn(expected, output)
        self.assertNotIn("Traceback", output)
        self.assertEqual(result.returncode, status, output)

    def test_the_first_failure_is_named_and_ends_the_tests(self):
        table = [defect("echo 'test order ... FAILED'; sleep 600")]
        self.check(table, 0, "[order]", hang_seconds=600)

    def test_a_defect_does_not_count_for_the_next_one(self):
        table = [defect(FAILS), defect(f"true; {PASSES}", name="harmless")]
        self.check(table, 1, "Missed: harmless.")

    def test_a_cargo_that_fails_without_a_test_detects_nothing(self):
        self.check([defect("exit 101")], 1, "status 101, but no test fails")
        self.check([defect("(")], 1, "[the build with cargo fails]")
        self.cargo.write_text("#!/bin/sh\nexit 101")
        self.check([defect(FAILS)], 1, "without the defect, the build with cargo fails")

    def test_a_test_that_always_fails_detects_nothing(self):
        self.commit(f"echo 'test broken ... FAILED'; {PASSES}; exit 101")
        self.check([defect(PASSES)], 1, "also failing without the defect: broken")
        self.check([defect(FAILS)], 0, "[order]")
        self.commit(FAILS)
        self.check([defect("1", text="101")], 1, "all its tests fail")

    def test_only_a_declared_hang_counts(self):
        undeclared = "an undeclared hang, in the tests: order"
        self.check([defect(HANGS)], 1, undeclared, hang_seconds=2)
        self.check([defect(HANGS, "another")], 1, undeclared, hang_seconds=2)
        self.check([defect(HANGS, "order")], 0, "[order hangs]", hang_seconds=2)

    def test_a_filter_must_select_a_test(self):
        no_test = "echo 'test result: ok. 0 passed; 0 failed; 7 filtered out'"
        self.commit(no_test)
        self.check([defect(FAILS, text=no_test)], 1, "its filter selects no test")

    def test_an_unknown_name_or_revision_is_an_error(self):
        self.check([defect(FAILS)], 2, "unknown defects: typo", "reversed", "typo")
        self.check([defect(FAILS)], 1, "bad revision", "--changed-since", "typo")

    def test_names_and_changed_files_select_defects(self):
        self.commit(PASSES, file="unused.sh")
        table = [defect(FAILS), defect(FAILS, name="unused", file="unused.sh")]
        self.check(table, 0, "1 of 1 detected", "reversed")
        self.check(table, 1, "0 of 1 detected", "--changed-since", "HEAD~")
        self.check(table, 0, "No file of a defect", "--changed-since", "HEAD")

    def test_patterns_are_checked_in_the_checkout(self):
        table = [defect(FAILS)]
        self.check(table, 0, "", "--check-patterns")
        self.check(table * 2, 1, "2 defects have this name", "--check-patterns")
        for count in (0, 2):
            (self.root / "code.sh").write_text(PASSES * count)
            self.check(table, 1, f"occurs {count} times", "--check-patterns")
        (self.root / "code.sh").unlink()
        self.check(table, 1, "code.sh does not exist", "--check-patterns")

    def test_a_run_repairs_its_worktree_and_leaves_the_checkout_alone(self):
        table = [defect(FAILS)]
        (self.root / "code.sh").write_text("unfinished")
        self.check(table, 0, "without your uncommitted changes")

        worktree = self.root / "target/defects/worktree"
        (worktree / "code.sh").write_text(FAILS)
        self.check(table, 0, "[order]")
        (worktree / ".git").unlink()
        self.check(table, 0, "[order]")
        shutil.rmtree(self.root / "target")
        self.check(table, 0, "[order]")
        self.assertEqual((self.root / "code.sh").read_text(), "unfinished")
