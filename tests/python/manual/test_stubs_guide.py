"""The program that calls the recipe in the guide to stubs only works under its lock, and leaves no lock behind."""

import os
import re
import signal

from stub_examples.scene import count_renewals
from support.paths import ROOT
from support.pauses import pause, wait_for

from manual.examples import LocalTest, Terminal, blocks

GUIDE = "docs/guides/stubs.md"
KEY = "jobs/daily"
SECTION = "Add timeouts and failover with the recipe"
(PROGRAM,) = blocks(GUIDE, "python", SECTION)
(GENERATE,) = blocks(GUIDE, "sh", SECTION)
(COMMANDS,) = blocks(GUIDE, "console", SECTION)
# The default time for which the server keeps a request without a stream.
GRACE_SECONDS = 10
# From this age of its request on, the program renews a grant before it starts to work.
LATE_SECONDS = 1
THREADS = """
from concurrent.futures import ThreadPoolExecutor
from locks import with_lock

def work(token, renew):
    print("enter", token, flush=True)
    open("wake").read()
    renew()
    print("leave", token, flush=True)
    return token

tokens = ThreadPoolExecutor(8).map(lambda _: with_lock("jobs/daily", work), range(8))
print("results", *sorted(tokens))
"""


class PrintedProgramTest(LocalTest):
    def test_the_guide_shows_the_output_of_its_program(self) -> None:
        (self.folder / "examples").symlink_to(ROOT / "examples")
        self.output_of(GENERATE)
        (self.folder / "job.py").write_text(PROGRAM)
        self.check_console(COMMANDS)


class ControlledWorkTest(LocalTest):
    """The work of the program lasts until `end_work`."""

    def setUp(self) -> None:
        super().setUp()
        (self.folder / "examples").symlink_to(ROOT / "examples")
        self.output_of(GENERATE)
        os.mkfifo(self.folder / "wake")
        code = re.sub(r"\S.* Your work\.", 'open("wake").read()', PROGRAM)
        (self.folder / "job.py").write_text(code)

    def start_copy(self) -> Terminal:
        return self.start("exec python3 job.py", PYTHONPATH="gen")

    def edit_program(self, old: str, new: str, file: str = "job.py") -> None:
        program = self.folder / file
        self.assertIn(old, program.read_text())
        program.write_text(program.read_text().replace(old, new))

    def force_unlock(self) -> None:
        (token,) = self.tokens()
        self.output_of(f"ticketlock force-unlock {KEY} --token {token} --reason test")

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

    def await_waiters(self, count: int) -> None:
        wait_for(f"{count} waiters", lambda: len(self.show(KEY)["waiters"]) == count)

    def check_no_work(self, result: tuple[int, str], message: str) -> None:
        status, output = result
        self.assertEqual(status, 1, output)
        self.assertRegex(output, f"NotAcquired: .*{message}")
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

    def test_eight_threads_take_turns(self) -> None:
        service = self.start('exec python3 -c "$CODE"', CODE=THREADS, PYTHONPATH="gen")
        tokens = []
        for waiting in reversed(range(8)):
            tokens.append(service.expect(r"^enter (\d+)$")[1])
            self.await_waiters(waiting)
            self.output_of("echo >wake")

        status, output = service.finish()
        self.assertEqual(status, 0, output)
        turns = [f"{event} {token}" for token in tokens for event in ("enter", "leave")]
        self.assertEqual(output.splitlines(), [*turns, f"results {' '.join(tokens)}"])
        self.assertEqual(self.tokens(), [])

    def test_a_prompt_grant_is_not_renewed(self) -> None:
        """On a loaded machine, a grant can be late, so this takes several attempts."""

        def starts_without_renewal() -> bool:
            before = count_renewals(self.site)
            copy = self.start_copy()
            self.await_work(copy)
            after = count_renewals(self.site)
            self.end_work(copy)
            return after == before

        wait_for("a start without a renewal", starts_without_renewal)

    def test_an_expired_grant_starts_no_work(self) -> None:
        self.edit_program("TTL_SECONDS = 60", "TTL_SECONDS = 1", "gen/locks.py")
        release = self.take(KEY)
        stalled = self.start_waiter()
        stalled.process.send_signal(signal.SIGSTOP)
        self.addCleanup(stalled.process.send_signal, signal.SIGCONT)
        self.output_of(release)
        self.output_of(f"ticketlock wait {KEY}")
        stalled.process.send_signal(signal.SIGCONT)
        self.check_no_work(stalled.finish(), "the lock was lost")

    def test_a_loss_is_reported_by_the_renewal_or_else_by_the_unlock(self) -> None:
        for renews in True, False:
            if not renews:
                self.edit_program("    renew()  #", "    #")
            holder = self.start_copy()
            self.await_work(holder)
            self.force_unlock()
            self.output_of("echo >wake")
            status, output = holder.finish()
            self.assertEqual(status, 1, output)
            self.assertIn("LockError: the lock was lost", output)
            self.assertEqual("second step" in holder.seen, not renews, output)

    def test_an_unreachable_server_counts_as_not_acquired(self) -> None:
        self.edit_program("timeout=90", "timeout=1")
        self.site.server.stop()
        self.check_no_work(self.start_copy().finish(), "Connection refused")

    def test_a_failed_unlock_does_not_replace_the_exception_of_the_work(self) -> None:
        self.edit_program("monotonic() + 35", "monotonic() + 2", "gen/locks.py")
        self.edit_program("renew()  #", 'raise ValueError("from the work")  #')
        holder = self.start_copy()
        self.await_work(holder)
        self.site.server.stop()
        self.output_of("echo >wake")
        status, output = holder.finish()
        self.assertEqual(status, 1, output)
        self.assertEqual(output.splitlines()[-1], "ValueError: from the work")

    def test_the_wait_is_limited(self) -> None:
        self.edit_program("timeout=90", "timeout=1")
        self.take(KEY)
        message = (
            r"REFUSED_REASON_WAIT_TIMEOUT \(held by other with fencing token \d+\)"
        )
        self.check_no_work(self.start_copy().finish(), message)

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
        self.force_unlock()
        pause(LATE_SECONDS)
        stalled.process.send_signal(signal.SIGCONT)
        self.check_no_work(stalled.finish(), "the lock was lost")
