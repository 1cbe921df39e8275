"""Goal: a holder that has lost its lock gets no new token by a re-entry, and learns the true cause."""

import asyncio
import contextlib
import gc
import logging
import math
import queue
import sys
import unittest
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from processes import BOUND_SECONDS, Server
from proxy import Proxy
from support.paths import ROOT
from support.pauses import pause, wait_for

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock._stalls import Stalls  # noqa: E402


class LogTest(unittest.IsolatedAsyncioTestCase):
    async def test_a_loss_in_an_outage_is_logged_once(self) -> None:
        server = self.enterContext(Server())
        other = await self.enterAsyncContext(ticketlock.aio.Client(server.grpc))
        proxy = Proxy(server.grpc)
        self.addAsyncCleanup(proxy.close)
        client = ticketlock.aio.Client(proxy.address)
        lock = await client.lock("k", ttl=3)

        with self.assertLogs("ticketlock") as logs:
            await proxy.close()
            loss = await lock.lost()
            await other.lock("k")
            proxy.accept()
            # This waits for the unlock of the lost lock, whose response reports the loss.
            await client.close()
        self.assertEqual([it.getMessage() for it in logs.records], [str(loss)])


class ReentryTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        logging.disable(logging.WARNING)
        self.addCleanup(logging.disable, logging.NOTSET)
        server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(server.grpc))
        self.other = self.enterContext(ticketlock.Client(server.grpc))
        self.aio = await self.enterAsyncContext(ticketlock.aio.Client(server.grpc))
        self.thread = self.enterContext(ThreadPoolExecutor(1))

    def enter(self, **options: object) -> ticketlock.Lock:
        return self.client.lock("k", reentrant=True, **options)

    def lose(self, lock: ticketlock.Lock) -> None:
        """Only another thread reads the loss."""
        self.other.unlock_token("k", lock.fencing_token)
        self.thread.submit(lock.lost).result(BOUND_SECONDS)

    def check_refused(self) -> None:
        for request in (self.client.lock, self.client.try_lock):
            with self.assertRaisesRegex(ticketlock.LockLost, "^UNLOCKED"):
                request("k", reentrant=True)

    def test_it_fails_each_time_in_a_block(self) -> None:
        with self.assertRaises(ticketlock.LockLost), self.client.lock("k") as lock:
            self.lose(lock)
            self.assertFalse(lock.is_held)
            self.assertFalse(lock.release())
            self.check_refused()
            self.thread.submit(self.enter).result().unlock()
        self.enter().unlock()

    def test_without_a_block_it_fails_until_the_thread_knows(self) -> None:
        ways = (
            lambda lock: lock.is_held,
            lambda lock: lock.valid_for,
            lambda lock: self.client.unlock_token("k", lock.fencing_token),
            lambda lock: self.thread.submit(lock.release).result(),
            lambda _: self.client.lock("k").unlock(),
            ticketlock.Lock.lost,
            ticketlock.Lock.extend,
            ticketlock.Lock.unlock,
            ticketlock.Lock.release,
        )
        for learn in ways:
            lock = self.enter()
            self.lose(lock)
            self.check_refused()
            with contextlib.suppress(ticketlock.LockLost):
                learn(lock)
            self.enter().unlock()

    def test_the_unlock_of_an_inner_entry_does_not_count(self) -> None:
        outer = self.enter()
        inner = self.enter()
        self.lose(inner)
        inner.release()
        self.check_refused()
        outer.release()
        self.enter().unlock()

    def test_a_callback_does_not_count(self) -> None:
        seen = queue.Queue()
        lock = self.enter(on_lost=lambda _: seen.put(lock.is_held or lock.release()))
        self.lose(lock)
        self.assertFalse(seen.get(timeout=BOUND_SECONDS))
        self.check_refused()

    def test_it_fails_although_the_lock_object_is_gone(self) -> None:
        self.lose(self.enter())
        gc.collect()
        self.check_refused()

    async def test_a_task_that_has_stalled_in_a_decorated_function(self) -> None:
        @self.aio.locked("k", ttl=1)
        async def work() -> None:
            wait_for("the loss", lambda: not self.other.get("k").holders)
            # The client only processes the loss after the first attempt.
            for _ in range(2):
                with self.assertRaisesRegex(ticketlock.LockLost, "process stalled for"):
                    await self.aio.lock("k", reentrant=True)
                await self.aio.get("k")

        with self.assertRaisesRegex(
            ticketlock.LockLost, "^EXPIRED.*process stalled for"
        ):
            await work()
        await self.aio.lock("k", reentrant=True)

    async def test_a_loop_locks_afresh_before_the_client_has_seen_the_end(self) -> None:
        first = await self.aio.lock("k", ttl=1, reentrant=True)
        while first.is_held:
            pause(0.05)
        second = await self.aio.lock("k", reentrant=True)
        self.assertGreater(second.fencing_token, first.fencing_token)

    async def test_a_loss_does_not_keep_its_task_alive(self) -> None:
        task = asyncio.ensure_future(self.aio.lock("k"))
        lock = await task
        self.other.unlock_token("k", lock.fencing_token)
        await lock.lost()
        reference = weakref.ref(task)
        del task
        self.assertIsNone(reference())

    def test_a_writer_reads_under_its_exclusive_lock(self) -> None:
        writer = self.enter()
        with self.enter(shared=True) as reader:
            self.assertEqual(reader.fencing_token, writer.fencing_token)
            writer.unlock()
            self.assertIsNone(self.other.try_lock("k", shared=True))
        with self.enter(shared=True):
            self.assertRaisesRegex(ticketlock.Error, "MODE_MISMATCH", self.enter)


class StallTest(unittest.TestCase):
    def test_only_a_long_stall_in_the_last_lease_explains_its_end(self) -> None:
        ticket = SimpleNamespace(key="k", auto_renew=True, lease=30, deadline=130)
        for start, end, reason, is_cause in (
            (103, 140, "EXPIRED", True),
            (103, 140, "REVOKED", False),
            (103, 105, "EXPIRED", False),
            (80, 100, "EXPIRED", False),
        ):
            stalls = Stalls()
            stalls.expect_turn(start, now=0)
            stalls.expect_turn(math.inf, now=end)
            loss = stalls.explain(ticket, ticketlock.LockLost(reason, "lost"), now=140)
            self.assertEqual("stalled" in str(loss), is_cause)
