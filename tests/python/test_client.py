"""Tests the blocking client for Python. tests/client_scenarios contains the tests of the asyncio client that it uses."""

import asyncio
import inspect
import pathlib
import pickle
import queue
import subprocess
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor

from processes import BOUND_SECONDS, Server, binary

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "clients" / "python" / "src"))

import ticketlock  # noqa: E402


class ClientTest(unittest.TestCase):
    def test_the_blocking_client(self):
        server = self.enterContext(Server())
        with ticketlock.Client(server.grpc) as one, ticketlock.Client(server.grpc, owner="two") as two:
            with one.lock("k") as lock:
                self.assertTrue(lock.is_held)
                # If the clocks differ by 1 %, the client must still be the first one that considers the lease of 30 s as ended.
                self.assertLess(lock.valid_for, 29.5)
                self.assertIsNone(two.try_lock("k"))
                with self.assertRaises(ticketlock.NotAcquired) as refused:
                    two.lock("k", wait_timeout=0.1)
                self.assertEqual(refused.exception.reason, "WAIT_TIMEOUT")
            self.assertFalse(lock.is_held)
            with two.lock("k") as later:
                self.assertGreater(later.fencing_token, lock.fencing_token)

    def test_a_callback_can_use_its_client(self):
        server = self.enterContext(Server())
        client = self.enterContext(ticketlock.Client(server.grpc))
        again = queue.Queue()
        lock = client.lock("k", on_lost=lambda _: again.put(client.lock("k")))
        command = [binary("TICKETLOCK_BIN"), "force-unlock", "k", "--token", str(lock.fencing_token), "--reason", "test"]
        subprocess.run([*command, "--endpoint", f"http://{server.grpc}"], check=True, timeout=BOUND_SECONDS)
        self.assertGreater(again.get(timeout=BOUND_SECONDS).fencing_token, lock.fencing_token)

    def test_a_cancelled_unlock_leaves_nothing_behind(self):
        server = self.enterContext(Server())

        async def cancel_unlock():
            async with ticketlock.aio.Client(server.grpc) as client:
                unlocking = asyncio.create_task((await client.lock("k")).unlock())
                await asyncio.wait([unlocking], timeout=0)
                unlocking.cancel()
                await asyncio.wait([unlocking])
                self.assertTrue(unlocking.cancelled())
                self.assertFalse(client._sessions().holds)
                self.assertFalse((await client.get("k")).holders)

        asyncio.run(cancel_unlock())

    def test_close_ends_the_waits_of_other_threads(self) -> None:
        server = self.enterContext(Server())
        client = ticketlock.Client(server.grpc)
        self.enterContext(ticketlock.Client(server.grpc)).lock("k")
        with self.assertRaisesRegex(RuntimeError, "the client is closed"):
            client.lock("k", on_queued=lambda _: client.close())
        client.close()
        self.assertRaisesRegex(RuntimeError, "the client is closed", client.lock, "k")

    def test_an_overloaded_server_is_asked_again(self) -> None:
        """While one request waits for the disk, this server refuses all others."""
        store = f"file:{self.enterContext(tempfile.TemporaryDirectory())}/store"
        server = self.enterContext(Server("--shards", "1", "--held-per-shard-max", "1", store=store))
        client, threads = self.enterContext(ticketlock.Client(server.grpc)), self.enterContext(ThreadPoolExecutor(8))
        with self.assertRaises(ticketlock.Error) as raised:
            list(threads.map(client.try_lock, (f"try/{number}" for number in range(1000))))
        error = pickle.loads(pickle.dumps(raised.exception))
        self.assertEqual((error.reason, error.retry_after, error.metadata["limit"]), ("SHARD_BUSY", 0.5, "1"))
        self.assertTrue(all(lock.is_held for lock in threads.map(client.lock, "abcdefgh", timeout=BOUND_SECONDS)))

    def test_a_response_arrives_despite_goaway(self) -> None:
        """A full server sends GOAWAY with its refusal, as a standby does. Their order varies."""
        server = self.enterContext(Server("--connections-max", "2"))
        self.enterContext(ticketlock.Client(server.grpc)).lock("k")
        for _ in range(20):
            with ticketlock.Client(server.grpc, timeout=0.2) as client, self.assertRaises(ticketlock.Unavailable) as raised:
                client.get("k")
            self.assertIn(raised.exception.reason, ("OVERLOADED", "DEADLINE_EXCEEDED"))

    def test_both_clients_show_the_same_parameters(self) -> None:
        def parameters(function: object, *ignored: str) -> list[inspect.Parameter]:
            return [it for it in inspect.signature(function).parameters.values() if it.name not in ignored]

        self.assertEqual(parameters(ticketlock.Client), parameters(ticketlock.aio.Client))
        self.assertEqual(parameters(ticketlock.Client.lock, "cancel"), parameters(ticketlock.aio.Client.lock))
        self.assertEqual(parameters(ticketlock.Client.try_lock), parameters(ticketlock.aio.Client.try_lock))
