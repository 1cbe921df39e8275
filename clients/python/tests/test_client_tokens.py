"""Goal: the Python clients use the latest token of the application's function, and keep their promises if it fails or hangs."""

import asyncio
import os
import pathlib
import subprocess
import sys
import tempfile
import threading
import unittest
from unittest import mock

from agents import ROOT, wait_for
from processes import BOUND_SECONDS, Server, binary

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402


class TokenFunctionTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        access = folder / "access"
        access.write_text('[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect"]\n')
        self.tokens = {}
        for name in ("first", "second"):
            command = [binary("TICKETLOCK_BIN"), "new-token", name, "--access", access]
            self.tokens[name] = subprocess.check_output(
                command, text=True, stderr=subprocess.DEVNULL
            )
        self.server = self.enterContext(Server("--access", access))
        self.function = mock.Mock(return_value=self.tokens["first"])

    def client(self, timeout: float = 30) -> ticketlock.Client:
        client = ticketlock.Client(
            self.server.grpc, token_function=self.function, timeout=timeout
        )
        return self.enterContext(client)

    def test_a_new_token_is_used_on_an_open_connection(self) -> None:
        client = self.client()

        def identity() -> str:
            key = os.urandom(8).hex()
            client.lock(key).detach()
            return client.get(key).holders[0].owner.partition("/")[0]

        self.assertEqual(identity(), "first")
        self.function.return_value = self.tokens["second"]
        wait_for("the new token", lambda: identity() == "second")

    def test_a_failure_only_fails_the_attempt(self) -> None:
        self.function.side_effect = KeyError("secret")
        with self.assertLogs("ticketlock") as logs:
            with self.assertRaisesRegex(ticketlock.Unavailable, "raised KeyError$"):
                self.client(timeout=0).lock("k")
            self.function.side_effect = [KeyError("secret"), self.tokens["first"]]
            lock = self.client().lock("k")
            # The third and all further calls fail, too.
            calls = self.function.call_count
            wait_for(
                "two more calls",
                lambda: lock.extend() or self.function.call_count >= calls + 2,
            )
            lock.unlock()
        self.assertNotIn("secret", str(logs.output))

    def test_a_function_that_hangs_does_not_hide_a_loss(self) -> None:
        client = self.client()
        lock = client.lock("k", ttl=3, auto_renew=False)
        is_called = threading.Event()
        test_has_ended = threading.Event()
        self.addCleanup(test_has_ended.set)

        def hang() -> str:
            is_called.set()
            test_has_ended.wait()
            return self.tokens["first"]

        self.function.side_effect = hang
        with self.assertLogs("ticketlock"):
            wait_for("the call", lambda: client.get("k") and is_called.is_set())
            self.assertEqual(lock.lost().reason, "EXPIRED")
        with self.assertRaisesRegex(ticketlock.Unavailable, "has not returned"):
            self.client(timeout=0).lock("k")

    def test_a_coroutine_function_runs_in_the_loop_of_the_client(self) -> None:
        loops = set()

        async def token() -> str:
            loops.add(asyncio.get_running_loop())
            return self.tokens["first"]

        async def run() -> None:
            client = ticketlock.aio.Client(self.server.grpc, token_function=token)
            async with client, client.lock("k"):
                self.assertEqual(loops, {asyncio.get_running_loop()})

        asyncio.run(asyncio.wait_for(run(), BOUND_SECONDS))
        with self.assertRaisesRegex(TypeError, "^token_function: a coroutine"):
            ticketlock.Client(token_function=token)
