"""Checks that the tests detect the defects in `scripts/defects.py`.

A defect is detected if a named test passes without it, and fails with it. A hang only counts if the defect names that test. The exit
status is 1 unless all selected defects are detected.

The code and the tests are those of HEAD, in a worktree in target/defects. Only the table of defects needs no commit.
"""

import argparse
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from commands import git
from defect_worktree import NotDetected, Results, Worktree

BASELINE_SECONDS_MAX = 1800
# Tests hang if they take longer than this, and also several times as long as without the defect.
HANG_SECONDS = 300
HANG_FACTOR = 3


@dataclass
class Defect:
    name: str
    guarantee: str
    file: str
    text: str
    replacement: str
    # The arguments of `cargo test`.
    tests: list[str]
    hanging_test: str | None = None

    def pattern_problem(self, root: Path) -> str | None:
        path = root / self.file
        if not path.is_file():
            return f"{self.file} does not exist"
        count = path.read_text(encoding="utf-8").count(self.text)
        if count != 1:
            return f"the text {self.text!r} occurs {count} times in {self.file}"
        return None


@dataclass
class Baseline:
    """The result of some tests without any defect."""

    passed: set[str]
    seconds: float


def main(root: Path, table: Sequence[tuple[Any, ...]]) -> int:
    defects = [Defect(*row) for row in table]
    arguments = parse_arguments(defects)
    if arguments.names:
        defects = [defect for defect in defects if defect.name in arguments.names]
    if arguments.changed_since is not None:
        revisions = [arguments.changed_since, "HEAD", "--"]
        changed = git("diff", "--name-only", "-z", *revisions, cwd=root).split("\0")
        defects = [defect for defect in defects if defect.file in changed]
    if arguments.check_patterns:
        check_patterns(defects, root)
        return 0

    commit = git("rev-parse", "--short", "HEAD", cwd=root)
    if git("status", "--porcelain", cwd=root):
        print(f"This tests {commit}, without your uncommitted changes.", flush=True)
    if not defects:
        print(f"No file of a defect has changed since {arguments.changed_since}.")
        return 0

    # The tests have a session of their own, so only our clean-up ends them.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    worktree = Worktree(root, commit)
    check_patterns(defects, worktree.folder)
    missed = try_all(defects, worktree)

    print(f"{len(defects) - len(missed)} of {len(defects)} detected in {commit}.")
    print(f"Missed: {' '.join(missed) or 'none'}. The output is in {worktree.logs}.")
    return 1 if missed else 0


def parse_arguments(defects: list[Defect]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these defects")
    parser.add_argument(
        "--changed-since",
        metavar="REV",
        help="only the defects in files that differ between REV and HEAD",
    )
    parser.add_argument(
        "--check-patterns",
        action="store_true",
        help="only check that the text of each defect occurs once in its file",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - {defect.name for defect in defects}:
        parser.error(f"unknown defects: {', '.join(sorted(unknown))}")
    return arguments


def check_patterns(defects: list[Defect], root: Path) -> None:
    problems = []
    for name, count in Counter(defect.name for defect in defects).items():
        if count > 1:
            problems.append(f"{name}: {count} defects have this name")
    for defect in defects:
        if problem := defect.pattern_problem(root):
            problems.append(f"{defect.name}: {problem}")
    if problems:
        sys.exit(
            "\n  ".join(["update these entries of scripts/defects.py:", *problems])
        )


def try_all(defects: list[Defect], worktree: Worktree) -> list[str]:
    """Prints a line for each defect, and returns the names of the missed ones."""
    # Order: all baselines come first, so that the code without defects is only built once.
    baselines: dict[tuple[str, ...], Baseline | NotDetected] = {}
    for defect in defects:
        tests = tuple(defect.tests)
        if tests not in baselines:
            try:
                baselines[tests] = run_baseline(defect, worktree)
            except NotDetected as error:
                baselines[tests] = NotDetected(f"without the defect, {error}")

    missed = []
    # Order: by file, because the removal of a defect rebuilds its crate, too.
    for defect in sorted(defects, key=lambda defect: defect.file):
        began = time.monotonic()
        baseline = baselines[tuple(defect.tests)]
        try:
            if isinstance(baseline, NotDetected):
                raise baseline
            results = run_with_defect(defect, baseline, worktree)
            test = detecting_test(defect, baseline, results)
            report("detected", defect, began, f"{defect.guarantee}  [{test}]")
        except NotDetected as error:
            report("MISSED", defect, began, f"{defect.guarantee}  [{error}]")
            missed.append(defect.name)
    return missed


def run_baseline(defect: Defect, worktree: Worktree) -> Baseline:
    began = time.monotonic()
    with (worktree.logs / f"{defect.name}.baseline.log").open("w", buffering=1) as log:
        worktree.build(defect.tests, log)
        results = worktree.test(defect.tests, log, BASELINE_SECONDS_MAX)

    # Two test programs can use the same name.
    passed = results.passed - results.failed
    summary = f"{len(passed)} passed, failed: {listed(results.failed)}"
    report("baseline", defect, began, summary)
    check_end(results)
    if not passed:
        raise NotDetected("all its tests fail")
    return Baseline(passed, results.seconds)


def run_with_defect(defect: Defect, baseline: Baseline, worktree: Worktree) -> Results:
    seconds_max = max(HANG_SECONDS, HANG_FACTOR * baseline.seconds)
    path = worktree.folder / defect.file
    original = path.read_text(encoding="utf-8")
    with (worktree.logs / f"{defect.name}.log").open("w", buffering=1) as log:
        try:
            changed = original.replace(defect.text, defect.replacement)
            path.write_text(changed, encoding="utf-8")
            worktree.build(defect.tests, log)
            return worktree.test(defect.tests, log, seconds_max, baseline.passed)
        finally:
            path.write_text(original, encoding="utf-8")


def detecting_test(defect: Defect, baseline: Baseline, results: Results) -> str:
    if newly_failed := results.failed & baseline.passed:
        return min(newly_failed)
    newly_hanging = results.running & baseline.passed
    if results.has_timed_out and defect.hanging_test in newly_hanging:
        return f"{defect.hanging_test} hangs"

    check_end(results)
    if results.failed:
        raise NotDetected(f"also failing without the defect: {listed(results.failed)}")
    raise NotDetected("all its tests pass")


def check_end(results: Results) -> None:
    """Raises the reason if the tests have not run to their end."""
    if results.has_timed_out:
        raise NotDetected(
            f"an undeclared hang, in the tests: {listed(results.running)}"
        )
    if results.status != 0 and not results.failed:
        raise NotDetected(f"cargo ends with status {results.status}, but no test fails")
    if not results.passed and not results.failed:
        raise NotDetected("its filter selects no test")


def listed(tests: set[str]) -> str:
    return ", ".join(sorted(tests)) or "none"


def report(kind: str, defect: Defect, began: float, text: str) -> None:
    seconds = time.monotonic() - began
    print(f"{kind:<8} {defect.name:<26} {seconds:5.0f} s  {text}", flush=True)
