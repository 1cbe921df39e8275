"""Tests that the line of a waiting `ticketlock lock` fits into one row of its terminal, so that it leaves nothing behind."""

import unicodedata
import unittest

import pexpect

from processes import BOUND_SECONDS, Child, Server, binary
from support.commands import run

ERASE = "\r\x1b[K"


def width(text: str) -> int:
    return sum(
        2 if unicodedata.east_asian_width(letter) == "W" else 1 for letter in text
    )


class WaitingLineTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = Server()
        self.addCleanup(self.server.stop)

    def command(self, name: str, *arguments: str) -> list[str]:
        return [
            binary("TICKETLOCK_BIN"),
            name,
            "--endpoint",
            self.server.grpc,
            *arguments,
        ]

    def on_terminal(self, command: list[str], columns: int = 80) -> pexpect.spawn[str]:
        terminal = pexpect.spawn(
            command[0],
            command[1:],
            dimensions=(24, columns),
            timeout=BOUND_SECONDS,
            encoding="utf-8",
        )
        self.addCleanup(terminal.close, force=True)
        return terminal

    def lines_of_a_wait(self, key: str, columns: int) -> list[str]:
        """Returns all that a job has drawn while it waited."""
        work = ["sh", "-c", "echo ready; exec sleep 1000"]
        with Child(*self.command("lock", key, "--owner", "ann", "--", *work)) as holder:
            holder.expect("ready")
            terminal = self.on_terminal(
                self.command("lock", key, "--", "echo", "deploying"), columns
            )
            terminal.expect_exact("you are next")
            output = f"{terminal.before}{terminal.after}"

        *lines, last = (output + terminal.read()).split(ERASE)
        self.assertEqual(last, "deploying\r\n")
        return lines

    def test_each_line_fits(self) -> None:
        for key, columns in [("deploy/web", 80), ("deploy/api", 60), ("鍵" * 60, 80)]:
            with self.subTest(key=key, columns=columns):
                for line in self.lines_of_a_wait(key, columns):
                    self.assertLess(width(line), columns, line)
                    self.assertNotIn("\n", line)

    def test_a_wide_terminal_shows_everything(self) -> None:
        self.assertNotIn("...", "".join(self.lines_of_a_wait("deploy/web", 200)))

    def test_a_job_that_waits_for_itself_says_so(self) -> None:
        lock = self.command("lock", "deploy/web", "--")
        terminal = self.on_terminal([*lock, *lock, "true"])
        terminal.expect_exact(
            "this command is already running under the same lock and may be waiting for itself"
        )

    def test_the_reason_of_a_freeze_is_complete(self) -> None:
        reason = "no deployments until the database has moved to its new host"
        run(*self.command("freeze", "deploy/", "--for", "1h", "--reason", reason))
        terminal = self.on_terminal(self.command("lock", "deploy/web", "--", "true"))
        terminal.expect_exact(reason)
