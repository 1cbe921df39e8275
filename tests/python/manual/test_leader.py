"""The two leaders of docs/guides/leader-election.md and the Rust example behave as its table says."""

import configparser
import contextlib
import os
import shlex
import signal
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

from processes import BOUND_SECONDS, Child
from support.paths import ROOT, TARGET
from support.pauses import wait_for

from manual.examples import ManualTest, blocks
from manual.sites import TeamSite

PAGE = "docs/guides/leader-election.md"
(COMMAND,) = blocks(PAGE, "sh")
PROGRAM, OBSERVER = blocks(PAGE, "python")


def check(command: list[str]) -> None:
    with contextlib.ExitStack() as stack:
        site = TeamSite(stack)
        stack.callback(site.server.process.kill)
        site.variables["PYTHONPATH"] = str(ROOT / "clients/python/src")

        def start() -> Child:
            worker = site.shell(f"exec {shlex.join(command)}")
            return stack.enter_context(Child(*worker, env=site.variables))

        def token(worker: Child) -> int:
            # A stalled leader keeps its lock for the default lease.
            return int(worker.expect(r"working with token (\d+)", 2 * BOUND_SECONDS)[1])

        def ask(subcommand: str) -> str:
            return site.run(f"ticketlock {subcommand} jobs/leader/mailer")

        first = start()
        tokens = [token(first)]
        second = start()
        wait_for("a candidate", lambda: "waiting 1" in ask("show"))
        observed = site.run("python3", stdin=OBSERVER)
        assert observed.split()[0] in ask("show").splitlines()[1], observed
        first.stop()
        # Only `ticketlock lock` tells the server that its work was stopped.
        endings = ["stopped"] if command[0] == "sh" else ["succeeded"]
        assert ask("history").splitlines()[1].split()[0] in endings, command
        tokens.append(token(second))

        third = start()
        second.process.send_signal(signal.SIGSTOP)
        tokens.append(token(third))
        second.process.send_signal(signal.SIGCONT)
        if command[0] == "sh":
            site.server.process.send_signal(signal.SIGSTOP)
            for worker in (second, third):
                assert worker.process.wait(2 * BOUND_SECONDS) != 0, command
            second.expect("the lock was lost.*this process stalled for")
            third.expect("the lock was lost")
        else:
            wait_for("the former leader", lambda: "waiting 1" in ask("show"))
            third.stop()
            wait_for("its next term", lambda: token(second) > tokens[-1])
        assert tokens == sorted(set(tokens))


class LeaderTest(unittest.TestCase):
    def test_sigterm_a_pause_and_a_silent_server(self) -> None:
        commands = [
            ["sh", "-c", "exec " + COMMAND],
            [sys.executable, "-c", PROGRAM],
            [str(TARGET / "debug/examples/leader")],
        ]
        with ThreadPoolExecutor() as threads:
            list(threads.map(check, commands))


class UnitTest(ManualTest):
    def test_a_stopped_worker_hands_over_and_counts_as_a_success(self) -> None:
        unit = configparser.ConfigParser()
        unit.read_string(blocks(PAGE, "ini")[0])
        service = unit["Service"]
        command = service["ExecStart"].replace(
            "/usr/local/bin/mailer", "sh -c 'echo working; exec sleep infinity'"
        )
        show, history = blocks(PAGE, "console")

        leader = self.start(f"exec {command}")
        leader.expect("^working")
        candidate = self.start(f"exec {command}")
        candidate.expect("waiting for")
        self.check_console(show)

        # Like systemd, this signals all processes of the worker.
        os.killpg(leader.process.pid, signal.SIGTERM)
        status, output = leader.finish()
        self.assertEqual(status, service.getint("SuccessExitStatus"), output)
        candidate.expect("^working")
        self.check_console(history)
