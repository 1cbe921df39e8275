"""Goal: the Python clients take the values and forms that Python programs use, and name the option of each value that they refuse."""

import asyncio
import contextlib
import contextvars
import functools
import gc
import math
import os
import pathlib
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

from processes import BOUND_SECONDS, Server
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402


class HabitTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        # The debug mode of the tests reports each blocking call.
        asyncio.get_running_loop().set_debug(False)
        self.server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(self.server.grpc))
        self.aio = await self.enterAsyncContext(ticketlock.aio.Client(self.server.grpc))

    def holders(self, key: str) -> int:
        return len(self.client.get(key).holders)

    async def test_a_decorator_locks_each_call(self) -> None:
        @self.client.locked(lambda order: f"orders/{order}", ttl=60)
        def function(order: int) -> int:
            return self.holders(f"orders/{order}")

        self.assertEqual(
            (
                function(1),
                function(order=2),
                function.__name__,
                self.holders("orders/1"),
            ),
            (1, 1, "function", 0),
        )
        for client in (self.client, self.aio):

            @client.locked("k")
            async def coroutine(divisor: int) -> float:
                return len((await self.aio.get("k")).holders) / divisor

            self.assertEqual(await asyncio.gather(coroutine(1), coroutine(2)), [1, 0.5])
            with self.assertRaises(ZeroDivisionError):
                await coroutine(0)
            self.assertEqual(self.holders("k"), 0)

    async def test_a_decorator_reports_that_close_has_released_the_lock(self) -> None:
        first, second = (ticketlock.Client(self.server.grpc) for _ in range(2))

        @first.locked("k")
        async def coroutine() -> None:
            first.close()

        for call in (coroutine, self.aio.locked("k")(self.aio.close)):
            with self.assertRaisesRegex(ticketlock.LockLost, "CLOSED"):
                await call()
        self.assertRaisesRegex(
            ticketlock.LockLost, "CLOSED", second.locked("k")(second.close)
        )
        self.assertRaises(
            ZeroDivisionError,
            self.client.locked("k")(lambda: self.client.close() or 1 / 0),
        )

    def test_a_decorated_coroutine_does_not_keep_its_lock_after_its_loop_is_closed(
        self,
    ) -> None:
        loop = asyncio.new_event_loop()

        @self.client.locked("k")
        async def coroutine() -> None:
            loop.stop()
            await loop.create_future()

        # Python reports the pending task, and the error of its unlock without a loop.
        loop.set_exception_handler(lambda *_: None)
        self.enterContext(mock.patch("sys.unraisablehook"))
        loop.create_task(coroutine())
        loop.run_forever()
        loop.close()
        gc.collect()
        self.assertTrue(self.client.lock("k", wait_timeout=BOUND_SECONDS).release())

    def test_a_decorator_refuses_what_it_cannot_lock(self) -> None:
        self.assertRaisesRegex(
            TypeError, "is a generator", self.client.locked("k"), lambda: (yield)
        )
        self.assertRaisesRegex(
            TypeError, "not a coroutine function", self.aio.locked("k"), print
        )
        self.assertRaisesRegex(
            TypeError, "^timeout: not an option", self.client.locked, "k", timeout=1
        )
        self.assertRaisesRegex(TypeError, "^ttl: ", self.aio.locked, "k", ttl="1")

    async def test_a_body_that_would_run_unlocked_is_an_error(self) -> None:
        def wrap(function, convert=lambda result: result):
            return functools.wraps(function)(lambda *_: convert(function()))

        def generator():
            yield self.fail()

        async def stream():
            yield self.fail()

        async def coroutine() -> None:
            pass

        async def without_await(*_: object):
            return coroutine()

        for function in (
            contextlib.contextmanager(generator),
            contextlib.asynccontextmanager(stream),
            wrap(generator),
            wrap(stream),
            wrap(coroutine),
            wrap(coroutine, asyncio.ensure_future),
            lambda: coroutine(),
        ):
            with self.subTest(function), self.assertRaisesRegex(TypeError, "^locked: "):
                self.client.locked("k", once="1")(function)()
        for client in (self.client, self.aio):
            with self.assertRaisesRegex(TypeError, "^locked: "):
                await client.locked("k", once="1")(without_await)()
            with self.assertRaisesRegex(TypeError, r"^locked: .*locked\(key\)"):
                client.locked(coroutine)("the first argument")
        with self.assertRaisesRegex(TypeError, "^work: "):
            self.client.run("k", wrap(generator), once="1")
        for work in (wrap(stream), without_await):
            with self.assertRaisesRegex(TypeError, "^work: "):
                await self.aio.run("k", work, once="1")
        self.assertIsNotNone(self.client.try_lock("k", once="1"))

    def test_a_decorator_may_run_a_generator_or_coroutine_to_its_end(self) -> None:
        def generator():
            yield self.holders("k")

        async def coroutine() -> list[int]:
            return [self.holders("k")]

        def eager():
            return (count for count in [self.holders("k")])

        for function in (
            functools.wraps(generator)(lambda: list(generator())),
            functools.wraps(coroutine)(lambda: asyncio.run(coroutine())),
            eager,
        ):
            self.assertEqual(list(self.client.locked("k")(function)()), [1])

    def test_times_can_be_timedeltas_and_infinite(self) -> None:
        with ticketlock.Client(self.server.grpc, timeout=math.inf) as client:
            lock = client.lock(
                "k", ttl=timedelta(minutes=10), wait_timeout=math.inf, max_hold=math.inf
            )
            self.assertAlmostEqual(lock.valid_for, 588, delta=BOUND_SECONDS)
            lock.extend(timedelta(hours=1))
            self.assertGreater(lock.valid_for, 3000)
            self.assertGreater(
                client.renew("k", lock.detach(), timedelta(hours=2)), 7000
            )

    def test_options_can_be_the_results_of_expressions(self) -> None:
        for options in (
            {"auto_renew": "true"},
            {"wait_timeout": False, "min_hold": False, "lock_delay": False},
            {"wait_timeout": -0.01},
            {"wait_timeout": 1e12},
        ):
            with self.subTest(options):
                self.client.lock("k", **options).unlock(success="report.pdf")
        with self.client.lock("k", shared="1", metadata=[("a", "b")]):
            (holder,) = self.client.get("k").holders
            self.assertEqual(holder.mode, "SHARED")
            self.assertEqual(holder.metadata, {"a": "b"})
            with (
                ticketlock.Client(self.server.grpc) as other,
                self.assertRaisesRegex(ticketlock.NotAcquired, "^WAIT_TIMEOUT"),
            ):
                other.lock("k", wait_timeout=-0.01)

    def test_an_error_names_the_option(self) -> None:
        odd = {
            "key": [None, 1, "\ud800"],
            "ttl": ["30", math.nan, math.inf, True, -0.5, 0, 10**400],
            "wait_timeout": ["1", math.nan, -1, -math.inf, [1]],
            "min_hold": [math.inf],
            "max_hold": [timedelta(seconds=-1)],
            "lock_delay": [1e30],
            "capacity": [-1, 1.5, "2", 2**32],
            "shared": ["false", "exclusive", ["reader"], print],
            "metadata": [{"a": 1}, {1: "a"}, "a"],
            "on_lost": ["print", asyncio.sleep],
            "cancel": [True],
        }
        for name, value in (
            (name, value) for name, values in odd.items() for value in values
        ):
            with (
                self.subTest(name, value=value),
                self.assertRaisesRegex(
                    (TypeError, ValueError, ticketlock.Error), rf"\b{name}\b"
                ),
            ):
                self.client.lock(**{"key": "k", name: value})
        for name, value in {
            "endpoints": 8476,
            "owner": 1,
            "token": 1,
            "ca": 1,
            "timeout": "1",
            "follow_partitions": "no",
        }.items():
            self.assertRaisesRegex(
                TypeError, f"^{name}: ", ticketlock.Client, **{name: value}
            )
        self.assertRaisesRegex(
            TypeError, "^fencing_token: ", self.client.unlock_token, "k", "1"
        )

    def test_an_error_names_the_header_without_its_value(self) -> None:
        cases = {
            "'x-key-bin'": {"X-Key-Bin": "secret"},
            "'http2-settings'": {"HTTP2-Settings": "secret"},
            "'content-length'": {"content-length": "secret"},
            "':path'": {":path": "secret"},
            "'Authorization:": {"Authorization: Bearer secret": ""},
            "'x-key' is specified more than once": {
                "X-Key": "secret",
                "x-key": "secret",
            },
        }
        for expected, headers in cases.items():
            with self.assertRaisesRegex(
                ValueError, f"^headers: .*{expected}"
            ) as raised:
                ticketlock.Client(self.server.grpc, headers=headers)
            self.assertNotIn("secret", str(raised.exception))

    async def test_an_unlock_with_an_invalid_argument_releases_the_lock(self) -> None:
        class Array:
            def __bool__(self) -> bool:
                raise TypeError("success: the truth value is ambiguous")

        for name, value in (("note", 1), ("success", "false"), ("success", Array())):
            arguments = {name: value}
            # Each request shows that the lock is free, and that the job is not done.
            options = {"once": "today", "wait_timeout": 0}
            for method in ("unlock", "release"):
                lock = self.client.lock("k", **options)
                with self.assertRaisesRegex(TypeError, f"^{name}: "):
                    getattr(lock, method)(**arguments)
                aio_lock = await self.aio.lock("k", **options)
                with self.assertRaisesRegex(TypeError, f"^{name}: "):
                    await getattr(aio_lock, method)(**arguments)
            token = self.client.lock("k", **options).detach()
            with self.assertRaisesRegex(TypeError, f"^{name}: "):
                self.client.unlock_token("k", token, **arguments)
            token = self.client.lock("k", **options).detach()
            with self.assertRaisesRegex(TypeError, f"^{name}: "):
                await self.aio.unlock_token("k", token, **arguments)
        self.assertEqual(self.holders("k"), 0)

    def test_a_thread_enters_its_lock_again(self) -> None:
        threads = self.enterContext(ThreadPoolExecutor(1))
        with self.client.lock("k", reentrant=True) as outer:
            with self.client.lock("k", reentrant=True) as inner:
                self.assertEqual(inner.fencing_token, outer.fencing_token)
                self.assertIsNone(
                    threads.submit(self.client.try_lock, "k", reentrant=True).result()
                )
                self.assertRaisesRegex(
                    ticketlock.Error,
                    "MODE_MISMATCH",
                    self.client.lock,
                    "k",
                    reentrant=True,
                    capacity=2,
                )
                self.assertRaisesRegex(
                    RuntimeError, "other reentrant claims", inner.detach
                )
                self.assertTrue(inner.release())
            self.assertEqual(
                (inner.is_held, outer.is_held, self.holders("k")), (False, True, 1)
            )
        self.assertEqual(self.holders("k"), 0)

    async def test_a_task_enters_its_lock_again_and_each_entry_learns_of_the_loss(
        self,
    ) -> None:
        locks = [await self.aio.lock("k", reentrant=True) for _ in range(2)]
        self.assertIsNone(
            await asyncio.create_task(self.aio.try_lock("k", reentrant=True))
        )
        with self.assertLogs("ticketlock"):
            self.client.unlock_token("k", locks[1].fencing_token)
            self.assertEqual(
                [(await lock.lost()).reason for lock in locks], ["UNLOCKED"] * 2
            )

    def test_waiting_for_an_own_lock_is_reported(self) -> None:
        with self.client.lock("k"), ThreadPoolExecutor(1) as threads:
            with (
                self.assertLogs("ticketlock", "WARNING") as logs,
                self.assertRaises(ticketlock.NotAcquired),
            ):
                self.client.lock("k", wait_timeout=0.1)
            self.assertIn("reentrant=True", logs.output[0])
            with (
                self.assertNoLogs("ticketlock"),
                self.assertRaises(ticketlock.NotAcquired),
            ):
                threads.submit(self.client.lock, "k", wait_timeout=0.1).result()

    async def test_a_callback_can_be_a_coroutine_and_has_the_context_of_its_request(
        self,
    ) -> None:
        variable, holder, seen = (
            contextvars.ContextVar("name"),
            self.client.lock("k"),
            [],
        )

        async def on_queued(_: int) -> None:
            seen.append(variable.get())
            holder.unlock()

        await self.aio.get("k")
        variable.set("request")
        await self.aio.lock("k", on_queued=on_queued)
        self.assertEqual(seen, ["request"])

    async def test_a_callback_that_raises_cancelled_error_does_not_hide_the_loss(
        self,
    ) -> None:
        lock = await self.aio.lock(
            "k", on_lost=mock.Mock(side_effect=asyncio.CancelledError)
        )
        lost = asyncio.create_task(lock.lost())
        with self.assertLogs("ticketlock", "ERROR") as logs:
            await self.aio.unlock_token("k", lock.fencing_token)
            self.assertEqual(
                (await asyncio.wait_for(lost, BOUND_SECONDS)).reason, "UNLOCKED"
            )
        self.assertIn("a callback raised an exception", logs.output[0])

    def test_a_zero_timeout_and_tokens_that_are_bytes_or_empty(self) -> None:
        for options in ({"timeout": 0}, {"token": b"secret"}):
            with ticketlock.Client(self.server.grpc, **options) as client:
                client.lock("k").unlock()
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "access").write_text(
            '[[rule]]\nidentity = "anonymous"\nallow = ["acquire"]\n'
        )
        (folder / "token").write_text("unknown")
        server = self.enterContext(Server("--access", folder / "access"))
        self.enterContext(
            mock.patch.dict(os.environ, TICKETLOCK_TOKEN_FILE=str(folder / "token"))
        )
        self.assertRaisesRegex(
            ticketlock.Error,
            "UNAUTHENTICATED",
            self.enterContext(ticketlock.Client(server.grpc)).lock,
            "k",
        )
        self.assertTrue(
            self.enterContext(ticketlock.Client(server.grpc, token=""))
            .lock("k")
            .release()
        )
