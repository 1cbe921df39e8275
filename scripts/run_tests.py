#!/usr/bin/env python3
"""Runs the test programs of `make test`, or with `--long` those of `make test-long`, and prints the time of each.

Further arguments select programs by a part of their name, for example `scripts/run_tests.py cli test_http`.

`make test` begins with the programs of `cargo test --workspace`, from the same build. It continues with the targets that have
`test = false`, and with the tests in Python.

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
from itertools import groupby
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
LOGS = TARGET / "test-logs"
# Another set of packages would enable other features, and rebuild most dependencies.
CARGO_TEST = "cargo test --locked --workspace".split()
TIMEOUT_SECONDS = 1800

# Programs of `make test-long`: load, series of faults, many random cases, and further builds.
LONG = "long journeys */failovers history/linearizability fuzz/* test_alerts test_connections test_dashboard test_kill_points".split()
LONG += ["test_nights", "test_pause"]
# These targets need another profile, or the build of a release.
SEPARATE = "sim/seeds released/take_over released/record".split()
# No result of these programs depends on time, so they get the processor when the others wait. All that run cargo are among them.
COMPUTING = "core/* history/* fuzz/* sim/* proto/* recipes/lib recipes/model client/lib tidy long/outside doc".split()
# These programs mostly wait.
WAITING = """test_alerts test_client* test_clock test_cluster test_cron test_leader test_operators test_page_* test_partition
    test_pause test_terminal */examples""".split()


def is_in(name: str, patterns: list[str]) -> bool:
    return any(fnmatch(name, pattern) for pattern in patterns)


@dataclass
class Program:
    name: str
    command: list[str]
    folder: Path = ROOT

    def lane(self) -> str:
        return (
            "computing"
            if is_in(self.name, COMPUTING)
            else "waiting"
            if is_in(self.name, WAITING)
            else "main"
        )

    def run(self) -> int | None:
        """Returns the number of tests, or `None` after a failure."""
        log, started = LOGS / f"{self.name.replace('/', '-')}.log", time.monotonic()
        niceness = "19" if self.lane() == "computing" else "0"
        command = [
            "nice",
            "-n",
            niceness,
            "timeout",
            "--foreground",
            str(TIMEOUT_SECONDS),
            *self.command,
        ]
        with log.open("w") as file:
            status = subprocess.call(
                command,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        output = log.read_text(errors="replace")
        count = sum(
            map(
                int,
                re.findall(r"^(?:test result: \w+\.|Ran) (\d+) ", output, re.MULTILINE),
            )
        )
        result = (
            f"FAILED with status {status}:\n{output}" if status else f"{count} passed"
        )
        print(f"{time.monotonic() - started:5.0f} s  {self.name}: {result}", flush=True)
        return None if status else count


def name_of(manifest: str, target: str) -> str:
    folder = Path(manifest).parent
    return target if folder == ROOT else f"{folder.name.removesuffix('-rs')}/{target}"


def further_targets() -> dict[str, str]:
    """Returns the test targets that `cargo test` leaves out: the name of each program, and the option of cargo that selects it."""
    metadata = subprocess.check_output(
        "cargo metadata --no-deps --format-version=1".split(), cwd=ROOT
    )
    return {
        name_of(package["manifest_path"], target["name"]): f"--test={target['name']}"
        for package in json.loads(metadata)["packages"]
        for target in package["targets"]
        if target["kind"] == ["test"] and not target["test"]
    }


def build(*options: str) -> list[Program]:
    """Builds the test programs that the options select, by default those of `cargo test --workspace`."""
    command = [
        *CARGO_TEST,
        *options,
        "--no-run",
        "--message-format",
        "json-render-diagnostics",
    ]
    built = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if built.returncode:
        sys.exit(built.returncode)
    programs = []
    for message in map(json.loads, built.stdout.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            manifest, target = message["manifest_path"], message["target"]
            name = name_of(
                manifest, "lib" if "lib" in target["kind"] else target["name"]
            )
            programs.append(
                Program(name, [message["executable"]], Path(manifest).parent)
            )
    return sorted(programs, key=lambda program: program.name)


def further_programs(is_long: bool) -> Iterator[Program]:
    targets = further_targets().items()
    for program in build(
        *(
            option
            for name, option in targets
            if name not in SEPARATE and is_in(name, LONG) == is_long
        )
    ):
        if program.name == "journeys":
            # The log has what it has tried, also after a success.
            program.command.append("--nocapture")
        yield from modules_of(program) if program.name == "long" else [program]
    for module in sorted(ROOT.glob("tests/*/test_*.py")):
        if is_in(module.stem, LONG) == is_long:
            yield Program(
                module.stem,
                [
                    str(TARGET / "venv/bin/python"),
                    "-m",
                    "unittest",
                    "--verbose",
                    module.stem,
                ],
                module.parent,
            )


def modules_of(program: Program) -> Iterator[Program]:
    """Divides a program into its modules, so that the load of one does not delay the tests of another."""
    lines = subprocess.check_output(
        [*program.command, "--list", "--format=terse"], text=True
    ).splitlines()
    for module, tests in groupby(
        sorted(line.removesuffix(": test") for line in lines),
        lambda test: test.partition("::")[0],
    ):
        threads = ["--test-threads=1"] if module == "ten_thousand" else []
        yield Program(
            f"{program.name}/{module}", [*program.command, *threads, "--exact", *tests]
        )


def all_programs(is_long: bool) -> list[Program]:
    """Builds the programs of `make test` or `make test-long`, and returns them in the order in which they start."""
    basic = build()
    if not is_long:
        return [
            *basic,
            Program("doc", [*CARGO_TEST, "--doc"]),
            *further_programs(is_long),
        ]
    recipes = next(program for program in basic if program.name == "recipes/lib")
    return [
        *further_programs(is_long),
        Program(
            "recipes/model",
            ["env", "PROPTEST_CASES=20000", *recipes.command, "state_machine::"],
            recipes.folder,
        ),
        Program(
            "fuzz/interleavings",
            [
                *CARGO_TEST,
                "--features",
                "ticketlock-fuzz/shuttle",
                "--test",
                "interleavings",
            ],
        ),
        Program(
            "sim/seeds",
            "cargo test --locked --profile simulation -p ticketlock-sim --test seeds".split(),
        ),
    ]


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
    programs = all_programs(arguments.long)
    if arguments.build:
        return 0
    programs = [
        program
        for program in programs
        if any(name in program.name for name in arguments.names)
    ]
    if not programs:
        parser.error(
            "no program has such a name; those of `make test-long` need --long"
        )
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
    failed = [
        program.name
        for program, count in zip(programs, counts, strict=True)
        if count is None
    ]
    print(
        f"{sum(filter(None, counts))} tests passed. Failed programs: {', '.join(failed) or 'none'}. The output is in {LOGS}."
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
