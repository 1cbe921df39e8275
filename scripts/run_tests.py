#!/usr/bin/env -S python3 -B
"""Runs a suite of scripts/suites.py, and prints the time of each of its programs.

Arguments select programs by a part of their name, for example `scripts/run_tests.py databases test_http`. Programs run in several lanes at
the same time, because many of them only wait for leases and servers.
"""

import argparse
import json
import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from commands import cargo_packages, output_of
from suites import COMPUTING, ROOT, STARTED_BY_OTHERS, SUITES, TARGET, TOOLS, Suite

LOGS = TARGET / "test-logs"
CORES = os.cpu_count() or 1
# Another set of packages would enable other features, and rebuild most dependencies.
CARGO_TEST = ["cargo", "test", "--locked", "--workspace"]
# unittest exits with this status if it has found no test.
NO_TESTS_STATUS = 5
# These variables set the length or the cases of a test. All others with this prefix are the user's settings for the product.
TEST_SETTINGS = re.compile(
    "TICKETLOCK_(ALL_CASES|CHURN|CUTS|HOLD_SECONDS|JOB_LOCKS|JOURNEY_.*|KILLS|OVERLOAD"
    "|ROWS|RUNS|SCHEDULES|SEED|SOAK|TAKEOVERS|TEST_.*)"
)
# Each random test reads one of these.
SEED_VARIABLES = [
    "SEED",
    "FUZZ_SEED",
    "PROPTEST_RNG_SEED",
    "TICKETLOCK_SEED",
    "TICKETLOCK_TEST_SEED",
]


def is_in(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


@dataclass
class Program:
    name: str
    command: list[str]
    folder: Path

    def tests(self, *only: str) -> list[str]:
        """Lists the tests of a program in Rust."""
        listing = output_of(*self.command, "--list", "--format=terse", *only)
        return [line.removesuffix(": test") for line in listing.splitlines()]

    def run(self, suite: Suite, may_be_empty: bool) -> int | None:
        """Returns the number of tests, or `None` after a failure."""
        log = LOGS / f"{self.name.replace('/', '-')}.log"
        timeout = ["timeout", "--foreground", f"{suite.timeout_hours}h"]
        started = time.monotonic()
        with log.open("w") as file:
            status = subprocess.call(
                [*timeout, *suite.wrapper, *self.command],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )

        heading = f"{time.monotonic() - started:5.0f} s  {self.name}"
        output = log.read_text(errors="replace")
        totals = re.findall(r"^(?:test result: \w+\.|Ran) (\d+) ", output, re.MULTILINE)
        count = sum(int(total) for total in totals)
        if count == 0 and may_be_empty and status in (0, NO_TESTS_STATUS):
            return 0
        if status != 0 or count == 0:
            cause = f"with status {status}" if status else "because no test has run"
            print(f"{heading}: FAILED {cause}:\n{output}", flush=True)
            return None
        print(f"{heading}: {count} passed", flush=True)
        for retry in re.findall(r"RETRY: .*", output):
            print(f"{'':9}{retry}", flush=True)
        return count


def name_of(manifest: str, target: str) -> str:
    """Returns the name of a Rust test program, which starts with the folder of its package, as in `recipes/databases`."""
    folder = Path(manifest).parent
    if folder == ROOT:
        return target
    return f"{folder.name.removesuffix('-rs')}/{target}"


def further_targets() -> dict[str, str]:
    """Returns the test targets that `cargo test` leaves out: the name of each program, and the option of cargo that selects it."""
    options = {}
    for package in cargo_packages():
        for target in package["targets"]:
            if target["kind"] == ["test"] and not target["test"]:
                name = name_of(package["manifest_path"], target["name"])
                options[name] = f"--test={target['name']}"
    return options


def build(*options: str) -> list[Program]:
    """Builds the test programs that the options select, by default those of `cargo test --workspace`."""
    command = [*CARGO_TEST, *options, "--no-run"]
    command.append("--message-format=json-render-diagnostics")
    programs = []
    for line in output_of(*command).splitlines():
        message = json.loads(line)
        if message.get("executable") and message["profile"]["test"]:
            manifest = message["manifest_path"]
            name = name_of(manifest, message["target"]["name"])
            folder = Path(manifest).parent
            programs.append(Program(name, [message["executable"]], folder))
    return sorted(programs, key=lambda program: program.name)


def build_further(patterns: list[str]) -> list[Program]:
    """Builds and returns these of the test programs that `cargo test` leaves out."""
    # They also start the examples and commands that this builds.
    build()
    options = [
        option
        for name, option in further_targets().items()
        if is_in(name, patterns) and name not in STARTED_BY_OTHERS
    ]
    return [program for program in build(*options) if is_in(program.name, patterns)]


def part_name(program: str, test: str) -> str:
    modules = test.split("::")
    if program == "long":
        # Its modules run separately, so that the load of one does not delay the tests of another.
        return f"long/{modules[0]}"
    if modules[0] == "cuts":
        return f"{program}/cuts"
    # The Rust client's remaining scenarios run on every change, and all others nightly.
    return f"{program}/rust" if "rust" in modules else f"{program}/others"


def parts_of(program: Program, suite: Suite, only: list[str]) -> list[Program]:
    """Selects tests, and splits the two largest programs into parts."""
    if program.name not in ("long", "client_scenarios"):
        return [Program(program.name, [*program.command, *only], program.folder)]

    tests_by_part: dict[str, list[str]] = {}
    for test in program.tests(*only):
        name = part_name(program.name, test)
        if is_in(test, suite.rust_tests or ["*"]):
            tests_by_part.setdefault(name, []).append(test)
    return [
        Program(name, [*program.command, "--exact", *tests], program.folder)
        for name, tests in sorted(tests_by_part.items())
    ]


def rust_programs(suite: Suite, only: list[str]) -> list[Program]:
    if not suite.rust:
        return []
    programs = []
    for program in build_further(suite.rust):
        for part in parts_of(program, suite, only):
            if part.name in ("long/partitions", "long/ten_thousand"):
                part.command.append("--test-threads=1")
            if part.name == "client_scenarios/cuts":
                # These tests only wait for leases, so their duration does not depend on the number of cores.
                part.command.append("--test-threads=14")
            elif program.name == "client_scenarios":
                # Most scenarios wait for leases and timeouts.
                part.command.append(f"--test-threads={2 * CORES + 1}")
            if part.name == "journeys":
                # The log has what it has tried, also after a success.
                part.command.append("--nocapture")
            programs.append(part)
    return [program for program in programs if not is_in(program.name, suite.without)]


def cargo_programs(suite: Suite) -> list[Program]:
    return [
        Program(name, [*CARGO_TEST, *arguments.split()], ROOT)
        for name, arguments in suite.cargo.items()
    ]


@dataclass
class Module:
    """A file of tests in Python. Some of them run the tests of the clients in other languages."""

    file: Path
    # unittest starts in this folder, and gets this name of the module or of one of its classes.
    folder: Path
    name: str


def python_modules(suite: Suite) -> list[Module]:
    folders = sorted([*ROOT.glob("clients/*/test*/"), *ROOT.glob("tests/*/")])
    modules = []
    for entry in suite.python:
        pattern, *classes = entry.split("::")
        for folder in folders:
            files = [*folder.glob("*.py"), *folder.glob("*/*.py")]
            for file in sorted(files, key=lambda file: file.stem):
                path = str(file.relative_to(ROOT))
                if fnmatch(path, pattern) and not is_in(path, suite.without):
                    parts = file.relative_to(folder).with_suffix("").parts
                    modules.append(Module(file, folder, ".".join([*parts, *classes])))
    return modules


def python_programs(suite: Suite, only: list[str]) -> list[Program]:
    # A suite that needs no packages does not create the virtual environment.
    prepared = TARGET / "venv/bin/python"
    python = str(prepared) if prepared.exists() else sys.executable
    unittest = [python, "-m", "unittest", "--verbose"]
    for part in only:
        unittest += ["-k", part]

    programs: list[Program] = []
    for module in python_modules(suite):
        name = module.file.stem
        # Each program needs a log of its own.
        if any(program.name == name for program in programs):
            name += f"/{module.file.parent.name}"
        programs.append(Program(name, [*unittest, module.name], module.folder))
    return programs


def set_environment(suite: Suite) -> None:
    """Replaces the user's settings with those that the tests of this suite expect."""
    for name in list(os.environ):
        if name.startswith("TICKETLOCK_") and not TEST_SETTINGS.fullmatch(name):
            del os.environ[name]
    for name, value in suite.variables.items():
        os.environ.setdefault(name, str(value))
    os.environ.setdefault("RUST_TEST_THREADS", str(CORES + 1))

    path = [*suite.path, os.environ["PATH"], "/usr/sbin:/sbin"]
    os.environ.update(
        PATH=":".join(map(str, path)),
        SHELL="/bin/sh",
        CARGO_TARGET_DIR=str(TARGET),
        TICKETLOCK_BIN=str(TARGET / "debug/ticketlock"),
        PROMETHEUS_BIN=str(TOOLS / "prometheus/usr/bin/prometheus"),
        PROMTOOL_BIN=str(TOOLS / "prometheus/usr/bin/promtool"),
        PYTHONPATH=str(ROOT / "tests/python"),
        PYTHONDONTWRITEBYTECODE="1",
    )

    if suite.has_fresh_seed:
        seed = os.environ.get("SEED") or str(random.randrange(2**31))
        os.environ.update(dict.fromkeys(SEED_VARIABLES, seed))
        print(f"SEED={seed}", flush=True)


def run_all(suite: Suite, programs: list[Program], may_be_empty: bool) -> bool:
    """Runs each program once, and prints a summary. Returns whether tests have run, and all of them have passed."""
    LOGS.mkdir(parents=True, exist_ok=True)
    main_lane = ThreadPoolExecutor(1)
    waiting_lane = ThreadPoolExecutor(suite.waiting_max)
    computing_lane = ThreadPoolExecutor(1)
    passed = 0
    failed = []
    try:
        runs = []
        for program in programs:
            lane = waiting_lane if is_in(program.name, suite.waiting) else main_lane
            if program.name in COMPUTING:
                program.command = ["nice", "-n", "19", *program.command]
                lane = computing_lane
            runs.append((program.name, lane.submit(program.run, suite, may_be_empty)))
        for name, run in runs:
            count = run.result()
            if count is None:
                failed.append(name)
            else:
                passed += count
    finally:
        # After Ctrl-C, no further program starts.
        for lane in main_lane, waiting_lane, computing_lane:
            lane.shutdown(wait=False, cancel_futures=True)
    names = ", ".join(failed) or "none"
    print(f"{passed} tests passed. Failed programs: {names}. The output is in {LOGS}.")
    return passed > 0 and not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--suite", choices=SUITES, default="integration")
    parser.add_argument(
        "-k",
        action="append",
        dest="only",
        default=[],
        metavar="TEXT",
        help="only run the tests with this text in their name",
    )
    parser.add_argument(
        "--build", action="store_true", help="only build the test programs"
    )
    parser.add_argument(
        "--targets",
        action="store_true",
        help="only print the options of cargo for the targets with `test = false`",
    )
    parser.add_argument("names", nargs="*", default=[""])
    arguments = parser.parse_args()
    if arguments.targets:
        print(*further_targets().values())
        return 0
    if arguments.build:
        build_further(["*"])
        return 0

    suite = SUITES[arguments.suite]
    for goal in suite.needs:
        if subprocess.call([ROOT / "scripts/prepare.sh", goal]) != 0:
            return 1
    programs = rust_programs(suite, arguments.only)
    set_environment(suite)
    programs += python_programs(suite, arguments.only)
    if not arguments.only:
        programs += cargo_programs(suite)
    elif suite.cargo:
        print(f"-k leaves out these runs of `cargo test`: {', '.join(suite.cargo)}")

    selected = [
        program
        for program in programs
        if any(name in program.name for name in arguments.names)
    ]
    if not selected:
        names = ", ".join(program.name for program in programs) or "none"
        parser.error(f"nothing in {arguments.suite} has such a name. Programs: {names}")
    return 0 if run_all(suite, selected, may_be_empty=bool(arguments.only)) else 1


if __name__ == "__main__":
    sys.exit(main())
