"""Drives `run` in each client library, and `ticketlock lock`, with their default settings.

tests/client_scenarios/services/mod.rs describes the commands and events of the work agents.
"""

import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from agents.clients import PYTHON_CLIENT, WORK_PROGRAMS
from processes import Child
from support.pauses import wait_for

CLIENTS: list[str] = [*WORK_PROGRAMS, "CLI"]
# A work agent for the CLI, whose path is $0. The command under the lock consumes the `return` line.
CLI_AGENT = """
while read -r order name key; do
  [ "$order" = run ] || continue
  "$0" lock "$key" -- sh -c 'echo "$0 began"; read -r order' "$name" && result=ok || result=error
  echo "$name finished $result"
done
"""
# The pause of a busy client between two locks. Without it, six clients would saturate two cores.
PAUSE_SECONDS = 0.05
# Longer than any outage that the benchmark causes.
CALL_SECONDS_MAX = 300


class Agent:
    """A client in its own process, which makes one call at a time on its own key."""

    def __init__(self, client: str, binary: Path, endpoints: list[str]) -> None:
        self.client = client
        self._key = f"failover/{client}/{uuid.uuid4()}"
        self._calls = 0
        variables = {
            "TICKETLOCK_ENDPOINT": ",".join(endpoints),
            "PYTHONPATH": str(PYTHON_CLIENT),
        }
        self._child = Child(
            *WORK_PROGRAMS.get(client, ["sh", "-c", CLI_AGENT, binary]),
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            start_new_session=True,
        )

    def acquire(self) -> bool:
        """Returns whether the critical section has begun."""
        self._calls += 1
        self._child.seen.clear()
        self._send(f"run call{self._calls} {self._key}")
        return self._next_event("began|not_begun|interrupted|finished") == "began"

    def release(self) -> bool:
        """Ends the critical section. Returns false if the client had cancelled it, or cannot confirm that it held the lock."""
        self._send(f"return call{self._calls}")
        return self._next_event(r"told|interrupted|finished \w+") == "finished ok"

    def output(self) -> str:
        """Returns the events and log lines of the latest call."""
        return " / ".join(self._child.seen)

    def kill(self) -> None:
        os.killpg(self._child.process.pid, signal.SIGKILL)

    def close(self) -> None:
        self.kill()
        with contextlib.suppress(BrokenPipeError):
            self._child.process.stdin.close()
        self._child.stop()

    def _send(self, line: str) -> None:
        print(line, file=self._child.process.stdin, flush=True)

    def _next_event(self, kinds: str) -> str:
        pattern = f"^call{self._calls} ({kinds})"
        return str(self._child.expect(pattern, CALL_SECONDS_MAX)[1])


class BusyClient:
    """Locks and unlocks in a loop until its agent is killed."""

    def __init__(self, agent: Agent, threads: ThreadPoolExecutor) -> None:
        self.name = agent.client
        self._grant_times: list[float] = []
        # The number of calls that ended with an error.
        self.errors = 0
        self._loop = threads.submit(self._run, agent)

    def _run(self, agent: Agent) -> None:
        while True:
            is_ok = agent.acquire()
            if is_ok:
                self._grant_times.append(time.monotonic())
                is_ok = agent.release()
            if not is_ok:
                self.errors += 1
                print(f"{self.name}: {agent.output()}", file=sys.stderr)
            time.sleep(PAUSE_SECONDS)

    def grants_since(self, start: float) -> list[float]:
        if self._loop.done():
            # The agent has crashed. Its error must not look like an outage.
            self._loop.result()
        return [at for at in self._grant_times if at > start]

    def longest_gap(self, start: float) -> float:
        """Returns the longest time between two grants that ended after `start`, or infinity if there was no grant since."""
        later = self.grants_since(start)
        if not later:
            return float("inf")
        previous = max(at for at in self._grant_times if at <= start)
        times = [previous, *later, time.monotonic()]
        return max(end - begin for begin, end in itertools.pairwise(times))


@contextlib.contextmanager
def busy_clients(
    names: list[str], binary: Path, endpoints: list[str]
) -> Iterator[list[BusyClient]]:
    # Order: each loop has to end before its agent's pipes are closed.
    with (
        contextlib.ExitStack() as closes,
        ThreadPoolExecutor(len(names)) as threads,
        contextlib.ExitStack() as kills,
    ):
        clients = []
        for name in names:
            agent = Agent(name, binary, endpoints)
            closes.callback(agent.close)
            kills.callback(agent.kill)
            clients.append(BusyClient(agent, threads))
        yield clients


def wait_for_grants(clients: list[BusyClient], count: int) -> None:
    """Waits until each client has received this many further grants."""
    start = time.monotonic()

    def behind() -> list[str]:
        return [it.name for it in clients if len(it.grants_since(start)) < count]

    wait_for(
        f"{count} grants for each client",
        lambda: not behind(),
        timeout_seconds=90,
        details=lambda: f"still waiting: {', '.join(behind())}",
    )
