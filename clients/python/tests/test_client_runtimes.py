"""Goal: the Python client works with forks, gevent, and several event loops."""

import asyncio
import http.client
import os
import socket
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from processes import BOUND_SECONDS, Child, Server
from support.commands import run
from support.paths import ROOT
from support.pauses import pause

CLIENT = ROOT / "clients/python"
sys.path.insert(0, str(CLIENT / "src"))

import ticketlock  # noqa: E402


class RuntimeTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())
        self.environment = {
            **os.environ,
            "TICKETLOCK_ENDPOINT": self.server.grpc,
            "PYTHONPATH": f"{CLIENT}/src:{CLIENT}/tests",
        }

    def check(self, program: str) -> None:
        # Python warns about each fork of a process with threads.
        command = [
            sys.executable,
            "-W",
            "ignore::DeprecationWarning",
            "-m",
            "runtimes",
            program,
        ]
        done = run(*command, env=self.environment)
        self.assertEqual(
            (done.returncode, done.stdout, done.stderr), (0, "done\n", ""), done.stderr
        )

    def test_a_child_does_not_release_the_lock_of_its_parent(self) -> None:
        self.check("fork")

    def test_a_child_does_not_renew_the_lock_of_its_parent(self) -> None:
        self.check("orphan")

    def test_a_fork_in_the_work(self) -> None:
        self.check("fork_in_work")

    def test_an_observer_with_gevent(self) -> None:
        self.check("observer_with_greenlets")

    def test_an_observer_with_a_fork(self) -> None:
        self.check("observer_with_fork")

    def test_multiprocessing(self) -> None:
        self.check("pool")

    def test_a_fork_in_an_event_loop(self) -> None:
        self.check("fork_in_event_loop")

    def test_a_thread_outlives_the_main_thread(self) -> None:
        self.check("after_main_thread")

    def test_a_finalizer_closes_the_client_at_exit(self) -> None:
        self.check("finalizer")

    def test_other_work_slows_down_the_event_loop(self) -> None:
        async def scenario() -> None:
            async with ticketlock.aio.Client(self.server.grpc) as client:
                request = asyncio.ensure_future(client.lock("k"))

                def work() -> None:
                    if not request.done():
                        pause(0.5)
                        request.get_loop().call_soon(work)

                work()
                self.assertTrue((await request).is_held)

        asyncio.run(scenario())

    def test_the_name_server_is_slower_than_a_call(self) -> None:
        resolve = socket.getaddrinfo

        def resolve_slowly(*arguments: object, **options: object) -> object:
            pause(2.1)
            return resolve(*arguments, **options)

        with (
            mock.patch("socket.getaddrinfo", resolve_slowly),
            ticketlock.Client(
                self.server.grpc.replace("127.0.0.1", "localhost")
            ) as client,
        ):
            self.assertFalse(client.get("k").holders)

    def test_a_hanging_lookup_blocks_neither_a_child_nor_the_exit(self) -> None:
        self.check("hanging_lookup")
        self.check("hanging_lookup_with_greenlets")

    def test_gevent(self) -> None:
        self.check("greenlets")
        self.check("orphan_with_greenlets")

    def test_an_exit_in_a_gevent_signal_handler_is_a_failure(self) -> None:
        self.check("signal_exit_with_greenlets")

    def test_gunicorn_with_preload(self) -> None:
        command = [
            sys.executable,
            "-m",
            "gunicorn",
            "--preload",
            "--no-control-socket",
            "--bind",
            "127.0.0.1:0",
            "runtimes",
        ]
        gunicorn = self.enterContext(Child(*command, env=self.environment))
        connection = http.client.HTTPConnection(
            gunicorn.expect(r"Listening at: http://(\S+)")[1], timeout=BOUND_SECONDS
        )
        connection.request("GET", "/")
        self.assertEqual(connection.getresponse().read(), b"True False")

    def test_several_event_loops_and_clients(self) -> None:
        shared = ticketlock.aio.Client(self.server.grpc)

        async def use_shared() -> int:
            async with shared.lock("k") as lock:
                return lock.fencing_token

        def use_both(_: int) -> int:
            with ticketlock.Client(self.server.grpc) as own, own.lock("other"):
                pass
            return asyncio.run(use_shared())

        with self.assertNoLogs(level="WARNING"), ThreadPoolExecutor(4) as threads:
            self.assertEqual(len(set(threads.map(use_both, range(20)))), 20)
        with self.assertRaisesRegex(RuntimeError, "belongs to another event loop"):
            asyncio.run(asyncio.run(shared.try_lock("k")).unlock())
        asyncio.run(shared.close())
