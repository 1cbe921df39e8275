"""Goal: neither a blocked log, nor a hung file, nor the thread limit holds up the loss signal, and the remedies cost a healthy process nothing."""

import asyncio
import contextlib
import contextvars
import logging
import os
import pathlib
import queue
import ssl
import sys
import tempfile
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from processes import BOUND_SECONDS, Server, binary
from support.certificates import create_certificate
from support.commands import run
from support.paths import ROOT
from support.pauses import pause, wait_for

CLIENT = ROOT / "clients/python"
sys.path.insert(0, str(CLIENT / "src"))

import ticketlock  # noqa: E402

LOG = logging.getLogger("ticketlock")


@contextlib.contextmanager
def thread_limit() -> Iterator[None]:
    """No thread can start, because no stack is that large. Unlike RLIMIT_NPROC, this also applies to root."""
    size = threading.stack_size(2**60)
    try:
        yield
    finally:
        threading.stack_size(size)


@contextlib.contextmanager
def hanging(file: pathlib.Path) -> Iterator[None]:
    """Replaces the file with a FIFO that has no writer. Afterwards, it restores the file and ends the pending reads."""
    saved = file.rename(file.with_suffix(".saved"))
    fifo = file.with_suffix(".fifo")
    os.mkfifo(fifo)
    os.link(fifo, file)
    try:
        yield
    finally:
        saved.replace(file)
        os.close(os.open(fifo, os.O_RDWR))
        fifo.unlink()


class Handler(logging.Handler):
    """Collects records while `is_open` is set, and blocks otherwise."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []
        self.is_open = threading.Event()
        self.is_open.set()

    def emit(self, record: logging.LogRecord) -> None:
        self.is_open.wait()
        self.records.append(record)

    def messages(self) -> list[str]:
        return [record.getMessage() for record in self.records]


class BlockageTest(unittest.TestCase):
    def setUp(self) -> None:
        self.earlier_threads = set(threading.enumerate())
        self.handler = Handler()
        LOG.addHandler(self.handler)
        self.addCleanup(LOG.removeHandler, self.handler)
        self.server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(self.server.grpc))
        self.other = self.enterContext(ticketlock.Client(self.server.grpc))
        self.other.get("k")
        self.losses = queue.Queue()
        self.addCleanup(self.handler.is_open.set)

    def lock(self, key: str, **options: object) -> ticketlock.Lock:
        options.setdefault("on_lost", lambda _: self.losses.put(key))
        return self.client.lock(key, **options)

    def take_away(self, *locks: ticketlock.Lock) -> None:
        for lock in locks:
            self.other.unlock_token(lock.key, lock.fencing_token)

    def expect_losses(self, *keys: str) -> None:
        told = [self.losses.get(timeout=BOUND_SECONDS) for _ in keys]
        self.assertCountEqual(told, keys)

    def expect_records(self, count: int) -> None:
        wait_for("the records", lambda: len(self.handler.records) >= count)

    def add_filter(self, function: Callable[[logging.LogRecord], object]) -> None:
        LOG.addFilter(function)
        self.addCleanup(LOG.removeFilter, function)

    def client_threads(self) -> list[threading.Thread]:
        threads = set(threading.enumerate()) - self.earlier_threads
        return [thread for thread in threads if thread.name == "ticketlock"]


class LogTest(BlockageTest):
    def test_a_blocked_handler_delays_neither_losses_nor_other_locks(self) -> None:
        locks = [self.lock(key) for key in ("first", "second", "kept")]
        self.handler.is_open.clear()
        for lock in locks[:2]:
            self.take_away(lock)
            self.expect_losses(lock.key)
        locks[2].extend()

        def work(lock: ticketlock.Lock, stop: threading.Event) -> None:
            self.take_away(lock)
            self.losses.put(stop.wait(BOUND_SECONDS) and "third")

        self.assertRaises(ticketlock.Error, self.client.run, "third", work)
        self.expect_losses("third")

        opened_at = time.time()
        self.handler.is_open.set()
        self.expect_records(3)
        for record, key in zip(
            self.handler.records, ("first", "second", "third"), strict=True
        ):
            self.assertIn(key, record.getMessage())
            self.assertLess(record.created, opened_at)
            self.assertEqual(
                (record.name, record.levelname, record.funcName),
                ("ticketlock", "WARNING", "on_lost"),
            )

    def test_the_waits_for_many_records_share_one_budget(self) -> None:
        # With 50 ms for each record, the last signal would come after 50 s.
        keys = [str(number) for number in range(1000)]
        locks = [self.lock(key, ttl=600) for key in keys]
        self.handler.is_open.clear()
        self.take_away(*locks)
        wait_for("all signals", lambda: self.losses.qsize() == len(keys))

    def test_a_blocked_filter_does_not_delay_a_loss(self) -> None:
        self.add_filter(lambda _: self.handler.is_open.wait())
        self.handler.is_open.clear()
        self.take_away(self.lock("k"))
        self.expect_losses("k")

    def test_a_failing_callback_does_not_wait_for_the_log(self) -> None:
        self.handler.is_open.clear()
        self.take_away(self.lock("a", on_lost=lambda _: 1 / 0), self.lock("b"))
        self.expect_losses("b")
        self.handler.is_open.set()
        self.expect_records(3)
        errors = [it.exc_info[0] for it in self.handler.records if it.exc_info]
        self.assertEqual(errors, [ZeroDivisionError])

    def test_a_failing_filter_costs_neither_the_signal_nor_later_records(self) -> None:
        errors = [ValueError(), SystemExit()]

        def fail(record: logging.LogRecord) -> bool:
            if record.levelname == "WARNING" and errors:
                raise errors.pop()
            return True

        self.add_filter(fail)
        for key in ("first", "second", "third"):
            self.take_away(self.lock(key))
            self.expect_losses(key)
        self.expect_records(2)
        self.assertIs(self.handler.records[0].exc_info[0], ValueError)
        self.assertIn("third", self.handler.messages()[1])

    def test_a_full_queue_drops_records_and_reports_how_many(self) -> None:
        self.enterContext(mock.patch("ticketlock._logs._RECORDS_MAX", 3))
        self.handler.is_open.clear()
        self.take_away(*map(self.lock, "abcde"))
        self.expect_losses(*"abcde")
        self.handler.is_open.set()
        self.expect_records(4)
        self.assertRegex(self.handler.messages()[3], "^dropped 2 log records")

    def test_a_healthy_log_has_the_loss_before_the_signal(self) -> None:
        # A busy machine can stall the log thread for longer than the real limit.
        self.enterContext(mock.patch("ticketlock._logs._WAIT_SECONDS", BOUND_SECONDS))
        self.add_filter(lambda _: pause(0.02) or True)
        lock = self.lock(
            "k", on_lost=lambda _: self.losses.put(self.handler.messages())
        )
        self.take_away(lock)
        self.assertEqual(self.losses.get(timeout=BOUND_SECONDS), [str(lock.lost())])

    def test_a_filter_sees_each_record_once_and_in_its_context(self) -> None:
        variable = contextvars.ContextVar("variable", default=None)
        seen = []
        self.add_filter(lambda _: seen.append(variable.get()) or True)

        def on_lost(_: object) -> None:
            variable.set("callback")
            raise ValueError

        self.take_away(self.lock("k", on_lost=on_lost))
        self.expect_records(2)
        self.assertEqual(seen, [None, "callback"])

    def test_callers_and_asyncio_log_on_their_own_thread(self) -> None:
        threads = []
        self.add_filter(lambda _: threads.append(threading.current_thread()))

        async def lose() -> None:
            async with ticketlock.aio.Client(self.server.grpc) as client:
                lock = await client.lock("k")
                self.take_away(lock)
                await lock.lost()

        asyncio.run(lose())
        unverified = ssl.create_default_context()
        unverified.check_hostname = False
        ticketlock.Client("https://localhost:1", ssl_context=unverified)
        self.assertEqual(threads, [threading.current_thread()] * 2)


class ThreadLimitTest(BlockageTest):
    def test_several_losses_are_signalled_and_later_logged(self) -> None:
        locks = [self.lock(key) for key in "abc"]
        with thread_limit():
            self.assertRaises(RuntimeError, threading.Thread().start)
            self.take_away(*locks)
            self.expect_losses(*"abc")
        self.expect_records(3)

    def test_a_first_lock_that_is_acquired_at_the_limit_is_signalled(self) -> None:
        self.client.get("k")
        with thread_limit():
            self.take_away(self.lock("k"))
            self.expect_losses("k")

    def test_the_spare_does_not_take_the_thread_that_a_connection_needs(self) -> None:
        self.other.close()
        wait_for("the end of all threads", lambda: not self.client_threads())
        start = threading.Thread.start

        def start_at_most_two(thread: threading.Thread) -> None:
            if len(self.client_threads()) >= 2:
                raise RuntimeError("can't start new thread")
            start(thread)

        with mock.patch.object(threading.Thread, "start", start_at_most_two):
            self.lock("k", ttl=2, auto_renew=False, wait_timeout=BOUND_SECONDS)
            self.expect_losses("k")

    def test_close_calls_on_lost_and_writes_the_log(self) -> None:
        lost, _ = map(self.lock, "ab")
        with thread_limit():
            self.take_away(lost)
            self.expect_losses("a")
            self.client.close()
            self.expect_losses("b")
            self.assertEqual(self.handler.messages(), [str(lost.lost())])

    def test_no_exception_ends_the_callbacks(self) -> None:
        def cancel(_: object) -> None:
            raise asyncio.CancelledError

        for limit in (contextlib.nullcontext, thread_limit):
            locks = [self.lock("a", on_lost=cancel), self.lock("b")]
            with limit():
                self.take_away(*locks)
                self.expect_losses("b")

    def test_threads_start_on_demand_and_end_with_close(self) -> None:
        self.other.close()
        self.client.lock("plain")
        wait_for(
            "the event loop and the spare", lambda: len(self.client_threads()) == 2
        )
        self.lock("k", ttl=1, auto_renew=False)
        self.expect_losses("k")
        self.client.close()
        wait_for("the end of all threads", lambda: not self.client_threads())


class FileTest(BlockageTest):
    def setUp(self) -> None:
        super().setUp()
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.token_file = self.folder / "token"
        self.token_file.write_text("unknown")
        # Runs the calls that a hung file could block for good.
        self.pool = self.enterContext(ThreadPoolExecutor())

    def connect(self, url: str, **options: object) -> None:
        self.client = self.enterContext(ticketlock.Client(url, **options))

    def serve_with_tokens(self, *names: str) -> list[str]:
        access = self.folder / "access"
        access.write_text('[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect"]\n')
        command = [binary("TICKETLOCK_BIN"), "new-token", "--access", access]
        tokens = [run(*command, name).stdout for name in names]
        self.server = self.enterContext(Server("--access", access))
        return tokens

    def slow_down_reads(self) -> None:
        read_text = pathlib.Path.read_text

        def read_slowly(*arguments: object, **options: object) -> str:
            pause(0.3)
            return read_text(*arguments, **options)

        self.enterContext(mock.patch.object(pathlib.Path, "read_text", read_slowly))

    def identity(self) -> str:
        key = os.urandom(8).hex()
        self.client.lock(key)
        return self.client.get(key).holders[0].owner.partition("/")[0]

    def test_a_hung_token_file_delays_neither_renewals_nor_a_loss(self) -> None:
        self.connect(self.server.grpc, token_file=self.token_file)
        kept = self.lock("kept")
        with hanging(self.token_file):
            # The client tries to reread the file every second.
            self.lock("k", ttl=4, auto_renew=False)
            while self.losses.empty():
                self.pool.submit(kept.extend).result(BOUND_SECONDS)
                pause(0.1)
            self.expect_losses("k")
            # Two event loops, their spare threads, the log thread, and a single read.
            wait_for("six threads", lambda: len(self.client_threads()) == 6)

    def test_a_client_connects_while_a_tls_file_hangs(self) -> None:
        ca, key = self.folder / "ca.pem", self.folder / "own.key"
        cert = self.folder / "own.pem"
        create_certificate(cert, key)
        ca.write_bytes(cert.read_bytes())
        server = self.enterContext(Server("--tls-cert", cert, "--tls-key", key))
        url = "https://" + server.grpc.rpartition("/")[2]
        own_cert, own_key = self.folder / "cert.pem", self.folder / "key.pem"
        create_certificate(own_cert, own_key)
        for file in (ca, own_cert, own_key):
            self.connect(url, ca=ca, cert=own_cert, cert_key=own_key)
            with hanging(file):
                self.assertFalse(self.client.get("k").holders)

    def test_a_slow_file_still_rotates_the_token(self) -> None:
        first, second = self.serve_with_tokens("first", "second")
        self.token_file.write_text(first)
        self.connect(self.server.grpc, token_file=self.token_file)
        self.assertEqual(self.identity(), "first")
        self.slow_down_reads()
        self.token_file.write_text(second)
        wait_for("the new token", lambda: self.identity() == "second")

    def test_an_idle_client_gets_past_its_expired_token_if_the_file_is_slow(
        self,
    ) -> None:
        (token,) = self.serve_with_tokens("first")
        self.connect(self.server.grpc, token_file=self.token_file)
        self.slow_down_reads()
        self.token_file.write_text(token)
        self.assertEqual(self.identity(), "first")

    def test_a_wrong_token_is_reported_although_the_file_is_slow(self) -> None:
        self.serve_with_tokens("first")
        self.connect(self.server.grpc, token_file=self.token_file)
        self.slow_down_reads()
        self.assertRaisesRegex(ticketlock.Error, "^UNAUTHENTICATED", self.identity)

    def test_the_token_rotates_at_the_thread_limit(self) -> None:
        first, second = self.serve_with_tokens("first", "second")
        self.token_file.write_text(first)
        self.connect(self.server.grpc, token_file=self.token_file)
        self.assertEqual(self.identity(), "first")
        with thread_limit():
            self.token_file.write_text(second)
            wait_for("the new token", lambda: self.identity() == "second")

    def test_a_hung_read_does_not_borrow_the_spare_that_on_lost_needs(self) -> None:
        self.other.close()
        self.connect(self.server.grpc, token_file=self.token_file)
        kept = self.lock("kept")
        with thread_limit(), hanging(self.token_file):
            self.lock("k", ttl=3, auto_renew=False)
            wait_for("the loss", lambda: kept.extend() or not self.losses.empty())
            self.expect_losses("k")

    def test_the_previous_token_is_used_at_the_thread_limit(self) -> None:
        self.connect(self.server.grpc, token_file=self.token_file)
        lock = self.lock("kept")
        with thread_limit():
            self.lock("k", ttl=2, auto_renew=False)
            self.expect_losses("k")
            lock.unlock()


class ProcessTest(unittest.TestCase):
    def check(self, program: str, *lines: str) -> None:
        with Server() as server:
            environment = {
                **os.environ,
                "TICKETLOCK_ENDPOINT": server.grpc,
                "PYTHONPATH": f"{CLIENT}/src:{CLIENT}/tests:{ROOT}/tests/python",
            }
            # Python warns about each fork of a process with threads.
            options = ["-W", "ignore::DeprecationWarning", "-m", "blockages"]
            done = run(sys.executable, *options, program, env=environment)
        self.assertEqual((done.stdout.splitlines(), done.stderr), (list(lines), ""))

    def test_the_exit_does_not_wait_for_idle_threads(self) -> None:
        self.check("idle_threads", "logged")

    def test_the_exit_waits_for_callbacks_at_the_thread_limit(self) -> None:
        self.check("slow_callbacks_at_thread_limit", "told", "told")
        self.check("slow_callbacks_at_thread_limit_in_child", "told", "told")

    def test_the_exit_waits_for_a_thread_that_a_callback_has_started(self) -> None:
        self.check("thread_of_callback", "cleaned up")

    def test_close_calls_on_lost_in_an_exit_handler(self) -> None:
        self.check("close_in_atexit", "told")

    def test_the_exit_waits_for_a_slow_log(self) -> None:
        self.check("slow_log", *["logged"] * 3)
        self.check("slow_log_in_child", *["logged"] * 6)
        self.check("log_at_thread_limit", "logged")

    def test_the_exit_does_not_wait_for_a_blocked_log(self) -> None:
        self.check("blocked_log", "told")

    def test_the_exit_has_one_deadline_for_all_records(self) -> None:
        self.check("long_backlog", "prompt: True")

    def test_gevent(self) -> None:
        self.check("busy_greenlets", "1 True")
        self.check("blocked_log_with_greenlets", "told")
        self.check("slow_log_with_greenlets", *["logged"] * 3)
        self.check("fork_with_greenlets", "logged")
