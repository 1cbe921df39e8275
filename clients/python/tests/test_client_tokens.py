"""Goal: the Python clients use the latest token of the application's function, and keep their promises if it fails or hangs."""

import asyncio
import concurrent.futures
import contextlib
import itertools
import os
import pathlib
import socket
import sys
import tempfile
import threading
import unittest
from unittest import mock

from processes import BOUND_SECONDS, Server, binary
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock import _connection  # noqa: E402


class TokenFunctionTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        access = folder / "access"
        access.write_text('[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect"]\n')
        self.tokens = {}
        for name in ("first", "second"):
            command = [binary("TICKETLOCK_BIN"), "new-token", name, "--access", access]
            self.tokens[name] = run(*command).stdout
        self.access = access
        self.store = f"file:{folder}/store"
        self.server = self.enterContext(Server("--access", access, store=self.store))
        self.function = mock.Mock(return_value=self.tokens["first"])
        self.is_hanging = threading.Event()
        self.test_has_ended = threading.Event()
        self.addCleanup(self.test_has_ended.set)

    def client(self, timeout: float = 30) -> ticketlock.Client:
        client = ticketlock.Client(
            self.server.grpc, token_function=self.function, timeout=timeout
        )
        return self.enterContext(client)

    def restart_server(self) -> None:
        self.server.process.kill()
        self.server.process.wait()
        server = Server(
            "--access", self.access, store=self.store, listen=self.server.grpc
        )
        self.server = self.enterContext(server)

    def hang(self) -> str:
        self.is_hanging.set()
        self.test_has_ended.wait()
        return self.tokens["first"]

    def test_a_new_token_is_used_on_an_open_connection(self) -> None:
        client = self.client()

        def identity() -> str:
            key = os.urandom(8).hex()
            client.lock(key)
            return client.get(key).holders[0].owner.partition("/")[0]

        self.assertEqual(identity(), "first")
        self.function.return_value = self.tokens["second"]
        wait_for("the new token", lambda: identity() == "second")
        self.function.return_value = self.tokens["first"]
        wait_for("a further new token", lambda: identity() == "first")

    def test_a_new_token_for_each_call_does_not_keep_the_client_reconnecting(
        self,
    ) -> None:
        # This server accepts any token.
        self.server = self.enterContext(Server())
        self.function.side_effect = map(str, itertools.count())
        client = self.client()
        with mock.patch("socket.getaddrinfo", wraps=socket.getaddrinfo) as lookup:
            wait_for(
                "eight calls", lambda: client.get("k") and self.function.call_count >= 8
            )
        # Two connections are needed, but a busy machine can cause further ones.
        self.assertLess(lookup.call_count, 6)

    def test_a_new_token_waits_for_the_confirmation_of_a_job(self) -> None:
        self.server = self.enterContext(Server())
        self.function.return_value = "first"
        self.enterContext(
            mock.patch.object(_connection, "_RESPONSE_TIMEOUT_SECONDS", 3600)
        )
        pool = self.enterContext(concurrent.futures.ThreadPoolExecutor())
        observer = self.enterContext(ticketlock.Client(self.server.grpc))
        client = self.client(timeout=BOUND_SECONDS)
        lock = client.lock("k", once="monday", ttl=600)
        read = _connection.Connection._read_responses
        held_back = []

        def read_unless_first(connection, link) -> None:
            if connection._settings.token_of_function == "first":
                held_back.append(connection._settings)
            else:
                read(connection, link)

        with mock.patch.object(
            _connection.Connection, "_read_responses", read_unless_first
        ):
            unlock = pool.submit(lock.__exit__, None, None, None)
            wait_for("the unlock", lambda: held_back and not observer.get("k").holders)
            self.function.return_value = "second"
            wait_for("the token", lambda: held_back[0].token_of_function == "second")
        # The response to this call makes the client read the earlier ones.
        client.get("k")
        unlock.result(BOUND_SECONDS)

    def test_a_failure_only_fails_the_attempt(self) -> None:
        self.function.side_effect = KeyError("secret")
        with self.assertLogs("ticketlock") as logs:
            with self.assertRaisesRegex(
                ticketlock.Unavailable, "failed with KeyError$"
            ):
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

    def test_a_new_stream_uses_the_last_valid_token(self) -> None:
        client = self.client()
        for trouble in (KeyError, self.hang):
            lock = client.lock("k", ttl=600)
            self.function.side_effect = trouble
            self.restart_server()
            self.assertTrue(lock.release())

    def test_the_refusal_of_the_last_valid_token_is_not_final(self) -> None:
        self.function.return_value = "expired"
        client = self.client()
        self.assertRaisesRegex(ticketlock.Error, "^UNAUTHENTICATED", client.get, "k")
        self.function.side_effect = itertools.chain(
            [KeyError] * 2, itertools.repeat(self.tokens["first"])
        )
        with self.assertLogs("ticketlock"):
            self.assertEqual(client.get("k").holders, [])

    def test_a_function_that_hangs_does_not_hide_a_loss(self) -> None:
        client = self.client()
        client.get("k")
        self.function.side_effect = self.hang
        wait_for("the call", lambda: client.get("k") and self.is_hanging.is_set())
        with self.assertLogs("ticketlock"):
            lock = client.lock("k", ttl=3, auto_renew=False)
            self.assertEqual(lock.lost().reason, "EXPIRED")
        with self.assertRaisesRegex(
            ticketlock.Unavailable, "token_function: timed out"
        ):
            self.client(timeout=0).get("k")

    def test_a_call_that_hangs_is_given_up(self) -> None:
        def hang_once() -> str:
            return self.tokens["first"] if self.is_hanging.is_set() else self.hang()

        def is_served() -> bool:
            with contextlib.suppress(ticketlock.Unavailable):
                return client.get("k") is not None
            return False

        self.function.side_effect = hang_once
        client = self.client(timeout=1)
        with self.assertLogs("ticketlock") as logs:
            wait_for("the second call", is_served)
        self.assertIn("token_function: timed out", logs.output[0])

    def test_a_coroutine_that_hangs_is_cancelled(self) -> None:
        tasks = []

        async def token() -> str:
            tasks.append(asyncio.current_task())
            if len(tasks) == 1:
                await asyncio.Event().wait()
            return self.tokens["first"]

        async def scenario() -> None:
            async with ticketlock.aio.Client(
                self.server.grpc, token_function=token, timeout=1
            ) as client:
                while len(tasks) < 2:
                    with contextlib.suppress(ticketlock.Unavailable):
                        await client.get("k")
                self.assertTrue(tasks[0].cancelled())

        with self.assertLogs("ticketlock"):
            asyncio.run(asyncio.wait_for(scenario(), BOUND_SECONDS))

    def test_a_coroutine_function_runs_in_the_loop_of_the_client(self) -> None:
        loops = set()

        async def token() -> str:
            loops.add(asyncio.get_running_loop())
            return self.tokens["first"]

        async def scenario() -> None:
            client = ticketlock.aio.Client(self.server.grpc, token_function=token)
            async with client, client.lock("k"):
                self.assertEqual(loops, {asyncio.get_running_loop()})

        asyncio.run(asyncio.wait_for(scenario(), BOUND_SECONDS))
        with self.assertRaisesRegex(TypeError, "^token_function: a coroutine"):
            ticketlock.Client(token_function=token)
