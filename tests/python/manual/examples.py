"""Reads the examples of the manual, and runs them unchanged on one of the servers in sites.py."""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import time
import unittest
from typing import Any, NamedTuple

from processes import BOUND_SECONDS, Child
from support.paths import ROOT, TARGET
from support.pauses import wait_for

from manual.sites import LocalSite, TeamSite

RUN_POSTGRES = """import signal, sys
from support.postgres import empty_postgres
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with empty_postgres() as url:
    print(url, flush=True)
    signal.pause()"""


def section(page: str, heading: str) -> str:
    """Returns the text below a heading of the second level, with its subsections."""
    _, below = (ROOT / page).read_text().split(f"\n## {heading}\n")
    return below.split("\n## ")[0]


def blocks(page: str, language: str, heading: str | None = None) -> list[str]:
    """Returns the code blocks of a page, or of one of its sections. The path is relative to the repository."""
    text = section(page, heading) if heading else (ROOT / page).read_text()
    return re.findall(rf"```{language}(?:,\w+)?\n(.*?)```", text, re.DOTALL)


class Shown(NamedTuple):
    """A command of a `console` block, and the output that the page shows below it."""

    command: str
    output: str


def shown_commands(block: str) -> list[Shown]:
    """Splits a `console` block at its prompts. A command continues after a backslash."""
    pattern = r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)"
    return [Shown(*parts) for parts in re.findall(pattern, block, re.MULTILINE)]


def scripts(page: str) -> list[str]:
    """Returns what a reader types for each block of shell on a page, without prompts and output."""
    return [
        "".join(f"{shown.command}\n" for shown in shown_commands(block)) or block
        for block in blocks(page, "(?:sh|bash|console)")
    ]


def without_variable_parts(output: str) -> str:
    """Replaces what differs between two runs: owners, the id of the store, times, durations, numbers other than 0 to 4, and padding."""
    for pattern, replacement in [
        (r'[\w.-]+@[\w.:-]*\w|"[\w+/]{22}=="', "NAME"),
        (r"\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun)\b", "DAY"),
        (r"\d{4}-\d\d-\d\d([T ]\d\d:[\d:.]*\d(Z| UTC| ?[+-]\d\d:\d\d)?)?", "TIME"),
        (r"\b\d[\d.]*(days?|[dhm]|[mµu]?s)( ?\d+([hm]|m?s))*\b", "NUMBER"),
        (r"\b\d[\d.]+|\b[5-9]\b", "NUMBER"),
    ]:
        output = re.sub(pattern, replacement, output)
    return "\n".join(" ".join(line.split()) for line in output.strip().splitlines())


def check_output(shown: str, output: str) -> None:
    """Compares an output with the one on a page, except for its variable parts. On the page, `…` stands for any text."""
    parts = without_variable_parts(shown).split("…")
    pattern = ".*".join(map(re.escape, parts))
    if not re.fullmatch(pattern, without_variable_parts(output), re.DOTALL):
        raise AssertionError(f"the page shows:\n{shown}\nbut the output is:\n{output}")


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
    """Runs scripts on the server that `init` makes, in a folder that has the `proto` and `target/debug` of the repository."""

    site_type: type[LocalSite] = TeamSite

    def setUp(self) -> None:
        self.site = self.site_type(self.enterContext(contextlib.ExitStack()))
        self.folder = self.site.folder
        self.variables = self.site.variables
        (self.folder / "target").mkdir()
        (self.folder / "target/debug").symlink_to(self.site.program.parent)
        (self.folder / "proto").symlink_to(ROOT / "proto")

    def start(self, script: str, **variables: str) -> Terminal:
        terminal = Terminal(
            *self.site.shell(script),
            env=self.variables | variables,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        return self.enterContext(terminal)

    def start_postgres(self) -> str:
        """Returns the URL of an empty database in the network of the test."""
        database = self.start(
            shlex.join(["python3", "-c", RUN_POSTGRES]),
            PYTHONPATH=str(ROOT / "tests/python"),
            CARGO_TARGET_DIR=str(TARGET),
        )
        return database.expect("postgres://.*", 120)[0]

    def output_of(self, script: str, **variables: str) -> str:
        """Runs a script that has to succeed."""
        status, output = self.start(script, **variables).finish()
        self.assertEqual(status, 0, f"{script}\n{output}")
        return output

    def check_console(self, block: str, **variables: str) -> None:
        """Runs each command of a `console` block. It has to succeed, and to print what the block shows."""
        commands = shown_commands(block)
        self.assertTrue(commands, block)
        for command, shown in commands:
            check_output(shown, self.output_of(command, **variables))

    def take(self, key: str) -> str:
        """Takes a lock for another owner, and returns the command that releases it."""
        token = self.output_of(
            f"ticketlock lock {key} --detach --no-wait --quiet --ttl 10m --owner other"
        )
        return f"ticketlock unlock {key} --token {token}"

    def show(self, key: str) -> dict[str, Any]:
        return json.loads(self.site.run(f"ticketlock show {key} -o json"))

    def wait_for_ticket(self, key: str, example: Terminal) -> str | None:
        """Returns the ticket with which the example waits for a key, or `None` if the example ends first."""
        wait_for(
            f"a request for {key}",
            lambda: example.process.poll() is not None or self.show(key)["waiters"],
        )
        waiters = self.show(key)["waiters"]
        return str(waiters[0]["ticket"]) if waiters else None

    def refuse(self, key: str, example: Terminal) -> tuple[int, str]:
        """Removes the example from the queue of a key that is taken, unless it gives up by itself. Returns its status and output."""
        if ticket := self.wait_for_ticket(key, example):
            self.output_of(f"ticketlock cancel {key} --ticket {ticket} --reason test")
        return example.finish()


class LocalTest(ManualTest):
    """For the first steps, which come before `init`, and for pages that set up servers of their own."""

    site_type = LocalSite
