"""Goal: `run`, `run_many` and `lead` keep their locks until the work has ended, with Python's own ways to cancel, exit and nest."""

import asyncio
import contextlib
import contextvars
import gc
import logging
import os
import pickle
import signal
import sys
import threading
import unittest
import weakref
from unittest import mock

import anyio
from processes import BOUND_SECONDS, Server, binary
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock import NotAcquired, WorkInterrupted, _waits  # noqa: E402
from ticketlock._options import LockOptions, Options  # noqa: E402
from ticketlock._requests import Requests  # noqa: E402


def never(*_: object) -> None:
    raise AssertionError("the work has begun")


class WorkCase(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        logging.disable(logging.WARNING)
        self.addCleanup(logging.disable, logging.NOTSET)
        self.enterContext(self.assertNoLogs(level="ERROR"))
        self.server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(self.server.grpc))
        self.other = self.enterContext(ticketlock.Client(self.server.grpc))
        self.aio = await self.enterAsyncContext(ticketlock.aio.Client(self.server.grpc))

    def is_taken(self, key: str = "k") -> bool:
        return bool(self.other.get(key).holders)

    def operate(self, *command: str) -> None:
        done = run(binary("TICKETLOCK_BIN"), *command, "--endpoint", self.server.grpc)
        self.assertEqual(done.returncode, 0, done)

    def take_away(self, lock: ticketlock.Lock) -> None:
        self.other.unlock_token(lock.key, lock.fencing_token, success=False)


class BlockingTest(WorkCase):
    def test_wrong_arguments_are_named(self) -> None:
        async def coroutine(*_: object) -> None:
            pass

        def generator(*_: object):
            yield

        for work in (None, coroutine, generator, lambda *_: coroutine()):
            self.assertRaisesRegex(TypeError, "^work: ", self.client.run, "k", work)
        for name in ("timeout", "cancel", "ttl", "unknown"):
            with self.assertRaisesRegex(TypeError, f"^{name}: "):
                self.client.run("k", never, **{name: "5"})

    def test_the_typed_options_are_those_that_a_request_takes(self) -> None:
        self.assertEqual(
            LockOptions.__optional_keys__, Options.__init__.__kwdefaults__.keys()
        )

    def test_try_lock_rejects_the_options_for_waiting(self) -> None:
        with self.assertRaisesRegex(TypeError, "^wait_timeout: .* of `try_lock`"):
            self.client.try_lock("k", wait_timeout=5)

    def test_the_signal_is_an_ordinary_event(self) -> None:
        def work(_, stop: threading.Event) -> None:
            self.assertIsInstance(stop, threading.Event)
            self.assertFalse(stop.is_set())
            threading.Thread(target=stop.set).start()
            self.assertTrue(stop.wait(BOUND_SECONDS))
            self.assertTrue(stop.is_set())
            stop.clear()
            self.assertFalse(stop.wait(0))

        self.client.run("k", work)

    def test_the_signal_can_be_printed(self) -> None:
        self.assertIn("Event", self.client.run("k", lambda _, stop: f"{stop}"))

    def test_close_ends_a_wait_with_an_error_of_the_library(self) -> None:
        self.other.lock("k")
        for name, keys in ("run", "k"), ("run_many", ["a", "k"]), ("lead", "k"):
            client = self.enterContext(ticketlock.Client(self.server.grpc))
            call = getattr(client, name)
            with self.assertRaises(ticketlock.Error) as waiting:
                call(keys, never, on_queued=lambda _, client=client: client.close())
            copy = pickle.loads(pickle.dumps(waiting.exception))
            self.assertIsInstance(copy, RuntimeError)
            self.assertEqual(copy.reason, "CLOSED")

            with self.assertRaises(RuntimeError) as later:
                call(keys, never)
            self.assertIs(type(later.exception), RuntimeError)

    def test_no_work_begins_after_its_deadline(self) -> None:
        with self.assertRaisesRegex(NotAcquired, "^WAIT_TIMEOUT"):
            self.client.run("k", never, timeout=-1)

    def test_the_hint_for_a_mistyped_option_lists_timeout(self) -> None:
        with self.assertRaisesRegex(TypeError, r"^timeot: .*\btimeout"):
            self.client.run("k", never, timeot=5)

    def test_a_deadline_names_the_freeze(self) -> None:
        clock = self.enterContext(mock.patch("ticketlock._stop.clock", return_value=0))
        self.operate("freeze", "k", "--for", "1h", "--reason", "release")
        with self.assertRaisesRegex(NotAcquired, "^WAIT_TIMEOUT.*frozen.*: release"):
            self.client.run(
                "k",
                never,
                timeout=0.01,
                on_wait_details=lambda _: clock.configure_mock(return_value=1),
            )

    def test_an_interruption_names_the_key_and_the_deadline(self) -> None:
        def work(*_: object) -> None:
            clock.return_value = 1
            raise InterruptedError

        clock = self.enterContext(mock.patch("ticketlock._stop.clock", return_value=0))
        with self.assertRaisesRegex(WorkInterrupted, "^CANCELLED.*lock k .*timed out"):
            self.client.run("k", work, timeout=1)

    def test_a_nested_reentry_reports_the_loss(self) -> None:
        def work(lock, stop: threading.Event) -> None:
            self.take_away(lock)
            stop.wait(BOUND_SECONDS)
            self.client.run_many(["a", "k"], never, reentrant=True)

        with self.assertRaises(WorkInterrupted) as raised:
            self.client.run("k", work)
        self.assertIsInstance(raised.exception.__cause__, ticketlock.LockLost)

    def test_exits_pass_unchanged_and_count_as_in_a_block(self) -> None:
        for error in (
            StopIteration(),
            KeyboardInterrupt(),
            SystemExit(1),
            SystemExit(),
        ):
            with self.assertRaises(type(error)) as raised:
                self.client.run("k", mock.Mock(side_effect=error), once="1")
            self.assertIs(raised.exception, error)
            self.assertFalse(self.is_taken())
        self.assertRaises(ticketlock.AlreadyDone, self.client.run, "k", never, once="1")

    def test_an_exit_after_the_stop_signal_is_no_success(self) -> None:
        cancel = threading.Event()
        with self.assertRaises(SystemExit):
            self.client.run(
                "k", lambda *_: sys.exit(cancel.set()), once="1", cancel=cancel
            )
        self.client.lock("k", once="1")

    def test_a_job_that_returns_after_any_signal_is_no_success(self) -> None:
        cancel = threading.Event()
        # The first callback returns before the client's thread has noticed `cancel`.
        for work in (lambda *_: cancel.set(), lambda _, stop: stop.set()):
            cancel.clear()
            with self.assertRaisesRegex(WorkInterrupted, "^CANCELLED.*success=True"):
                self.client.run("k", work, once="1", cancel=cancel)
        self.client.lock("k", once="1")

    def test_a_cancelled_job_needs_an_explicit_success_for_each_key(self) -> None:
        def finish(*keys: str):
            def work(locks, stop: threading.Event) -> str:
                stop.set()
                for key in keys:
                    locks[key].unlock(success=True)
                return "done"

            return work

        with self.assertRaises(WorkInterrupted):
            self.client.run_many(["a", "b"], finish("a"), once="1")
        result = self.client.run_many(["b", "c"], finish("b", "c"), once="1")
        self.assertEqual(result, "done")
        for key in "abc":
            self.assertRaises(ticketlock.AlreadyDone, self.client.lock, key, once="1")

    def test_an_explicit_success_counts_within_the_margin(self) -> None:
        def work(lock, stop: threading.Event) -> bool:
            self.operate("revoke", "k", "--within=12s", "--reason=test")
            is_told = stop.wait(BOUND_SECONDS)
            lock.unlock(success=True)
            return is_told

        self.assertTrue(self.client.run("k", work, once="1"))
        self.assertRaises(ticketlock.AlreadyDone, self.client.lock, "k", once="1")

    def test_the_work_may_detach_its_lock(self) -> None:
        token = self.client.run("k", lambda lock, _: lock.detach())
        self.assertTrue(self.other.unlock_token("k", token))

    def test_an_unconfirmed_job_keeps_its_value(self) -> None:
        cancel = threading.Event()

        def work(*_: object) -> int:
            self.addCleanup(self.server.process.send_signal, signal.SIGCONT)
            self.server.process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, self.server.process.pid, os.WSTOPPED)
            cancel.set()
            return 7

        with self.assertRaises(ticketlock.WorkUnconfirmed) as raised:
            self.client.run("k", work, record_run=True, cancel=cancel)
        self.assertEqual(pickle.loads(pickle.dumps(raised.exception)).value, 7)

    def test_close_in_reentered_work_neither_hangs_nor_releases(self) -> None:
        outer = self.client.lock("k")
        with (
            mock.patch("ticketlock._client.CLOSE_SECONDS", 0.2),
            self.assertRaisesRegex(WorkInterrupted, "^CLOSED"),
        ):
            self.client.run("k", lambda *_: self.client.close(), reentrant=True)
        self.assertFalse(outer.is_held)
        self.assertTrue(self.is_taken())

    def test_ctrl_c_ends_each_kind_of_wait(self) -> None:
        def press_soon(*_: object) -> None:
            arguments = threading.main_thread().ident, signal.SIGINT
            threading.Timer(0.05, signal.pthread_kill, arguments).start()

        def wait_for_stop(_, stop: threading.Event) -> None:
            self.assertFalse(stop.wait(0.15))
            press_soon()
            stop.wait()

        def wait_for_loss(lock: ticketlock.Lock, _) -> None:
            press_soon()
            lock.lost()

        handler = signal.signal(signal.SIGINT, signal.default_int_handler)
        self.addCleanup(signal.signal, signal.SIGINT, handler)
        for work in (wait_for_stop, wait_for_loss):
            self.assertRaises(KeyboardInterrupt, self.client.run, "k", work)
        self.other.lock("k")
        with self.assertRaises(KeyboardInterrupt):
            self.client.lock("k", on_queued=press_soon)
        with self.assertRaises(KeyboardInterrupt):
            self.client.run("k", never, on_queued=press_soon)
        wait_for("an empty queue", lambda: not self.other.get("k").waiters)

    def test_after_ctrl_c_no_further_key_is_requested(self) -> None:
        def interrupted_ask(sessions, start):
            # The loop gets the start and the withdrawal in one turn.
            is_blocked = threading.Event()
            sessions.loop.post(is_blocked.wait)
            _waits.Result(sessions, start)
            asks.side_effect = lambda *step: withdraw(is_blocked, *step)
            raise KeyboardInterrupt

        def withdraw(is_blocked: threading.Event, *step) -> None:
            result = _waits.Result(*step)
            is_blocked.set()
            result.get()

        self.client.lock("a")
        with mock.patch("ticketlock._attempt.ask", side_effect=interrupted_ask) as asks:
            with self.assertRaises(KeyboardInterrupt):
                self.client.run_many(["a", "k"], never, reentrant=True)
        self.client.lock("k", wait_timeout=0)


class AsyncioTest(WorkCase):
    async def test_a_plain_function_finishes_its_job(self) -> None:
        self.assertEqual(await self.aio.run("k", lambda *_: 7, once="1"), 7)
        self.assertRaises(ticketlock.AlreadyDone, self.client.run, "k", never, once="1")

    async def test_repeated_cancellation_awaits_the_thread_of_the_work(self) -> None:
        seen = []

        async def work(_, stop: asyncio.Event) -> None:
            for _ in range(3):
                caller.cancel()
                seen.append(await asyncio.to_thread(self.is_taken))
            await stop.wait()

        caller = asyncio.create_task(self.aio.run("k", work))
        with self.assertRaises(asyncio.CancelledError):
            await caller
        self.assertEqual(seen, [True] * 3)
        await self.aio.lock("k", wait_timeout=0)

    async def test_a_pending_cancellation_precedes_a_reentry(self) -> None:
        async def call() -> None:
            await self.aio.lock("k")
            asyncio.current_task().cancel()
            await self.aio.run("k", work, reentrant=True)

        work = mock.Mock()
        with self.assertRaises(asyncio.CancelledError):
            await asyncio.create_task(call())
        work.assert_not_called()

    async def test_a_task_that_is_cancelled_before_the_work_frees_the_key(self) -> None:
        def cancelled_task(loop, coroutine, **options) -> asyncio.Task[None]:
            loop.set_task_factory(None)
            task = asyncio.Task(coroutine, **options)
            task.cancel()
            return task

        await self.aio.get("k")
        asyncio.get_running_loop().set_task_factory(cancelled_task)
        with self.assertRaises(asyncio.CancelledError):
            await self.aio.run("k", never)
        await self.aio.lock("k", wait_timeout=0)

    async def test_a_cancelled_scope_of_anyio_causes_no_busy_loop(self) -> None:
        class CountingTask(asyncio.Task[None]):
            cancellations = 0

            def cancel(self, msg: object = None) -> bool:
                self.cancellations += 1
                return super().cancel(msg)

        async def work(*_: object) -> None:
            scope.cancel()
            for _ in range(100):
                await asyncio.sleep(0)
            during_work.append(caller.cancellations)

        async def call() -> None:
            with scope:
                await self.aio.run("k", work)

        during_work: list[int] = []
        scope = anyio.CancelScope()
        caller = CountingTask(call())
        await caller
        self.assertTrue(scope.cancelled_caught)
        self.assertIn(during_work[0], range(1, 5))

    async def test_a_cancellation_in_any_turn_leaves_no_request(self) -> None:
        for turns in range(60):
            call = self.aio.run("k", lambda *_: asyncio.sleep(0), wait_timeout=0)
            task = asyncio.create_task(call)
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def test_the_work_reenters_until_the_loss(self) -> None:
        async def work(lock, stop: asyncio.Event) -> None:
            async with self.aio.lock("k", reentrant=True) as inner:
                self.assertEqual(inner.fencing_token, outer.fencing_token)
            stranger = asyncio.create_task(self.aio.try_lock("k", reentrant=True))
            self.assertIsNone(await stranger)
            self.take_away(lock)
            await stop.wait()
            self.assertFalse(lock.is_held)
            await self.aio.lock("k", reentrant=True)

        outer = await self.aio.lock("k")
        with self.assertRaisesRegex(WorkInterrupted, "^UNLOCKED") as raised:
            await self.aio.run("k", work, reentrant=True)
        self.assertIn("exit its `with` block", str(raised.exception.__cause__))

    async def test_a_loss_reaches_nested_work_of_another_client(self) -> None:
        async def work(lock, _) -> None:
            def nested(_, stop: threading.Event) -> None:
                self.take_away(lock)
                raise InterruptedError(stop.wait(BOUND_SECONDS))

            await asyncio.to_thread(self.client.run, "inner", nested)

        with self.assertRaisesRegex(WorkInterrupted, "^UNLOCKED") as raised:
            await self.aio.run("k", work)
        self.assertRegex(str(raised.exception.__cause__), r"^CANCELLED.*\(True\)")

    async def test_work_that_blocks_the_loop_for_a_lease_is_interrupted(self) -> None:
        async def work(lock, _) -> None:
            wait_for("the end of the lease", lambda: not lock.is_held)

        with self.assertRaisesRegex(WorkInterrupted, "^EXPIRED.*process stalled for"):
            await self.aio.run("k", work, ttl=2)

    async def test_a_finished_call_leaves_nothing_behind(self) -> None:
        async def nested(_, stop: asyncio.Event) -> object:
            return weakref.ref(stop)

        async def work(*_: object) -> None:
            stop = await self.aio.run("inner", nested, timeout=600)
            await self.aio.get("k")
            gc.collect()
            self.assertIsNone(stop())

        await self.aio.run("k", work)


class CloseTest(WorkCase):
    """`close` and the locks of `with` blocks."""

    def close_in_thread(self) -> threading.Thread:
        closing = threading.Thread(target=self.client.close)
        closing.start()
        self.addCleanup(closing.join)
        return closing

    def test_a_block_keeps_its_lock_but_a_bare_handle_does_not(self) -> None:
        self.client.lock("bare")
        with self.client.lock("k") as lock:
            with self.client.lock("k", reentrant=True):
                closing = self.close_in_thread()
                self.assertEqual(lock.lost().reason, "CLOSED")
            self.other.lock("bare", wait_timeout=BOUND_SECONDS)
            self.assertTrue(self.is_taken() and closing.is_alive())
        self.assertFalse(self.is_taken())

    def test_a_job_that_was_told_records_no_success(self) -> None:
        with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"):
            with self.client.lock("k", once="1") as lock:
                self.close_in_thread()
                lock.lost()
        self.other.lock("k", once="1", wait_timeout=0)

    async def test_a_decorated_coroutine_keeps_its_lock(self) -> None:
        is_told = threading.Event()

        @self.client.locked("k", on_lost=lambda _: is_told.set())
        async def coroutine() -> None:
            self.close_in_thread()
            await asyncio.to_thread(is_told.wait)
            self.other.lock("bare", wait_timeout=BOUND_SECONDS)
            self.assertTrue(self.is_taken())

        self.client.lock("bare")
        with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"):
            await coroutine()
        self.assertFalse(self.is_taken())

    async def test_a_block_that_outlasts_close_reports_the_loss(self) -> None:
        self.enterContext(mock.patch("ticketlock._client.CLOSE_SECONDS", 0.2))
        with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"):
            with self.client.lock("a"):
                self.close_in_thread().join()
        with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"):
            async with self.aio.lock("b"):
                await contextvars.Context().run(asyncio.create_task, self.aio.close())
        self.assertTrue(self.is_taken("a") and self.is_taken("b"))

    async def test_close_inside_a_block_leaves_the_release_to_its_exit(self) -> None:
        self.enterContext(mock.patch("ticketlock._client.CLOSE_SECONDS", 600))
        with self.client.lock("a"):
            self.client.close()
            self.assertTrue(self.is_taken("a"))
        async with self.aio.lock("b"):
            await asyncio.wait_for(self.aio.close(), BOUND_SECONDS)
            self.assertTrue(self.is_taken("b"))
        self.assertFalse(self.is_taken("a") or self.is_taken("b"))

    async def test_no_block_begins_with_a_lock_that_close_has_released(self) -> None:
        lock, aio_lock = self.client.lock("a"), await self.aio.lock("b")
        self.client.close()
        await self.aio.close()
        with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"), lock:
            never()
        with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"):
            async with aio_lock:
                never()


class EarlyLossTest(WorkCase):
    async def lose_early(self, lock: ticketlock.aio.Lock, stop: asyncio.Event) -> None:
        """Ends the client's lease, while that of the server has most of an hour left."""
        lock._claim.hold.give_up()
        await stop.wait()

    async def test_the_end_of_the_work_frees_the_key(self) -> None:
        with self.assertRaisesRegex(WorkInterrupted, "^EXPIRED"):
            await self.aio.run("k", self.lose_early, ttl=3600)
        await self.aio.lock("k", wait_timeout=0)

    async def test_a_plain_reentry_keeps_the_key_beyond_the_work(self) -> None:
        async def work(lock, stop: asyncio.Event) -> None:
            await self.aio.lock("k", reentrant=True)
            await self.lose_early(lock, stop)

        self.enterContext(mock.patch("ticketlock._client.CLOSE_SECONDS", 0.2))
        with self.assertRaisesRegex(WorkInterrupted, "^EXPIRED"):
            await self.aio.run("k", work, ttl=3600)
        self.assertIsNone(await self.aio.try_lock("k"))
        await self.aio.close()
        self.assertTrue(self.is_taken())


class SeveralKeysTest(WorkCase):
    def test_an_error_of_the_server_names_its_key(self) -> None:
        with self.assertRaisesRegex(ticketlock.Error, '^INVALID_KEY.*key "b{200}"'):
            self.client.run_many(["a", "b" * 2000], never)

    def test_a_string_is_no_list_of_keys(self) -> None:
        for keys in ("ab", b"ab", None, [1]):
            self.assertRaisesRegex(
                TypeError, "^keys: ", self.client.run_many, keys, never
            )

    async def test_more_keys_than_the_stack_has_frames(self) -> None:
        keys = [str(number) for number in range(1100)]

        async def names(locks, _) -> list[str]:
            return list(locks)

        async def reenter(*_: object) -> list[str]:
            return await self.aio.run_many(keys * 2, names, reentrant=True)

        self.assertEqual(await self.aio.run_many(iter(keys), reenter), sorted(keys))

    def test_after_a_loss_no_key_records_the_job(self) -> None:
        def work(locks, stop: threading.Event) -> None:
            self.take_away(locks["b"])
            stop.wait(BOUND_SECONDS)

        self.assertRaises(
            WorkInterrupted, self.client.run_many, ["a", "b"], work, once="1"
        )
        self.client.run_many(["a", "b"], lambda *_: None, once="1")

    async def test_a_request_names_the_latest_locks_that_its_task_holds(self) -> None:
        named = {}
        admit = Requests.admit

        def record(requests, call, *arguments):
            if call.kind == "lock" and call.body.HasField("enclosing"):
                named[call.body.key] = list(call.body.enclosing.keys)
            return admit(requests, call, *arguments)

        self.enterContext(mock.patch.object(Requests, "admit", record))
        locks = {key: await self.aio.try_lock(key) for key in "edcba"}
        await locks["d"].unlock()
        await locks["c"].detach()
        self.take_away(locks["b"])
        await locks["b"].lost()
        await asyncio.ensure_future(self.aio.lock("other task"))
        await self.aio.lock("k")
        self.assertEqual(named, {"k": ["e", "a"]})

        for length, count in ((3, 100), (128, 48)):
            keys = [f"{number:0{length}}" for number in range(102)]
            for key in keys:
                await self.aio.lock(key)
            self.assertEqual(named[keys.pop()], keys[-count:])

    def test_no_request_is_too_large_because_of_its_enclosing_locks(self) -> None:
        server = self.enterContext(Server("--request-bytes-max", "2048"))
        with ticketlock.Client(server.grpc) as client:
            client.run_many([f"{number:0100}" for number in range(70)], lambda *_: None)

    def test_a_reentry_has_the_facts_of_the_grant(self) -> None:
        first = self.other.lock("k")
        outer = self.client.lock(
            "k", on_queued=lambda _: first.unlock(success=False, note="half")
        )
        inner = self.client.lock("k", reentrant=True)
        self.assertEqual(inner.previous_outcome, ticketlock.Outcome("FAILURE", "half"))
        self.assertEqual(inner.lowest_valid, outer.fencing_token)


class LeaderTest(WorkCase):
    def test_a_revoke_is_logged_once_if_the_work_returns(self) -> None:
        reasons = ["update"]

        def work(_, stop: threading.Event) -> None:
            if reasons:
                self.operate("revoke", "k", "--within=10m", "--reason", reasons.pop())
                stop.wait(BOUND_SECONDS)

        logging.disable(logging.NOTSET)
        with self.assertLogs("ticketlock", "WARNING") as logs:
            self.client.lead("k", work)
        (line,) = logs.output
        self.assertRegex(
            line, "for k: .*REVOKED: .+ requested release of the lock: update"
        )

    def test_the_reentry_of_a_lost_lock_ends_the_call(self) -> None:
        with contextlib.suppress(ticketlock.LockLost), self.client.lock("k") as lock:
            self.take_away(lock)
            lock.lost()
            with self.assertRaises(ticketlock.LockLost):
                self.client.lead("k", never, reentrant=True)

    async def test_cancellation_and_close_end_a_pause(self) -> None:
        pauses = asyncio.Queue()

        def long_pause(*_: object) -> float:
            pauses.put_nowait(None)
            return 1e6

        async def work(lock, stop: asyncio.Event) -> None:
            self.take_away(lock)
            await stop.wait()

        self.enterContext(mock.patch("ticketlock._leader._random.uniform", long_pause))
        cancelled = asyncio.create_task(self.aio.lead("a", work))
        closed = asyncio.create_task(self.aio.lead("b", work))
        await pauses.get()
        await pauses.get()
        cancelled.cancel()
        with self.assertRaises(asyncio.CancelledError):
            await cancelled
        await self.aio.close()
        with self.assertRaisesRegex(ticketlock.Error, "^CLOSED"):
            await closed

    def test_close_between_two_terms_counts_as_during_the_wait(self) -> None:
        def close(*_: object) -> float:
            self.client.close()
            return 1.0

        self.enterContext(mock.patch("ticketlock._leader._random.uniform", close))
        with self.assertRaisesRegex(ticketlock.Error, "^CLOSED"):
            self.client.lead("k", lambda lock, _: self.take_away(lock))
