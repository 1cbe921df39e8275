"""Reads the examples of the manual, and runs them unchanged: in a network of their own, with a server at the default address."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from processes import BOUND_SECONDS, Child, binary
from support.paths import ROOT, TARGET
from support.pauses import wait_for

NEW_NETWORK = [
    "unshare",
    "--user",
    "--map-root-user",
    "--net",
    "sh",
    "-ec",
    'ip link set lo up; exec "$@"',
    "sh",
]


def section(page: str, heading: str) -> str:
    """Returns the text below a heading of the second level, with its subsections."""
    _, below = (ROOT / page).read_text().split(f"\n## {heading}\n")
    return below.split("\n## ")[0]


def blocks(page: str, language: str, heading: str | None = None) -> list[str]:
    """Returns the code blocks of a page, or of one of its sections. The path is relative to the repository."""
    text = section(page, heading) if heading else (ROOT / page).read_text()
    return re.findall(rf"```{language}(?:,\w+)?\n(.*?)```", text, re.DOTALL)


def on_terminal(script: str, columns: int = 140) -> str:
    """Returns a command that runs a script on a pseudo-terminal, and prints what that receives."""
    with_size = f"stty cols {columns} rows 50; {script}"
    return f"script --quiet --return --command {shlex.quote(with_size)} /dev/null"


def zone_at_noon() -> str:
    """Returns a value for TZ in which it is about noon, so that the date does not change during a test."""
    return f"TEST{time.gmtime().tm_hour - 12:+}"


class Terminal(Child):
    """A shell that runs a script. Its end also ends the processes that the script has started."""

    def finish(self, seconds: float = BOUND_SECONDS) -> tuple[int, str]:
        """Waits for the end of the script, and returns its status and all its output."""
        status = self.process.wait(seconds)
        self.stop()
        while (line := self._lines.get()) is not None:
            self.seen.append(line)
        return status, "\n".join(self.seen)

    def stop(self) -> int:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGTERM)
        return super().stop()


class ManualTest(unittest.TestCase):
    """Provides a folder that has the `proto` and `target/debug` of the repository, and the tools of the tests in the PATH."""

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        program = Path(binary("TICKETLOCK_BIN"))
        (self.folder / "target").mkdir()
        (self.folder / "target/debug").symlink_to(program.parent)
        (self.folder / "proto").symlink_to(ROOT / "proto")
        path = [
            program.parent,
            Path(sys.executable).parent,
            TARGET / "tools/bin",
            os.environ["PATH"],
        ]
        self.variables = {
            "PATH": os.pathsep.join(map(str, path)),
            "HOME": str(self.folder),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        self.server = self.enterContext(
            Child(*NEW_NETWORK, program, "serve", cwd=self.folder, env=self.variables)
        )
        self.server.expect("listening")

    def start(self, script: str, **variables: str) -> Terminal:
        enter = [
            "nsenter",
            f"--target={self.server.process.pid}",
            "--user",
            "--net",
            "--preserve-credentials",
        ]
        options = {
            "cwd": self.folder,
            "env": self.variables | variables,
            "stdin": subprocess.DEVNULL,
            "start_new_session": True,
        }
        return self.enterContext(Terminal(*enter, "bash", "-c", script, **options))

    def output_of(self, script: str, **variables: str) -> str:
        """Runs a script that has to succeed."""
        status, output = self.start(script, **variables).finish()
        self.assertEqual(status, 0, f"{script}\n{output}")
        return output

    def take(self, key: str) -> str:
        """Takes a lock for another owner, and returns the command that releases it."""
        token = self.output_of(
            f"ticketlock lock {key} --detach --no-wait --quiet --ttl 10m --owner other"
        )
        return f"ticketlock unlock {key} --token {token}"

    def wait_for_ticket(self, key: str, example: Terminal) -> str | None:
        """Returns the ticket with which the example waits for a key, or `None` if the example ends first."""
        ask = (
            f"curl -sS localhost:8476/v1/locks/{key} | jq -r '.lock.waiters[]?.ticket'"
        )
        wait_for(
            f"a request for {key}",
            lambda: example.process.poll() is not None or self.output_of(ask),
        )
        return self.output_of(ask) or None

    def refuse(self, key: str, example: Terminal) -> tuple[int, str]:
        """Removes the example from the queue of a key that is taken, unless it gives up by itself. Returns its status and output."""
        if ticket := self.wait_for_ticket(key, example):
            self.output_of(f"ticketlock cancel {key} --ticket {ticket} --reason test")
        return example.finish()
