"""Goal: with a real server, the Python clients keep the locks that they should, and tell a holder about each end."""

import asyncio
import queue
import sys
import threading
import unittest

from processes import BOUND_SECONDS, Server
from support.paths import ROOT
from support.pauses import pause

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402


class HolderTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        # The debug mode of the tests makes each future slow.
        asyncio.get_running_loop().set_debug(False)
        await self.start()

    async def start(self, *flags: str) -> None:
        self.server = self.enterContext(Server(*flags))
        self.other = self.enterContext(
            ticketlock.Client(self.server.grpc, owner="other")
        )
        self.client = await self.enterAsyncContext(
            ticketlock.aio.Client(self.server.grpc)
        )

    async def test_thousands_of_requests_at_once(self) -> None:
        locks = await asyncio.gather(
            *(self.client.lock(str(number)) for number in range(3000))
        )
        states = await asyncio.gather(
            *(self.client.get(lock.key) for lock in locks[:300])
        )
        self.assertEqual(
            [it.holders[0].fencing_token for it in states],
            [lock.fencing_token for lock in locks[:300]],
        )
        self.assertTrue(all(await asyncio.gather(*(lock.release() for lock in locks))))

    async def test_more_locks_than_a_session_can_have(self) -> None:
        await self.start("--locks-per-connection-max", "3")
        locks = await asyncio.gather(
            *(self.client.lock(str(number)) for number in range(10))
        )
        self.assertTrue(all([await lock.release() for lock in locks]))

    async def test_large_requests_do_not_harm_others(self) -> None:
        await self.start("--request-bytes-max", "2048")
        held = await self.client.lock("held")
        keys = [f"{number:100}" for number in range(100)]
        locks = await asyncio.gather(
            *map(self.client.lock, [*keys, "k" * 100_000]), return_exceptions=True
        )
        self.assertEqual(locks.pop().reason, "MESSAGE_TOO_LARGE")
        self.assertTrue(all([await lock.release() for lock in (held, *locks)]))

    async def test_renewals_leave_out_detached_and_manual_locks(self) -> None:
        renewed = await self.client.lock("renewed", ttl=6)
        await (await self.client.lock("detached", ttl=7)).detach()
        manual = await self.client.lock("manual", ttl=7, auto_renew=False)
        with self.assertLogs("ticketlock"):
            for key in ("detached", "manual"):
                await asyncio.to_thread(
                    self.other.lock, key, wait_timeout=BOUND_SECONDS
                )
        self.assertEqual(
            ((await manual.lost()).reason, await renewed.release()), ("EXPIRED", True)
        )

    async def test_a_paused_waiter_keeps_its_turn(self) -> None:
        holder, is_queued, ahead = self.other.lock("k"), asyncio.Event(), queue.Queue()
        # The grant of a job needs an acknowledgement.
        waiting = asyncio.ensure_future(
            self.client.lock("k", record_run=True, on_queued=lambda _: is_queued.set())
        )
        await is_queued.wait()
        later = threading.Thread(
            target=lambda: self.other.lock("k", on_queued=ahead.put).unlock()
        )
        later.start()
        self.assertEqual(ahead.get(timeout=BOUND_SECONDS), 1)
        holder.unlock()
        token = self.other.get("k").holders[0].fencing_token
        # This exceeds both the server's ack timeout and the client's response timeout.
        pause(2.5)
        async with await waiting as lock:
            self.assertEqual(lock.fencing_token, token)
        await asyncio.to_thread(later.join)

    async def test_close_tells_a_task_before_it_releases_the_lock(self) -> None:
        seen = []
        lock = await self.client.lock(
            "k",
            lock_delay=60,
            on_lost=lambda it: seen.append(
                (it.reason, len(self.other.get("k").holders))
            ),
        )
        watching = asyncio.ensure_future(lock.lost())
        with self.assertNoLogs("ticketlock"):
            await self.client.close()
        self.assertEqual(
            (seen, (await watching).reason, lock.is_held),
            ([("CLOSED", 1)], "CLOSED", False),
        )
        await lock.unlock()
        self.assertFalse(await lock.release())
        # An ordinary unlock has no lock delay.
        self.assertIsNotNone(self.other.try_lock("k"))

    def test_close_tells_a_thread_before_it_releases_the_lock(self) -> None:
        seen = []
        with ticketlock.Client(self.server.grpc) as client:
            client.lock(
                "k",
                on_lost=lambda it: seen.append(
                    (it.reason, len(self.other.get("k").holders))
                ),
            )
        self.assertEqual((seen, self.other.get("k").holders), ([("CLOSED", 1)], []))

    async def test_release_notices_an_unlock_by_somebody_else(self) -> None:
        lock = await self.client.lock("k")
        # The event loop does not run meanwhile, so the client has not read the event when it sends its unlock.
        self.assertTrue(self.other.unlock_token("k", lock.fencing_token))
        taken = self.other.lock("k")
        with self.assertLogs("ticketlock"):
            self.assertFalse(await lock.release())
        self.assertEqual(
            ((await lock.lost()).reason, taken.release()), ("UNLOCKED", True)
        )
