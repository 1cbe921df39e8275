"""Goal: interrupted work is no success, and errors survive the ways between processes."""

import asyncio
import contextlib
import copy
import functools
import itertools
import pickle
import signal
import sys
from collections.abc import Callable
from types import FrameType

import uvloop
from processes import Server
from support.cases import TestCase
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
import ticketlock.aio  # noqa: E402

Work = Callable[[], object]


def stop(*_: object) -> None:
    sys.exit()


def stop_without_arguments(number: int, frame: object) -> None:
    del number, frame
    sys.exit(0)


def stop_only_once(number: int, frame: object) -> None:
    del frame
    signal.signal(number, signal.SIG_DFL)
    sys.exit(0)


def stop_after_walking_the_stack(number: int, frame: FrameType | None) -> None:
    while frame:
        frame = frame.f_back
    sys.exit(0)


class Worker:
    def stop(self, number: int, frame: object) -> None:
        signal.signal(number, signal.SIG_IGN)
        stop()


def interrupt(handler: Callable[..., object]) -> None:
    signal.signal(signal.SIGUSR1, handler)
    signal.raise_signal(signal.SIGUSR1)


class ExitTest(TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(self.server.grpc))
        self.keys = map(str, itertools.count())
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.SIG_DFL)

    def check(self, work: Work, *, is_done: bool) -> None:
        """Runs the work as a job in each form that reports an outcome by itself."""

        async def coroutine() -> None:
            work()

        async def run_jobs() -> None:
            async with ticketlock.aio.Client(self.server.grpc) as client:
                with job() as key, self.client.lock(key, once="1"):
                    work()
                with job() as key:
                    self.client.locked(key, once="1")(work)()
                with job() as key:
                    async with client.lock(key, once="1"):
                        work()
                for owner in (client, self.client):
                    with job() as key:
                        await owner.locked(key, once="1")(coroutine)()

        @contextlib.contextmanager
        def job():
            key = next(self.keys)
            with self.assertRaises(SystemExit):
                yield key
            if is_done:
                self.assertRaises(
                    ticketlock.AlreadyDone, self.client.lock, key, once="1"
                )
            else:
                self.client.lock(key, once="1").unlock()

        asyncio.run(run_jobs())

    def test_an_exit_in_a_signal_handler_is_a_failure(self) -> None:
        handlers = (
            stop,
            Worker().stop,
            functools.partial(stop, "first"),
            stop_without_arguments,
            stop_only_once,
            stop_after_walking_the_stack,
        )
        for handler in handlers:
            with self.subTest(handler):
                self.check(functools.partial(interrupt, handler), is_done=False)

    def test_an_exit_in_a_clean_up_hides_no_interruption(self) -> None:
        def work(handler: Callable[..., object]) -> None:
            try:
                interrupt(handler)
            finally:
                sys.exit(0)

        for handler in (stop, signal.default_int_handler):
            self.check(functools.partial(work, handler), is_done=False)

    def test_an_event_loop_under_a_lock_fails_by_its_signal_handler(self) -> None:
        async def work(is_interrupted: bool) -> None:
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, sys.exit)
            if is_interrupted:
                signal.raise_signal(signal.SIGUSR1)
                await asyncio.Event().wait()
            sys.exit()

        for run in (asyncio.run, uvloop.run):
            key = next(self.keys)
            for is_interrupted in (True, False):
                with self.assertRaises(SystemExit), self.client.lock(key, once="1"):
                    run(work(is_interrupted))
            self.assertRaises(ticketlock.AlreadyDone, self.client.lock, key, once="1")

    def test_the_work_may_call_a_handler_itself(self) -> None:
        signal.signal(signal.SIGUSR1, stop)
        self.check(lambda: stop(signal.SIGUSR1, None), is_done=True)

    def test_work_that_begins_after_a_signal_can_succeed(self) -> None:
        interrupt(lambda *_: self.check(stop, is_done=True))
        try:
            interrupt(stop)
        except SystemExit:
            self.check(stop, is_done=True)


class ErrorTest(TestCase):
    def test_a_rebuilt_error_keeps_its_class_reason_and_text(self) -> None:
        kinds = (
            ticketlock.Error,
            ticketlock.Unavailable,
            ticketlock.NotAcquired,
            ticketlock.AlreadyDone,
            ticketlock.LockLost,
        )
        for kind, message in itertools.product(kinds, ("", "ann: stuck")):
            error = kind("REVOKED", message)
            error.metadata = {"field": "key"}
            copies = [
                copy.copy(error),
                copy.deepcopy(error),
                pickle.loads(pickle.dumps(error)),
            ]
            for other in copies:
                self.assertEqual(other.metadata, error.metadata)
            for other in (*copies, type(error)(*error.args)):
                self.assertIs(type(other), kind)
                self.assertEqual(other.reason, "REVOKED")
                self.assertEqual(other.args, error.args)
