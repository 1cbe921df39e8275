#!/usr/bin/env python3
"""Runs the test programs of `make test`, or with `--long` those of `make test-long`, and prints the time of each.

Further arguments select programs by a part of their name, for example `scripts/run_tests.py cli test_http`.

Programs run in three lanes at the same time, because most of them wait for leases and servers. A new program is part of `make test`, and
runs in the main lane, where nothing else competes much with it for the processor.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
LOGS = TARGET / "test-logs"
# Another set of packages would enable other features, and rebuild most dependencies.
CARGO_TEST = "cargo test --locked --workspace --exclude ticketlock-benches --exclude ticketlock-sim".split()
CARGO_TEST += ["--features", "ticketlock-proto/generate"]
TIMEOUT_SECONDS = 1800

# Programs of `make test-long`: load, series of faults, many random cases, and further builds.
LONG = """long */failovers recipes/lib history/linearizability fuzz/* sim/*
    test_alerts test_connections test_dashboard test_kill_points test_pause""".split()
# The tests with this name in these programs belong to `make test-long`, too.
LOAD_TESTS, WITH_LOAD_TESTS = "ten_thousand", ["api", "load"]
# No result of these programs depends on time, so they get the processor when the others wait. All that run cargo are among them.
COMPUTING = "core/* history/* fuzz/* sim/* proto/* recipes/lib client/lib tidy doc".split()
# These programs mostly wait.
WAITING = """test_alerts test_client* test_clock test_cluster test_cron test_leader test_operators test_page_* test_partition
    test_pause test_terminal */examples""".split()


@dataclass
class Program:
    name: str
    command: list[str]
    folder: Path = ROOT

    def is_in(self, patterns: list[str]) -> bool:
        return any(fnmatch(self.name, pattern) for pattern in patterns)

    def lane(self) -> str:
        return "computing" if self.is_in(COMPUTING) else "waiting" if self.is_in(WAITING) else "main"

    def run(self) -> int | None:
        """Returns the number of tests, or `None` after a failure."""
        log, started = LOGS / f"{self.name.replace('/', '-')}.log", time.monotonic()
        command = ["nice", "-n", "19" if self.is_in(COMPUTING) else "0", "timeout", "--foreground", str(TIMEOUT_SECONDS), *self.command]
        with log.open("w") as file:
            status = subprocess.call(command, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
        output = log.read_text(errors="replace")
        count = sum(map(int, re.findall(r"^(?:test result: \w+\.|Ran) (\d+) ", output, re.MULTILINE)))
        result = f"FAILED with status {status}:\n{output}" if status else f"{count} passed"
        print(f"{time.monotonic() - started:5.0f} s  {self.name}: {result}", flush=True)
        return None if status else count


def build() -> list[Program]:
    """Builds the test programs of the workspace."""
    command = [*CARGO_TEST, "--no-run", "--message-format", "json-render-diagnostics"]
    built = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if built.returncode:
        sys.exit(built.returncode)
    programs = []
    for message in map(json.loads, built.stdout.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            folder, target = Path(message["manifest_path"]).parent, message["target"]
            package = "" if folder == ROOT else folder.name.removesuffix("-rs") + "/"
            name = "lib" if "lib" in target["kind"] else target["name"]
            programs.append(Program(package + name, [message["executable"]], folder))
    return sorted(programs, key=lambda program: program.name)


def other_programs() -> Iterator[Program]:
    for module in sorted(ROOT.glob("tests/*/test_*.py")):
        yield Program(module.stem, [str(TARGET / "venv/bin/python"), "-m", "unittest", "--verbose", module.stem], module.parent)
    yield Program("doc", [*CARGO_TEST, "--doc"])
    yield Program("fuzz/interleavings", [*CARGO_TEST, "--features", "ticketlock-fuzz/shuttle", "--test", "interleavings"])
    yield Program("sim/seeds", "cargo test --locked --profile simulation -p ticketlock-sim".split())


def select(programs: list[Program], is_long: bool) -> Iterator[Program]:
    for program in programs:
        if program.is_in(WITH_LOAD_TESTS):
            program.command += [LOAD_TESTS, "--test-threads=1"] if is_long else ["--skip", LOAD_TESTS]
            yield program
        elif program.is_in(LONG) == is_long:
            yield program


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--long", action="store_true", help="run the long tests instead")
    parser.add_argument("--build", action="store_true", help="only build the test programs")
    parser.add_argument("names", nargs="*", default=[""])
    arguments = parser.parse_args()
    programs = [*build(), *other_programs()]
    if arguments.build:
        return 0
    programs = [program for program in select(programs, arguments.long) if any(name in program.name for name in arguments.names)]
    if not programs:
        parser.error("no program has such a name; those of `make test-long` need --long")
    LOGS.mkdir(exist_ok=True)
    os.environ.setdefault("RUST_TEST_THREADS", str((os.cpu_count() or 1) + 1))
    os.environ.update(
        PATH=os.environ["PATH"] + ":/usr/sbin:/sbin",
        CARGO_TARGET_DIR=str(TARGET),
        TICKETLOCK_BIN=str(TARGET / "debug/ticketlock"),
        PROMETHEUS_BIN=str(TARGET / "tools/prometheus/usr/bin/prometheus"),
        PROMTOOL_BIN=str(TARGET / "tools/prometheus/usr/bin/promtool"),
        PYTHONPATH=str(ROOT / "tests/python"),
        PYTHONDONTWRITEBYTECODE="1",
    )
    lanes = {program.lane(): ThreadPoolExecutor(1) for program in programs}
    try:
        runs = [lanes[program.lane()].submit(program.run) for program in programs]
        counts = [run.result() for run in runs]
    finally:
        # After Ctrl-C, no further program starts.
        for lane in lanes.values():
            lane.shutdown(wait=False, cancel_futures=True)
    failed = [program.name for program, count in zip(programs, counts, strict=True) if count is None]
    print(f"{sum(filter(None, counts))} tests passed. Failed programs: {', '.join(failed) or 'none'}. The output is in {LOGS}.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
