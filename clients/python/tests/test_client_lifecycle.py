"""Goal: a program neither shares a lock nor leaves one behind when it is copied, starts
threads or exits.
"""

import os
import pickle
import subprocess
import sys
import tempfile
import textwrap
import unittest
from unittest import mock

from processes import BOUND_SECONDS, Server
from support.commands import run
from support.paths import ROOT

SOURCES = ROOT / "clients/python/src"
sys.path.insert(0, str(SOURCES))

import ticketlock  # noqa: E402
import ticketlock.aio  # noqa: E402

PRELUDE = """
import asyncio, atexit, contextlib, contextvars, sys, threading
from concurrent.futures import ThreadPoolExecutor
import ticketlock, ticketlock.aio
client, aio = ticketlock.Client(), ticketlock.aio.Client()
"""


class ProgramTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())
        self.other = self.enterContext(ticketlock.Client(self.server.grpc))
        self.environment = os.environ | {
            "TICKETLOCK_ENDPOINT": self.server.grpc,
            "PYTHONPATH": str(SOURCES),
        }

    def command(self, program: str) -> list[str]:
        return [sys.executable, "-c", PRELUDE + textwrap.dedent(program)]

    def output_of(self, program: str) -> str:
        done = run(*self.command(program), env=self.environment)
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        return done.stdout.strip()

    def is_taken(self, key: str) -> bool:
        return bool(self.other.get(key).holders)


class CopyTest(ProgramTest):
    def test_copies_of_a_snapshot_exclude_each_other(self) -> None:
        with mock.patch("os.urandom", bytes):
            self.other.lock("k")
            self.assertIsNone(self.other.try_lock("k"))

    def test_pickling_fails_with_the_cause(self) -> None:
        self.other.lock("k")
        for client in (self.other, ticketlock.aio.Client(self.server.grpc)):
            with self.assertRaisesRegex(TypeError, "belong to this process"):
                pickle.dumps(client)

    def test_a_subinterpreter_fails_with_the_cause(self) -> None:
        output = self.output_of("""
            from concurrent import interpreters
            with contextlib.closing(interpreters.create()) as interpreter:
                for name in "Client", "aio.Client":
                    try:
                        interpreter.exec(f"import ticketlock.aio; ticketlock.{name}()")
                    except interpreters.ExecutionFailed as error:
                        print(error.excinfo.msg)
        """)
        self.assertEqual(output.count("use it in the main interpreter"), 2, output)


class InheritedContextTest(ProgramTest):
    """Threads inherit their creator's context, as they do in free-threaded Python."""

    def setUp(self) -> None:
        super().setUp()
        self.environment["PYTHON_THREAD_INHERIT_CONTEXT"] = "1"

    def test_a_pool_thread_is_not_cancelled_with_its_creator(self) -> None:
        output = self.output_of("""
            pool, cancel = ThreadPoolExecutor(1), threading.Event()
            def work(lock, stop):
                pool.submit(int).result()
                cancel.set()
                stop.wait()
                print(pool.submit(client.run, "a", lambda *_: "ran").result())
                print(pool.submit(asyncio.run, aio.run("b", lambda *_: "ran")).result())
            client.run("k", work, cancel=cancel)
        """)
        self.assertEqual(output, "ran\nran")

    def test_cancellation_reaches_a_child_task_and_to_thread(self) -> None:
        output = self.output_of("""
            async def work(lock, stop):
                await asyncio.to_thread(int)  # Starts the thread inside the callback.
                stop.set()
                nested = await asyncio.gather(
                    asyncio.to_thread(client.run, "a", lambda *_: "ran"),
                    aio.run("b", lambda *_: "ran"),
                    return_exceptions=True,
                )
                print(*(error.reason for error in nested))
            asyncio.run(aio.run("k", work))
        """)
        self.assertEqual(output, "CANCELLED CANCELLED")

    def test_a_pool_thread_is_not_inside_the_block_of_its_creator(self) -> None:
        self.output_of("""
            lost = threading.Event()
            with client.lock("k", on_lost=lambda _: lost.set()):
                ThreadPoolExecutor(1).submit(client.close)
                lost.wait()
        """)
        self.assertFalse(self.is_taken("k"))

    def test_the_threads_of_the_client_have_an_empty_context(self) -> None:
        output = self.output_of("""
            user = contextvars.ContextVar("user", default="nobody")
            user.set("ann")
            client.lock("k", on_lost=lambda _: print(user.get()))
            client.close()
        """)
        self.assertEqual(output, "nobody")


class ExitTest(ProgramTest):
    def test_close_at_exit_releases_the_lock_of_an_open_block(self) -> None:
        self.output_of("""
            stack = contextlib.ExitStack()
            stack.enter_context(client.lock("k"))
            atexit.register(client.close)
        """)
        self.assertFalse(self.is_taken("k"))

    def test_close_keeps_the_block_of_a_thread_that_outlives_the_main_one(self) -> None:
        program = """
            def work():
                with client.lock("k"):
                    threading.main_thread().join()
                    client.close()
                    print(ticketlock.Client().try_lock("k"))
            threading.Thread(target=work).start()
        """
        done = run(*self.command(program), env=self.environment)
        self.assertEqual(done.stdout, "None\n", done.stderr)

    def test_close_releases_no_lock_while_the_exit_waits_for_a_thread(self) -> None:
        program = """
            import os, signal
            stack, closed = contextlib.ExitStack(), threading.Event()
            stack.enter_context(client.lock("k"))
            signal.signal(signal.SIGTERM, lambda *_: (client.close(), closed.set()))
            def work():
                threading.main_thread().join()
                while not closed.wait(0.1):
                    os.kill(os.getpid(), signal.SIGTERM)
                print(ticketlock.Client().try_lock("k"))
            threading.Thread(target=work).start()
        """
        done = run(*self.command(program), env=self.environment)
        self.assertEqual(done.stdout, "None\n", done.stderr)

    def test_close_at_exit_keeps_the_lock_of_the_handlers_own_block(self) -> None:
        program = """
            other = ticketlock.Client()
            other.get("k"), client.get("k")
            def clean_up():
                with client.lock("k"):
                    client.close()
                    print(other.try_lock("k"))
            atexit.register(clean_up)
        """
        done = run(*self.command(program), env=self.environment)
        self.assertEqual(done.stdout, "None\n", done.stderr)

    def check_exit_in_outage(self, program: str) -> None:
        """The program must leave its block without a server, and still release `k`."""
        store = f"file:{self.enterContext(tempfile.TemporaryDirectory())}/store"
        server = self.enterContext(Server(store=store))
        self.environment["TICKETLOCK_ENDPOINT"] = server.grpc
        process = subprocess.Popen(
            self.command(program),
            env=self.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enterContext(process)
        self.addCleanup(process.kill)

        self.assertEqual(process.stdout.readline(), "held\n")
        server.process.kill()
        server.process.wait()
        process.stdin.close()
        self.assertEqual(process.stdout.readline(), "left\n")
        self.enterContext(
            Server(store=store, listen=server.grpc.removeprefix("http://"))
        )
        process.wait(BOUND_SECONDS)
        with ticketlock.Client(server.grpc) as client:
            self.assertEqual(client.get("k").holders, [])

    def test_the_exit_waits_for_the_unlock_after_ctrl_c(self) -> None:
        for call in (
            "client.locked('k', ttl=600)(work)()",
            "client.run('k', work, ttl=600)",
        ):
            self.check_exit_in_outage(f"""
                def work(*_):
                    print("held", flush=True)
                    sys.stdin.read()
                    raise KeyboardInterrupt
                try:
                    {call}
                except KeyboardInterrupt:
                    print("left", flush=True)
            """)

    def test_asyncio_run_waits_for_an_unlock_that_it_interrupts(self) -> None:
        self.check_exit_in_outage("""
            async def work(is_leaving):
                try:
                    async with aio.lock("k", ttl=600):
                        print("held", flush=True)
                        await asyncio.to_thread(sys.stdin.read)
                        is_leaving.set()
                finally:
                    print("left", flush=True)
            async def main():
                is_leaving = asyncio.Event()
                task = asyncio.create_task(work(is_leaving))
                await is_leaving.wait()
            asyncio.run(main())
        """)

    def test_asyncio_run_waits_for_the_unlock_of_a_task_that_it_cancels(self) -> None:
        self.check_exit_in_outage("""
            async def work():
                try:
                    async with aio.lock("k", ttl=600):
                        print("held", flush=True)
                        await asyncio.Future()
                finally:
                    print("left", flush=True)
            async def main():
                task = asyncio.create_task(work())
                await asyncio.to_thread(sys.stdin.read)
            asyncio.run(main())
        """)
