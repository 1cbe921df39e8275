"""A server of the manual, and the clients that a test starts against it."""

import json
import os
import re
import shlex
import signal
import subprocess
from contextlib import suppress
from typing import Any

from manual.examples import Terminal
from manual.sites import LocalSite
from processes import BOUND_SECONDS, Child
from support.paths import ROOT
from support.pauses import wait_for

from stub_examples.programs import Program

KEY = "jobs/daily"


def count_renewals(site: LocalSite) -> int:
    """Returns how many renewals the server has received, with any outcome."""
    metrics = site.run("curl -sS --fail localhost:8477/metrics")
    counts = re.findall(r"(?m)^ticketlock_renewals_total\S* (\d+)$", metrics)
    assert counts, metrics
    return sum(map(int, counts))


class Client(Terminal):
    def await_step(self, step: int, seconds: float = BOUND_SECONDS) -> int:
        """Waits until the work of this step blocks, and returns the fencing token."""
        token = self.expect(rf"^step {step} with token (\d+)$", seconds)[1]
        self.expect("^blocked$")
        return int(token)

    def end_steps(self, count: int) -> None:
        self.process.stdin.write("continue\n" * count)
        self.process.stdin.flush()

    def complete(self) -> None:
        """Lets the remaining steps run, and checks that the program succeeds."""
        self.end_steps(3)
        self.check_end(status=0, steps=3)

    def take_turns(self, calls: int, token: int) -> None:
        """Lets concurrent calls run, the first of which is in step 1. Checks that none overlap, and that all succeed."""
        self.end_steps(3 * calls)
        self.check_end(status=0, steps=3 * calls)
        steps = re.findall(r"step (\d) with token (\d+)", "\n".join(self.seen))
        tokens = sorted({int(token) for _, token in steps})
        assert (len(tokens), tokens[0]) == (calls, token), steps
        assert steps == [(step, str(it)) for it in tokens for step in "123"], steps

    def check_end(
        self, *, status: int, steps: int, text: str = "", seconds: float = BOUND_SECONDS
    ) -> None:
        """Waits for the exit, and checks how many steps the program has begun."""
        actual, output = self.finish(seconds)
        assert actual == status, f"status {actual}:\n{output}"
        assert sum(line.startswith("step ") for line in self.seen) == steps, output
        assert text in output, output

    def stop(self) -> int:
        """Kills the program, even if it is paused."""
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.stdin.close()
        return super().stop()


class GrantRelay(Child):
    """Runs grant_relay.py in the network of a site."""

    def __init__(self, site: LocalSite, option: str = "") -> None:
        super().__init__(
            *site.shell(f"exec python3 -m stub_examples.grant_relay {option}"),
            env=site.variables | {"PYTHONPATH": str(ROOT / "tests/python")},
            stdin=subprocess.PIPE,
        )
        site.cleanup.callback(self.process.stdin.close)
        site.cleanup.enter_context(self)
        self.endpoint = self.expect("^http://.*")[0]

    def count_connections(self) -> int:
        """Returns how many connections were opened before the last grant that `await_grant` returned."""
        return self.seen.count("connection")

    def await_grant(self) -> int:
        """Returns the fencing token of the next grant, which waits for `decide`."""
        return int(self.expect(r"^grant (\d+)$")[1])

    def decide(self, action: str, repetitions: str = "forward") -> None:
        self.process.stdin.write(f"{action} {repetitions}\n")
        self.process.stdin.flush()


class Scene:
    def __init__(self, site: LocalSite, program: Program) -> None:
        self.site = site
        self.program = program

    def end_server(self, stop: signal.Signals) -> None:
        self.site.server.process.send_signal(stop)
        self.site.server.process.wait(BOUND_SECONDS)

    def silence_server(self) -> None:
        server = self.site.server.process
        server.send_signal(signal.SIGSTOP)
        self.site.cleanup.callback(server.kill)
        # On a loaded machine, its threads can still answer a call after the signal was sent.
        os.waitid(os.P_PID, server.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def start(self, *arguments: str, **variables: str) -> Client:
        in_folder = ["env", f"--chdir={self.program.folder}"]
        words = shlex.split(self.program.command)
        command = shlex.join([*in_folder, *words, *arguments])
        client = Client(
            *self.site.shell(f"exec {command}"),
            env=self.site.variables | variables,
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        return self.site.cleanup.enter_context(client)

    def start_waiter(self, **variables: str) -> Client:
        before = set(self.tickets())
        client = self.start(**variables)
        wait_for("a further waiter", lambda: set(self.tickets()) - before)
        return client

    def command(self, line: str) -> str:
        """Runs `ticketlock` with these arguments."""
        return self.site.run(f"ticketlock {line}")

    def take(self) -> int:
        """Takes the lock for another owner, and returns its token."""
        return int(self.command(f"lock {KEY} --detach --quiet --ttl 10m --owner other"))

    def show(self, key: str) -> Any:
        return json.loads(self.command(f"show {key} -o json"))

    def waiters(self) -> list[dict[str, Any]]:
        return self.show(KEY)["waiters"]

    def tickets(self) -> list[int]:
        return [int(waiter["ticket"]) for waiter in self.waiters()]

    def tokens(self, key: str = KEY) -> list[int]:
        holders = self.show(key)["holders"]
        return [int(holder["fencing_token"]) for holder in holders]

    def await_waiters(self, count: int) -> None:
        """Waits until exactly this many requests are queued, all of them connected."""
        wait_for(
            f"{count} connected waiters",
            lambda: [it["connected"] for it in self.waiters()] == [True] * count,
        )

    def renewals(self) -> int:
        return count_renewals(self.site)

    def check_released(self) -> None:
        """Checks that the key is free, and that its last lock has ended with an unlock."""
        assert not self.tokens()
        _, latest, *_ = self.command(f"history {KEY}").splitlines()
        assert latest.split()[0] in ("released", "succeeded"), latest
