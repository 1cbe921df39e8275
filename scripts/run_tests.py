#!/usr/bin/env python3
"""Runs the test programs that `cargo test` leaves out, and prints the time of each.

These are the targets with `test = false`, and the tests in Python. Without `--long`, it runs those of `make test-integration`, and with
it those of `make test-long`. Further arguments select programs by a part of their name, for example
`scripts/run_tests.py databases test_http`.

Programs run in two lanes at the same time, because many of them only wait for leases and servers. A new program is part of
`make test-integration`, and runs in the main lane.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
LOGS = TARGET / "test-logs"
# Only a program that hangs takes this long, also on a busy machine.
TIMEOUT_SECONDS = 3600

# Programs of `make test-long`: load, series of faults, and many random cases.
LONG = [
    "*/failovers",
    "fuzz/replay",
    "history/linearizability",
    "journeys",
    "long/*",
    "sim/seeds",
    "test_alerts",
    "test_connections",
    "test_dashboard",
    "test_incidents",
    "test_kill_points",
    "test_nights",
    "test_pause",
]
# These programs need a build of their own or that of a release. Other targets of the Makefile run them.
SEPARATE = ["long/outside", "released/record", "released/take_over"]
# These programs mostly wait.
WAITING = [
    "test_alerts",
    "test_client*",
    "test_clock",
    "test_cluster",
    "test_cron",
    "test_incidents",
    "test_leader",
    "test_operators",
    "test_page_*",
    "test_partition",
    "test_pause",
    "test_terminal",
]


def is_in(name: str, patterns: list[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


@dataclass
class Program:
    name: str
    command: list[str]
    folder: Path

    def run(self) -> int | None:
        """Returns the number of tests, or `None` after a failure."""
        log = LOGS / f"{self.name.replace('/', '-')}.log"
        started = time.monotonic()
        with log.open("w") as file:
            status = subprocess.call(
                ["timeout", "--foreground", str(TIMEOUT_SECONDS), *self.command],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        heading = f"{time.monotonic() - started:5.0f} s  {self.name}"
        output = log.read_text(errors="replace")
        if status != 0:
            print(f"{heading}: FAILED with status {status}:\n{output}", flush=True)
            return None
        totals = re.findall(r"^(?:test result: \w+\.|Ran) (\d+) ", output, re.MULTILINE)
        count = sum(int(total) for total in totals)
        print(f"{heading}: {count} passed", flush=True)
        return count


def name_of(manifest: str, target: str) -> str:
    """Returns the name of a Rust test program, which starts with the folder of its package, as in `recipes/databases`."""
    folder = Path(manifest).parent
    if folder == ROOT:
        return target
    return f"{folder.name.removesuffix('-rs')}/{target}"


def further_targets() -> dict[str, str]:
    """Returns the test targets that `cargo test` leaves out: the name of each program, and the option of cargo that selects it."""
    command = ["cargo", "metadata", "--no-deps", "--format-version=1"]
    metadata = json.loads(subprocess.check_output(command, cwd=ROOT))
    options = {}
    for package in metadata["packages"]:
        for target in package["targets"]:
            if target["kind"] == ["test"] and not target["test"]:
                name = name_of(package["manifest_path"], target["name"])
                options[name] = f"--test={target['name']}"
    return options


def build(*options: str) -> list[Program]:
    """Builds the test programs that the options select, by default those of `cargo test --workspace`."""
    # Another set of packages would enable other features, and rebuild most dependencies.
    command = ["cargo", "test", "--locked", "--workspace", *options, "--no-run"]
    command.append("--message-format=json-render-diagnostics")
    built = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if built.returncode != 0:
        sys.exit(built.returncode)
    programs = []
    for line in built.stdout.splitlines():
        message = json.loads(line)
        if message.get("executable") and message["profile"]["test"]:
            manifest = message["manifest_path"]
            name = name_of(manifest, message["target"]["name"])
            folder = Path(manifest).parent
            programs.append(Program(name, [message["executable"]], folder))
    return sorted(programs, key=lambda program: program.name)


def modules_of(program: Program) -> list[Program]:
    """Divides a program into its modules, so that the load of one does not delay the tests of another."""
    command = [*program.command, "--list", "--format=terse"]
    tests_by_module: dict[str, list[str]] = {}
    for line in subprocess.check_output(command, text=True).splitlines():
        test = line.removesuffix(": test")
        module = test.partition("::")[0]
        tests_by_module.setdefault(module, []).append(test)
    programs = []
    for module, tests in sorted(tests_by_module.items()):
        command = [*program.command, "--exact", *tests]
        if module == "ten_thousand":
            command.append("--test-threads=1")
        programs.append(Program(f"{program.name}/{module}", command, program.folder))
    return programs


def rust_programs() -> list[Program]:
    """Builds the test programs in Rust, and returns those that `cargo test` leaves out."""
    # They also start the examples and commands that this builds.
    build()
    targets = further_targets()
    options = [option for name, option in targets.items() if name not in SEPARATE]
    programs = []
    for program in build(*options):
        if program.name == "journeys":
            # The log has what it has tried, also after a success.
            program.command.append("--nocapture")
        if program.name == "long":
            programs += modules_of(program)
        else:
            programs.append(program)
    return [program for program in programs if program.name not in SEPARATE]


def python_programs() -> list[Program]:
    """Returns a program for each module of tests in Python. Some of them run the tests of the clients in other languages."""
    unittest = [str(TARGET / "venv/bin/python"), "-m", "unittest", "--verbose"]
    folders = [*ROOT.glob("clients/*/test*/"), *ROOT.glob("tests/*/")]
    programs = []
    for folder in sorted(folders):
        modules = {file.stem: file.stem for file in folder.glob("test_*.py")}
        for file in folder.glob("*/test_*.py"):
            assert file.stem not in modules, f"two programs have the name {file.stem}"
            modules[file.stem] = f"{file.parent.name}.{file.stem}"
        for name, module in sorted(modules.items()):
            programs.append(Program(name, [*unittest, module], folder))
    return programs


def run_all(programs: list[Program]) -> bool:
    """Runs each program once, and prints a summary. Returns whether all of them have passed."""
    LOGS.mkdir(exist_ok=True)
    os.environ.setdefault("RUST_TEST_THREADS", str((os.cpu_count() or 1) + 1))
    os.environ.update(
        PATH=f"{TARGET}/toolchains:{os.environ['PATH']}:/usr/sbin:/sbin",
        CARGO_TARGET_DIR=str(TARGET),
        TICKETLOCK_BIN=str(TARGET / "debug/ticketlock"),
        PROMETHEUS_BIN=str(TARGET / "tools/prometheus/usr/bin/prometheus"),
        PROMTOOL_BIN=str(TARGET / "tools/prometheus/usr/bin/promtool"),
        PYTHONPATH=str(ROOT / "tests/python"),
        PYTHONDONTWRITEBYTECODE="1",
    )
    main_lane = ThreadPoolExecutor(1)
    waiting_lane = ThreadPoolExecutor(1)
    passed = 0
    failed = []
    try:
        runs = []
        for program in programs:
            lane = waiting_lane if is_in(program.name, WAITING) else main_lane
            runs.append((program.name, lane.submit(program.run)))
        for name, run in runs:
            count = run.result()
            if count is None:
                failed.append(name)
            else:
                passed += count
    finally:
        # After Ctrl-C, no further program starts.
        main_lane.shutdown(wait=False, cancel_futures=True)
        waiting_lane.shutdown(wait=False, cancel_futures=True)
    names = ", ".join(failed) or "none"
    print(f"{passed} tests passed. Failed programs: {names}. The output is in {LOGS}.")
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--long", action="store_true", help="run the long tests instead"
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
    programs = rust_programs() + python_programs()
    if arguments.build:
        return 0
    selected = [
        program
        for program in programs
        if is_in(program.name, LONG) == arguments.long
        and any(name in program.name for name in arguments.names)
    ]
    if not selected:
        parser.error(
            "no program has such a name; those of `make test-long` need --long,"
            " and those of `cargo test` run with `cargo test --workspace --test NAME`"
        )
    return 0 if run_all(selected) else 1


if __name__ == "__main__":
    sys.exit(main())
