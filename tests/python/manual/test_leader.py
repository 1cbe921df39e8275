"""The two leaders of docs/clients.md and the Rust example behave as its table says."""

import contextlib
import os
import signal
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

from processes import BOUND_SECONDS, Child, Server
from support.commands import run
from support.paths import ROOT, TARGET
from support.pauses import wait_for

from manual.examples import blocks

(COMMAND,) = blocks("docs/clients.md", "sh", "Leader election")
(PROGRAM,) = blocks("docs/clients.md", "python", "Leader election")


def check(command: list) -> None:
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(Server())
        stack.callback(server.process.kill)
        variables = {
            "TICKETLOCK_ENDPOINT": f"http://{server.grpc}",
            "PYTHONPATH": ROOT / "clients/python/src",
        }
        variables["PATH"] = f"{TARGET}/debug:{os.environ['PATH']}"

        def start() -> Child:
            return stack.enter_context(Child(*command, env=os.environ | variables))

        def token(worker: Child) -> int:
            return int(worker.expect(r"working with token (\d+)")[1])

        def ask(subcommand: str) -> str:
            return run("ticketlock", subcommand, "leader/mailer", env=variables).stdout

        first = start()
        tokens = [token(first)]
        second = start()
        wait_for("a candidate", lambda: "waiting 1" in ask("show"))
        first.stop()
        # Only `ticketlock lock` tells the server that its work was stopped.
        endings = ["stopped"] if command[0] == "sh" else ["failed", "released"]
        assert ask("history").splitlines()[1].split()[0] in endings, command
        tokens.append(token(second))

        third = start()
        second.process.send_signal(signal.SIGSTOP)
        tokens.append(token(third))
        second.process.send_signal(signal.SIGCONT)
        server.process.send_signal(signal.SIGSTOP)
        for worker in (second, third):
            assert worker.process.wait(2 * BOUND_SECONDS) != 0, command
            worker.expect("the lock was lost")
        assert tokens == sorted(set(tokens))


class LeaderTest(unittest.TestCase):
    def test_sigterm_a_pause_and_a_silent_server(self) -> None:
        commands = [
            ["sh", "-c", "exec " + COMMAND],
            [sys.executable, "-c", PROGRAM],
            [TARGET / "debug/examples/leader"],
        ]
        with ThreadPoolExecutor() as threads:
            list(threads.map(check, commands))
