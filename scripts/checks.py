#!/usr/bin/env -S python3 -B
"""Runs the checks of a test tier, continues past failures, and prints a summary table.

Each check is a stage of .ci/run or a Make target; `make help` describes them. Its commit, result, duration and output are saved in
target/checks. A stage's output is printed when the stage completes.

Only checks without a result for the current commit run, so the same command resumes an interrupted run. To rerun a check that has failed,
name it: `scripts/checks.py nightly slow chart`. With CI=true, and always for `changed`, the saved results are discarded first.

In the table, `OTHER COMMIT` labels a stale result, and `+` after a commit marks a dirty working tree. Editing a tracked file also makes
results stale. The last column lists random seeds, which you can replay with a command such as `make torture SEED=N`.

The exit status is 0 if all checks, or all named ones, have passed on the current commit. Unless you name its checks, `release` fails
immediately if `ci` and `nightly` have not passed on that commit, and prints the commands for the missing stages.
"""

import argparse
import fcntl
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from fnmatch import fnmatch
from pathlib import Path

from commands import changed_paths, git, kill_group, process_group
from suites import AFFECTED, CI_STAGES, NIGHTLY_STAGES, ROOT, STAGES, TARGET

LEVELS = {
    "ci": CI_STAGES,
    "nightly": NIGHTLY_STAGES,
    # The files of a release, mixed versions, and the weekly checks of the locking rules. Together, these may take four hours on two cores.
    "release": [
        "verify",
        "test-outside",
        "package",
        "compatibility",
        "test-kubernetes",
        "sim",
        "models",
        "defects",
    ],
    # Those that have found the most faults come first, and those that test the tests come last.
    "scheduled": [
        "sim",
        "journeys",
        "models",
        "torture",
        "fuzz",
        "check-advisories",
        "test-sqlite-versions",
        "test-clients",
        "test-databases",
        "test-stubs",
        "test-systems",
        "test-portable",
        "test-conversion",
        "test-dockerfile",
        "abuse",
        "soak",
        "test-repeated",
        "defects",
    ],
}
MAKE_TARGETS = LEVELS["release"] + LEVELS["scheduled"]
RESULTS = TARGET / "checks"
# With one of these variables, a result would not be that of the whole check with fresh seeds.
IGNORED_VARIABLES = re.compile(
    "TICKETLOCK_.*|MAKEFLAGS|ARGUMENTS|ONLY|SEEDS?|PROFILE|ARCHITECTURES"
    "|(JOURNEY|FUZZ)_SECONDS|(PROPTEST_|MODEL_)?CASES"
)
# The time in which an interrupted check can stop its servers.
CLEANUP_SECONDS = 30
FAILURE_LINES = 40
INTERRUPTED = threading.Event()


@dataclass
class Result:
    commit: str
    has_passed: bool
    started: str
    seconds: float
    # The assignments with which `make` repeats the random choices.
    seeds: list[str]


def present_commit() -> str:
    """Returns the commit. If tracked files are edited, `+` and a checksum of these edits follow."""
    head = git("rev-parse", "HEAD")
    edits = os.fsencode(git("diff", "--binary", "HEAD"))
    if edits:
        return f"{head[:10]}+{hashlib.sha256(edits).hexdigest()[:6]}"
    return head[:10]


def result_file(check: str) -> Path:
    return RESULTS / f"{check}.json"


def result_of(check: str) -> Result | None:
    if not result_file(check).exists():
        return None
    return Result(**json.loads(result_file(check).read_text()))


def execute(check: str, log: Path) -> bool:
    """Returns whether the check has passed. An interruption also ends its processes."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not IGNORED_VARIABLES.fullmatch(name)
    }
    environment.setdefault("INSTALL_PACKAGES", "0")
    command = ["make" if check in MAKE_TARGETS else ".ci/run", check]

    with (
        log.open("w") as file,
        process_group(
            command, cwd=ROOT, env=environment, stdout=file, stderr=file
        ) as process,
    ):
        while process.poll() is None:
            time.sleep(0.02)
            if INTERRUPTED.is_set():
                kill_group(process, signal.SIGINT)
                with suppress(subprocess.TimeoutExpired):
                    process.wait(CLEANUP_SECONDS)
                raise KeyboardInterrupt
    return process.returncode == 0


def run(check: str) -> None:
    """Runs a check, and keeps its result. An interrupted check has none."""
    result_file(check).unlink(missing_ok=True)
    log = RESULTS / f"{check}.log"
    commit = present_commit()
    date = time.strftime("%Y-%m-%d %H:%M", time.gmtime())
    print(f"{date}  {check} > {log}", flush=True)

    started = time.monotonic()
    has_passed = execute(check, log)
    seconds = time.monotonic() - started
    if present_commit() != commit:
        # The check may have seen both states, so it counts for neither.
        commit += "+changed"

    output = log.read_text(errors="replace")
    seeds = sorted(set(re.findall(r"^SEEDS?=[\d.]+", output, re.MULTILINE)))
    result = Result(commit, has_passed, date, seconds, seeds)
    unfinished = RESULTS / f"{check}.new"
    unfinished.write_text(json.dumps(asdict(result)))
    unfinished.replace(result_file(check))
    if check not in MAKE_TARGETS:
        verdict = "passed" if has_passed else "FAILED"
        print(f"{output}== {check}: {verdict} in {seconds:.0f} s", flush=True)
    elif not has_passed:
        print(*output.splitlines()[-FAILURE_LINES:], sep="\n", flush=True)


def affected(revision: str) -> list[str]:
    """Returns the checks for the files that differ from this commit."""
    checks = set()
    for path in changed_paths(revision):
        patterns = [pattern for pattern in AFFECTED if fnmatch(path, pattern)]
        if not patterns:
            print(f"{path} can affect all stages.", file=sys.stderr)
            return STAGES
        checks.update(["tidy", *AFFECTED[patterns[0]]])

    # `workspace` includes `tidy`. Stages keep their usual order, so that the quick ones report first.
    if "workspace" in checks:
        checks.remove("tidy")
    stages = [stage for stage in STAGES if stage in checks]
    return stages + sorted(checks.difference(STAGES))


def pending(checks: list[str]) -> list[str]:
    """Returns the checks without a result for this commit. Those that have passed with another commit come last."""
    commit = present_commit()
    first = []
    last = []
    for check in checks:
        result = result_of(check)
        if result and result.commit == commit:
            continue
        if result and result.has_passed:
            last.append(check)
        else:
            first.append(check)
    return first + last


def report(checks: list[str]) -> set[str]:
    """Prints the table, and returns the checks that have passed with this commit."""
    commit = present_commit()
    row = "{:19} {:23} {:18} {:16} {:>8}  {}"
    print(row.format("check", "result", "commit", "started (UTC)", "minutes", "seeds"))
    passed = set()
    for check in checks:
        result = result_of(check)
        if result is None:
            print(f"{check:19} NOT RUN")
            continue
        verdict = "passed" if result.has_passed else "FAILED"
        if result.commit != commit:
            verdict += " (OTHER COMMIT)"
        elif result.has_passed:
            passed.add(check)
        minutes = f"{result.seconds / 60:.1f}"
        seeds = " ".join(result.seeds)
        print(row.format(check, verdict, result.commit, result.started, minutes, seeds))

    print(f"{len(passed)} of {len(checks)} checks have passed with {commit}.")
    if len(passed) < len(checks):
        print(f"The logs are in {RESULTS}. To repeat a check, name it after the level.")
    return passed


def release_blockers() -> list[str]:
    """Returns a message for each tier that must pass before the release gate, and has not passed on this commit."""
    commit = present_commit()
    blockers = []
    for tier in "ci", "nightly":
        missing = []
        for check in LEVELS[tier]:
            result = result_of(check)
            if not (result and result.has_passed and result.commit == commit):
                missing.append(check)
        if missing:
            blockers.append(
                f"Cannot release {commit}: the {tier} tier has no green result for this commit. "
                f"Run `scripts/checks.py {tier} {' '.join(missing)}`."
            )
    return blockers


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "level",
        choices=["changed", *LEVELS],
        help="the tier: `scheduled` is the weekly one, and `changed` has the checks that your changes can affect",
    )
    parser.add_argument(
        "checks",
        nargs="*",
        default=[],
        help="run only these checks, even if they already have a result",
    )
    parser.add_argument(
        "--since",
        default="HEAD",
        metavar="REV",
        help="the commit that `changed` compares the working tree with (default: HEAD)",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--again", action="store_true", help="discard the saved results first"
    )
    mode.add_argument(
        "--table", action="store_true", help="print the table without running anything"
    )
    mode.add_argument(
        "--list", action="store_true", help="only print the checks' names, as JSON"
    )
    arguments = parser.parse_intermixed_args()

    if arguments.level == "changed":
        LEVELS["changed"] = affected(arguments.since)
    known = LEVELS[arguments.level]
    for check in arguments.checks:
        if check not in known:
            parser.error(f"unknown check '{check}': expected one of {', '.join(known)}")
    return arguments


def exclude_other_runs() -> None:
    """Takes a lock that lasts until this process ends."""
    RESULTS.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(RESULTS, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("another run of checks uses this clone: wait until it has ended")


def main() -> int:
    arguments = parse_arguments()
    checks = LEVELS[arguments.level]
    selected = arguments.checks or checks
    if arguments.list:
        print(json.dumps(selected))
        return 0

    is_whole_gate = arguments.level == "release" and not arguments.checks
    if is_whole_gate and (blockers := release_blockers()):
        report(STAGES + checks)
        print(*blockers, sep="\n")
        return 1
    if arguments.table:
        return 0 if report(checks).issuperset(selected) else 1

    exclude_other_runs()
    if arguments.again or arguments.level == "changed" or os.getenv("CI") == "true":
        for check in selected:
            result_file(check).unlink(missing_ok=True)

    is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda *_: INTERRUPTED.set())
    if is_under_nohup:
        # The checks outlive the terminal. They still get the default action, which their tests of signals expect.
        signal.signal(signal.SIGHUP, lambda *_: None)

    started = time.monotonic()
    with suppress(KeyboardInterrupt):
        for check in arguments.checks or pending(checks):
            run(check)
    passed = report(checks)
    print(f"This run took {(time.monotonic() - started) / 60:.1f} minutes.")
    if arguments.level == "changed":
        others = ", ".join(stage for stage in STAGES if stage not in checks)
        print(f"Stages left to CI and the nightly tier: {others or 'none'}.")
    if INTERRUPTED.is_set():
        print(f"Interrupted. `scripts/checks.py {arguments.level}` continues.")
        return 130
    return 0 if passed.issuperset(selected) else 1


if __name__ == "__main__":
    sys.exit(main())
