"""A server with its default settings, and the clients that a test starts against it."""

import json
import os
import signal
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from typing import Any

from manual.examples import Terminal
from processes import BOUND_SECONDS, Server, binary, free_port
from support.commands import run
from support.pauses import wait_for

from stub_examples.programs import VARIABLES, Program

KEY = "reports/daily"


class Client(Terminal):
    def await_step(self, step: int, seconds: float = BOUND_SECONDS) -> int:
        """Waits until the work of this step blocks, and returns the fencing token."""
        token = self.expect(rf"^step {step} with token (\d+)$", seconds)[1]
        self.expect("^blocked$")
        return int(token)

    def end_steps(self, count: int) -> None:
        self.process.stdin.write("continue\n" * count)
        self.process.stdin.flush()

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


class Scene(ExitStack):
    def __init__(self, program: Program) -> None:
        super().__init__()
        self.program = program
        self.address = f"127.0.0.1:{free_port()}"
        self.folder = self.enter_context(tempfile.TemporaryDirectory())
        self.start_server()

    def start_server(self) -> None:
        self.server = self.enter_context(
            Server(listen=self.address, store=f"file:{self.folder}/data")
        )
        self.callback(self.server.process.kill)

    def silence_server(self) -> None:
        self.server.process.send_signal(signal.SIGSTOP)

    def start(self, *arguments: str) -> Client:
        client = Client(
            "env",
            *self.program.command.split(),
            *arguments,
            cwd=self.program.folder,
            env=VARIABLES | {"LOCK_SERVER": self.address},
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        return self.enter_context(client)

    def start_waiter(self) -> Client:
        before = len(self.waiters())
        client = self.start()
        wait_for("a further waiter", lambda: len(self.waiters()) > before)
        return client

    def command(self, line: str) -> str:
        """Runs `ticketlock` with these arguments."""
        return run(
            binary("TICKETLOCK_BIN"),
            *line.split(),
            "--endpoint",
            f"http://{self.address}",
        ).stdout

    def take(self) -> int:
        """Takes the lock for another owner, and returns its token."""
        return int(self.command(f"lock {KEY} --detach --quiet --ttl 10m --owner other"))

    def read(self, path: str) -> Any:
        return json.loads(
            run("curl", "-fsS", f"http://{self.address}/v1/{path}").stdout
        )

    def waiters(self) -> list[dict[str, Any]]:
        return self.read(f"locks/{KEY}")["lock"].get("waiters", [])

    def tokens(self, key: str = KEY) -> list[int]:
        holders = self.read(f"locks/{key}")["lock"].get("holders", [])
        return [int(holder["fencing_token"]) for holder in holders]

    def check_released(self) -> None:
        """Checks that the key is free, and that its last lock has ended with an unlock."""
        assert not self.tokens()
        events = self.read(f"history?key={KEY}")["events"]
        assert events[0]["event"]["kind"].endswith("RELEASED"), events
