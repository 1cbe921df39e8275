"""Goal: the examples with the interfaces of redis-py and kazoo behave as the users of those libraries expect."""

import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

from processes import BOUND_SECONDS, Server
from support.paths import ROOT
from support.pauses import wait_for

sys.path[:0] = [str(ROOT / "clients/python" / folder) for folder in ("src", "examples")]

import kazoo_locks  # noqa: E402
import redis_lock  # noqa: E402
import ticketlock  # noqa: E402


class AdapterTest(unittest.TestCase):
    def setUp(self) -> None:
        self.threads = self.enterContext(ThreadPoolExecutor())
        self.client = self.enterContext(
            ticketlock.Client(self.enterContext(Server()).grpc)
        )

    def test_a_redis_lock_has_one_owner(self) -> None:
        other = redis_lock.Lock(self.client, "k", blocking_timeout=0.1)
        with redis_lock.Lock(self.client, "k") as lock:
            self.assertEqual(
                (lock.owned(), other.owned(), other.locked()), (True, False, True)
            )
            self.assertFalse(self.threads.submit(lock.owned).result())
            self.assertFalse(other.acquire(blocking=False))
            for misuse in (other.__enter__, other.release, lock.reacquire):
                self.assertRaises(redis_lock.LockError, misuse)
        self.assertFalse(other.locked())
        self.assertRaises(redis_lock.LockError, lock.release)

    def test_a_redis_lock_is_extended_or_ends(self) -> None:
        with redis_lock.Lock(self.client, "k", timeout=100) as lock:
            for extend, seconds in [
                (lock.reacquire, 100),
                (lambda: lock.extend(100), 200),
                (lambda: lock.extend(300, True), 300),
            ]:
                self.assertTrue(extend())
                self.assertAlmostEqual(
                    self.client.get("k").holders[0].lease_left,
                    seconds,
                    delta=BOUND_SECONDS,
                )
        short = redis_lock.Lock(self.client, "k", timeout=2)
        self.assertTrue(
            short.acquire() and lock.acquire(blocking_timeout=BOUND_SECONDS)
        )
        self.assertFalse(short.owned())
        self.assertRaises(redis_lock.LockNotOwnedError, short.extend, 10)
        self.assertRaises(redis_lock.LockNotOwnedError, short.release)

    def test_a_prefix_is_part_of_the_key(self) -> None:
        with redis_lock.Lock(self.client, "k", key_prefix="jobs/") as lock:
            self.assertTrue(lock.locked())
            self.assertIsNone(self.client.try_lock("jobs/k"))
            self.assertFalse(redis_lock.Lock(self.client, "k").locked())

        semaphore = kazoo_locks.Semaphore(self.client, "/s", "a", key_prefix="jobs")
        with semaphore:
            self.assertEqual(semaphore.contenders(), ["a"])
            self.assertEqual(semaphore.lease_holders(), ["a"])
            self.assertTrue(self.client.get("jobs/s").holders)

    def test_a_kazoo_lock_is_cancelled(self) -> None:
        first, second = (kazoo_locks.Lock(self.client, "/k", name) for name in "ab")
        with first:
            self.assertRaises(kazoo_locks.LockTimeout, second.acquire, timeout=0.1)
            waiting = self.threads.submit(second.acquire)
            wait_for("the waiter", lambda: first.contenders() == ["a", "b"])
            second.cancel()
            self.assertRaises(kazoo_locks.CancelledError, waiting.result, BOUND_SECONDS)
            self.assertEqual(first.contenders(), ["a"])
        self.assertEqual(
            (second.acquire(), second.is_acquired, second.release(), second.release()),
            (True, True, True, False),
        )

    def test_kazoo_readers_exclude_a_writer(self) -> None:
        reader, writer = (
            kazoo_locks.ReadLock(self.client, "/k"),
            kazoo_locks.WriteLock(self.client, "/k"),
        )
        with reader, kazoo_locks.ReadLock(self.client, "/k"):
            self.assertFalse(writer.acquire(blocking=False))
        with writer:
            self.assertFalse(reader.acquire(blocking=False))

    def test_a_kazoo_semaphore_counts(self) -> None:
        first, second, third = (
            kazoo_locks.Semaphore(self.client, "/k", name, max_leases=2)
            for name in "abc"
        )
        with first:
            with second:
                self.assertFalse(third.acquire(blocking=False))
            self.assertTrue(third.acquire(blocking=False))
            self.assertEqual(third.lease_holders(), ["a", "c"])
