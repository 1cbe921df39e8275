"""The program of the guide to stubs only works under its lock, and leaves no lock behind."""

import os
import re
import signal

from support.pauses import pause, wait_for

from manual.examples import LocalTest, Terminal, blocks, shown_commands

GUIDE = "docs/guides/stubs.md"
KEY = "jobs/daily"
(PROGRAM,) = blocks(GUIDE, "python")
(COMMANDS,) = blocks(GUIDE, "console")
# The default time for which the server keeps a request without a stream.
GRACE_SECONDS = 10


class PrintedProgramTest(LocalTest):
    def test_the_guide_shows_the_output_of_its_program(self) -> None:
        (self.folder / "client.py").write_text(PROGRAM)
        self.check_console(COMMANDS)


class ControlledWorkTest(LocalTest):
    """The work of the program lasts until `end_work`."""

    def setUp(self) -> None:
        super().setUp()
        *preparations, _ = shown_commands(COMMANDS)
        for shown in preparations:
            self.output_of(shown.command)

        os.mkfifo(self.folder / "wake")
        code = re.sub(r"\S.* Your work\.", 'open("wake").read()', PROGRAM)
        (self.folder / "client.py").write_text(code)

    def start_copy(self) -> Terminal:
        return self.start("exec python3 client.py", PYTHONPATH="gen")

    def start_waiter(self) -> Terminal:
        copy = self.start_copy()
        self.assertIsNotNone(self.wait_for_ticket(KEY, copy))
        return copy

    def await_work(self, copy: Terminal) -> int:
        return int(copy.expect(r"^working with token (\d+)$")[1])

    def end_work(self, copy: Terminal) -> None:
        self.output_of("echo >wake")
        status, output = copy.finish()
        self.assertEqual(status, 0, output)

    def tokens(self) -> list[int]:
        return [int(holder["fencing_token"]) for holder in self.show(KEY)["holders"]]

    def check_no_work(self, result: tuple[int, str], message: str) -> None:
        status, output = result
        self.assertEqual(status, 1, output)
        self.assertIn(message, output)
        self.assertNotIn("working", output)

    def test_two_copies_take_turns_although_the_first_drops_its_stream(self) -> None:
        first = self.start_copy()
        token = self.await_work(first)
        second = self.start_waiter()
        wait_for(
            "the end of the stream",
            lambda: not self.show(KEY)["holders"][0]["connected"],
        )

        pause(GRACE_SECONDS + 1)
        self.assertEqual(self.tokens(), [token])

        self.end_work(first)
        self.assertGreater(self.await_work(second), token)
        self.end_work(second)
        self.assertEqual(self.tokens(), [])

    def test_sigterm_frees_the_key(self) -> None:
        holder = self.start_copy()
        self.await_work(holder)
        for copy in self.start_waiter(), holder:
            copy.process.terminate()
            status, output = copy.finish()
            self.assertEqual(status, 143, output)
        self.assertEqual(self.tokens(), [])

    def test_neither_a_refusal_nor_an_old_grant_starts_the_work(self) -> None:
        release = self.take(KEY)
        self.check_no_work(self.refuse(KEY, self.start_copy()), "REVOKED")

        stalled = self.start_waiter()
        stalled.process.send_signal(signal.SIGSTOP)
        self.addCleanup(stalled.process.send_signal, signal.SIGCONT)
        self.output_of(release)
        (token,) = self.tokens()
        self.output_of(f"ticketlock force-unlock {KEY} --token {token} --reason test")
        stalled.process.send_signal(signal.SIGCONT)
        self.check_no_work(stalled.finish(), "the lock was lost")
