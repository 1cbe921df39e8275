"""Goal: the Python clients name the member of a pool, and show the freezes and promotions that affect a request."""

import datetime
import json
import queue
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor

from processes import BOUND_SECONDS, Server, binary
from support.commands import run
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402


class PoolTest(unittest.TestCase):
    def setUp(self) -> None:
        self.threads = self.enterContext(ThreadPoolExecutor(2))
        self.server = self.enterContext(Server())
        self.client = self.enterContext(
            ticketlock.Client(self.server.grpc, owner="job")
        )

    def operate(self, *arguments: str) -> str:
        command = [
            binary("TICKETLOCK_BIN"),
            *arguments,
            "--endpoint",
            f"http://{self.server.grpc}",
            "--owner",
            "ann",
        ]
        return run(*command).stdout

    def test_a_lock_names_its_member(self) -> None:
        semaphore = self.client.lock("other", capacity=2)
        self.assertIsNone(semaphore.member)
        self.assertEqual(semaphore.members, ())
        self.operate("pool", "set", "k", "--members", "a,b")
        first, second = (
            self.client.lock("k", permits=1),
            self.client.try_lock("k", permits=1),
        )
        self.assertEqual((first.member, second.member), ("a", "b"))
        self.assertEqual(self.client.lock("k", permits=1, reentrant=True).member, "a")
        self.assertIsNone(self.client.try_lock("k", permits=1))

    def test_members_survive_a_restart(self) -> None:
        store = f"file:{self.enterContext(tempfile.TemporaryDirectory())}/store"
        self.server = self.enterContext(Server(store=store))
        self.operate("pool", "set", "k", "--members", "a")
        positions: queue.Queue[int] = queue.Queue()
        with ticketlock.Client(self.server.grpc) as client:
            held = client.lock("k", permits=1)
            waiter = self.threads.submit(
                client.lock, "k", permits=1, on_queued=positions.put
            )
            positions.get(timeout=BOUND_SECONDS)
            self.server.process.kill()
            self.server.process.wait()
            self.enterContext(Server(store=store, listen=self.server.grpc))
            held.unlock()
            self.assertEqual(
                (held.member, waiter.result(BOUND_SECONDS).member), ("a", "a")
            )

    def test_a_refusal_names_the_freeze(self) -> None:
        self.operate("freeze", "deploy/", "--for", "1h", "--reason", "release")
        self.assertIsNone(self.client.try_lock("deploy/web"))
        for wait_timeout, reason in ((0, "WOULD_WAIT"), (0.01, "WAIT_TIMEOUT")):
            with self.assertRaisesRegex(
                ticketlock.NotAcquired,
                rf"^{reason}: .*frozen until 2[\d:T-]+Z by ann: release$",
            ):
                self.client.lock("deploy/web", wait_timeout=wait_timeout)

    def test_a_waiter_sees_a_freeze_a_promotion_and_a_thaw(self) -> None:
        self.operate("freeze", "deploy/", "--for", "1h", "--reason", "release")
        seen: queue.Queue[ticketlock.WaitDetails] = queue.Queue()
        waiter = self.threads.submit(
            self.client.lock, "deploy/web", on_wait_details=seen.put
        )
        freeze = seen.get(timeout=BOUND_SECONDS).freeze
        self.assertEqual(
            freeze, ticketlock.Freeze("deploy/", False, "ann", "release", freeze.until)
        )
        self.assertAlmostEqual(
            (freeze.until - datetime.datetime.now(datetime.UTC)).total_seconds(),
            3600,
            delta=600,
        )

        positions: queue.Queue[int] = queue.Queue()
        hotfix = self.threads.submit(
            self.client.lock, "deploy/web", on_queued=positions.put
        )
        positions.get(timeout=BOUND_SECONDS)
        ticket = int(
            json.loads(self.operate("show", "deploy/web", "-o", "json"))["waiters"][1][
                "ticket"
            ]
        )
        self.operate(
            "promote", "deploy/web", "--ticket", str(ticket), "--reason", "hotfix"
        )
        promotion = ticketlock.Promotion(ticket, "job", "ann", "hotfix")
        with hotfix.result(BOUND_SECONDS):
            self.assertEqual(
                seen.get(timeout=BOUND_SECONDS),
                ticketlock.WaitDetails(freeze, promotion),
            )
            self.operate("thaw", "deploy/")
            self.assertEqual(
                seen.get(timeout=BOUND_SECONDS), ticketlock.WaitDetails(None, promotion)
            )
        waiter.result(BOUND_SECONDS).unlock()
