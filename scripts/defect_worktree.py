"""Builds and runs tests in a git worktree of its own, so that no defect reaches the checkout or its programs."""

import contextlib
import fcntl
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import TextIO

from commands import git, kill_group, process_group

CARGO_TEST = ["cargo", "test", "--locked"]
VARIABLES = {
    "CARGO_INCREMENTAL": "1",
    # With the profile's few large units, each defect would recompile much of its crate.
    "CARGO_PROFILE_DEV_CODEGEN_UNITS": "256",
    # With many threads and without shrinking, a failure does not wait for the long random tests.
    "RUST_TEST_THREADS": "16",
    "PROPTEST_MAX_SHRINK_ITERS": "0",
    "TICKETLOCK_ALL_CASES": "1",
}
# What `scripts/prepare.sh` installs in the target folder. It has none of our code, so the worktree can share it.
INSTALLED = ["tools", "venv"]


class NotDetected(Exception):
    """Says why a defect does not count as detected."""


@dataclass
class Results:
    """What one `cargo test` has reported, with the names of the tests."""

    passed: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)
    # These have run for more than a minute, and have not ended.
    running: set[str] = field(default_factory=set)
    status: int = 0
    seconds: float = 0
    has_timed_out: bool = False

    def add(self, line: str) -> None:
        if match := re.match(r"test (.+) has been running for over ", line):
            self.running.add(match[1])
        elif match := re.match(r"test (.+) \.\.\. (ok|FAILED)$", line):
            name = match[1].removesuffix(" - should panic")
            self.running.discard(name)
            if match[2] == "ok":
                self.passed.add(name)
            else:
                self.failed.add(name)


class Worktree:
    """The files of one commit, and their builds, which are kept for the next run."""

    def __init__(self, repository: Path, commit: str) -> None:
        main_target = repository / os.environ.get("CARGO_TARGET_DIR", "target")
        self.folder = main_target / "defects/worktree"
        self.target = main_target / "defects/target"
        self.logs = main_target / "test-logs/defects"
        self.target.mkdir(parents=True, exist_ok=True)
        self.logs.mkdir(parents=True, exist_ok=True)

        self._lock = (main_target / "defects/lock").open("w")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run uses {self.folder}: wait until it has ended")

        self._check_out(repository, commit)
        for name in INSTALLED:
            (self.target / name).unlink(missing_ok=True)
            (self.target / name).symlink_to(main_target / name)
        self._variables = os.environ | VARIABLES
        self._variables["CARGO_TARGET_DIR"] = str(self.target)

    def build(self, tests: list[str], log: TextIO) -> None:
        for command in [[*CARGO_TEST, *tests, "--no-run"], *self._agent_builds(tests)]:
            with self._start(command, log, output=log.fileno()) as process:
                if process.wait() != 0:
                    raise NotDetected(f"the build with {command[0]} fails")

    def test(
        self,
        tests: list[str],
        log: TextIO,
        seconds_max: float,
        until_failure_of: Collection[str] = (),
    ) -> Results:
        results = Results()
        began = time.monotonic()
        command = [*CARGO_TEST, "--no-fail-fast", *tests]
        with self._start(command, log, output=subprocess.PIPE) as process:

            def read_output() -> None:
                assert process.stdout
                with process.stdout as lines:
                    for line in lines:
                        log.write(line)
                        results.add(line)
                        if results.failed.intersection(until_failure_of):
                            kill_group(process)
                            return

            reader = threading.Thread(target=read_output, daemon=True)
            reader.start()
            try:
                results.status = process.wait(seconds_max)
            except subprocess.TimeoutExpired:
                results.has_timed_out = True

        results.seconds = time.monotonic() - began
        # A process that has left the group can keep the pipe open.
        reader.join(timeout=10)
        return results

    def _check_out(self, repository: Path, commit: str) -> None:
        """Also removes the defect that a killed run has left behind."""
        options = ["--quiet", "--force", "--detach"]
        if self.folder.exists():
            # Without these paths, git would find the checkout around a damaged worktree.
            paths = ["--git-dir=.git", "--work-tree=."]
            update = ["git", *paths, "checkout", *options, commit]
            if subprocess.call(update, cwd=self.folder) == 0:
                return
            shutil.rmtree(self.folder)
        git("worktree", "add", *options, str(self.folder), commit, cwd=repository)

    def _agent_builds(self, tests: list[str]) -> list[list[str]]:
        """Returns the commands for the agents that the tests run, which `cargo test` does not build."""
        if "client_scenarios" not in tests and "journeys" not in tests:
            return []
        examples = ["--example=rust_agent", "--example=rust_work_agent"]
        builds = {
            "rust": ["cargo", "build", "--locked", "--workspace", *examples],
            "typescript": ["npm", "run", "build", "--prefix", "clients/typescript"],
            "java": ["clients/java/build.sh", str(self.target / "clients/java")],
            "go": ["clients/go/build.sh", str(self.target / "clients/go")],
            "python": [],
            "asyncio": [],
        }
        named = [module for module in tests[-1].split("::") if module in builds]
        # The scenarios of each client use the Rust agent as a rival.
        needed = {"rust", *named} if named else set(builds)
        return [builds[client] for client in sorted(needed) if builds[client]]

    def _start(
        self, command: list[str], log: TextIO, output: int
    ) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
        print("$", shlex.join(command), file=log)
        # With `env`, a missing program is a failed build like any other.
        return process_group(
            ["env", *command],
            cwd=self.folder,
            env=self._variables,
            stdout=output,
            stderr=log,
            errors="replace",
        )
