"""The ways in which several scripts start other programs."""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from suites import ROOT


def output_of(*command: str | Path, cwd: Path = ROOT, stdin: str = "") -> str:
    """Ends the script if the command fails."""
    done = subprocess.run(
        command, cwd=cwd, input=stdin.encode(), stdout=subprocess.PIPE
    )
    if done.returncode != 0:
        line = shlex.join(map(str, command))
        sys.exit(f"`{line}` has failed with status {done.returncode}")
    return os.fsdecode(done.stdout).strip()


def git(*arguments: str, cwd: Path = ROOT) -> str:
    return output_of("git", *arguments, cwd=cwd)


def changed_paths(revision: str) -> list[str]:
    """Returns the files that differ from this commit, including untracked ones, and both names of a moved file."""
    paths = git("diff", "--name-only", "-z", "--no-renames", revision, "--")
    paths += git("ls-files", "-z", "--others", "--exclude-standard")
    return paths.split("\0")[:-1]


def cargo_packages() -> Any:
    metadata = output_of("cargo", "metadata", "--no-deps", "--format-version=1")
    return json.loads(metadata)["packages"]


@contextmanager
def process_group(
    command: list[str], **options: Any
) -> Iterator[subprocess.Popen[str]]:
    """Starts a command in a session of its own. In the end, it kills all that is left of it, which would disturb later tests."""
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, start_new_session=True, text=True, **options
    )
    try:
        yield process
    finally:
        kill_group(process)
        process.wait()


def kill_group(process: subprocess.Popen[str], number: int = signal.SIGKILL) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)
