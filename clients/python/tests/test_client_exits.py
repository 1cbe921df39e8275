"""Goal: interrupted work is no success, and errors survive the ways between processes."""

import asyncio
import contextlib
import copy
import functools
import itertools
import pickle
import signal
import sys
import threading
import traceback
import unittest
from collections.abc import Callable
from types import FrameType
from unittest import mock

import uvloop
from processes import BOUND_SECONDS, Server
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


class ExitTest(unittest.TestCase):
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


class Interruption(Exception):
    """What a signal handler raises, such as Celery's `SoftTimeLimitExceeded`."""


def interrupt_at(
    position: int, function: Work, skipped: Callable[[FrameType], bool]
) -> BaseException | None:
    """Raises in `function` before its bytecode number `position`, as a signal handler can. Returns the exception, or `None` if
    `function` has fewer bytecodes.
    """
    positions = itertools.count()
    error = KeyboardInterrupt() if position % 2 else Interruption()

    def trace(frame: FrameType, event: str, _: object) -> object:
        frame.f_trace_opcodes = True
        if event == "opcode" and not skipped(frame) and next(positions) == position:
            raise error
        return trace

    sys.settrace(trace)
    try:
        function()
    except KeyboardInterrupt, Exception:
        assert error.__traceback__, "another error"
    finally:
        sys.settrace(None)
    return error if error.__traceback__ else None


class InterruptionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(self.server.grpc))
        self.other = self.enterContext(ticketlock.Client(self.server.grpc))
        self.client.get("k")
        # An exception in a finalizer is only printed.
        self.enterContext(mock.patch("sys.unraisablehook"))

    def check(self, call: Callable[[str], object], skipped=lambda _: False) -> None:
        # The first call fills caches, so it has other bytecodes.
        call("first")
        # The application may keep an exception, and with it the frames of the call.
        errors = []
        keys = (f"k/{number}" for number in itertools.count())
        while error := interrupt_at(
            len(errors), functools.partial(call, next(keys)), skipped
        ):
            errors.append(error)
        self.assertGreater(len(errors), 100)
        # This makes sure that the server has seen all requests.
        self.client.lock("last")
        for number in range(len(errors)):
            self.other.lock(f"k/{number}", wait_timeout=BOUND_SECONDS)

    def test_no_bytecode_of_run_leaks_a_lock(self) -> None:
        self.check(lambda key: self.client.run(key, lambda *_: None))

    def test_no_bytecode_of_run_many_leaks_a_lock(self) -> None:
        self.check(lambda key: self.client.run_many([key, "z"], lambda *_: None))

    def test_no_bytecode_of_a_decorated_function_leaks_a_lock(self) -> None:
        self.check(self.client.locked(lambda key: key)(lambda _: None))

    def test_the_functions_that_a_block_calls_leak_no_lock(self) -> None:
        def block(key: str) -> None:
            with self.client.lock(key):
                pass

        # Python gives no guarantee for the bytecodes that hand the lock to the block and back.
        handovers = ("block", "lock", "_acquire", "__enter__", "__exit__")
        self.check(block, lambda frame: frame.f_code.co_name in handovers)

    def test_an_interrupted_start_leaves_one_event_loop(self) -> None:
        start = threading.Thread.start

        def start_and_raise(thread: threading.Thread) -> None:
            start(thread)
            if threading.current_thread() is threading.main_thread():
                raise Interruption

        def count_loops() -> int:
            frames = sys._current_frames()
            stacks = [
                traceback.extract_stack(frames[it]) for it in frames.keys() - earlier
            ]
            return sum(
                it.name == "_run_until_stopped" for stack in stacks for it in stack
            )

        self.other.get("k")
        earlier = set(sys._current_frames())
        client = self.enterContext(ticketlock.Client(self.server.grpc))
        with mock.patch.object(threading.Thread, "start", start_and_raise):
            self.assertRaises(Interruption, client.get, "k")
        client.lock("k").unlock()
        self.assertEqual(count_loops(), 1)


class ErrorTest(unittest.TestCase):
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
