"""One interface for all our clients: the agent programs (see tests/client_scenarios/agent.rs) and `ticketlock lock`."""

import contextlib
import os
import pathlib
import subprocess
import sys
import threading

from processes import binary
from support.paths import ROOT
from support.pauses import wait_for

# The checkout whose clients run. The variable selects another one, in which they have been built.
CLIENTS_ROOT = ROOT / os.environ.get("AGENTS_CHECKOUT", ".")
CLIENTS_TARGET = CLIENTS_ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PYTHON_CLIENT = CLIENTS_ROOT / "clients/python/src"
COMMAND, HTTP = "command", "HTTP"
PROGRAMS: dict[str, list] = {
    "Rust": [CLIENTS_TARGET / "debug/examples/rust_agent"],
    "Rust plain": [CLIENTS_TARGET / "debug/examples/rust_agent", "plain"],
    "Python": [sys.executable, CLIENTS_ROOT / "clients/python/tests/agent.py"],
    "TypeScript": ["node", CLIENTS_ROOT / "clients/typescript/test/agent.js"],
    "Java": ["java", f"@{CLIENTS_TARGET}/clients/java/options", "Agent"],
    "Go": [CLIENTS_TARGET / "clients/go/agent"],
    HTTP: [
        "env",
        f"PYTHONPATH={ROOT}/tests/python",
        sys.executable,
        "-m",
        "agents.http_agent",
    ],
}
CLIENTS = [COMMAND, *PROGRAMS]
# The agents for `run` and `lead`: see tests/client_scenarios/services/mod.rs.
WORK_PROGRAMS: dict[str, list] = {
    "Rust": [CLIENTS_TARGET / "debug/examples/rust_work_agent"],
    "Python": [
        sys.executable,
        CLIENTS_ROOT / "clients/python/tests/work_agent.py",
        "blocking",
    ],
    "TypeScript": ["node", CLIENTS_ROOT / "clients/typescript/test/work-agent.js"],
    "Java": ["java", f"@{CLIENTS_TARGET}/clients/java/options", "WorkAgent"],
    "Go": [CLIENTS_TARGET / "clients/go/work-agent"],
}


class Agent:
    """A client library in its agent program, which starts with the first request. Each request needs a new name."""

    def __init__(self, client: str, endpoint: str, **variables: str) -> None:
        self.client = client
        # All lines of standard output and standard error.
        self.output: list[str] = []
        self._environment = {
            **os.environ,
            "TICKETLOCK_ENDPOINT": endpoint,
            "PYTHONPATH": str(PYTHON_CLIENT),
            **variables,
        }
        self._processes: dict[str, subprocess.Popen] = {}

    def lock(self, name: str, key: str, ttl_seconds: int) -> None:
        if not self._processes:
            # Rust would only try to connect for 5 s, and the other clients try for 30 s.
            arguments = ["patient"] if self.client.startswith("Rust") else []
            self._start(self.client, [*PROGRAMS[self.client], *arguments])
        self._send(self.client, f"lock {name} {key} {ttl_seconds * 1000} -")

    def send(self, line: str, programs: dict[str, list] = PROGRAMS) -> None:
        """Sends any command. If that starts the agent, its client has the default limits, also in Rust."""
        if not self._processes:
            self._start(self.client, programs[self.client])
        self._send(self.client, line)

    def unlock(self, name: str) -> None:
        self._send(self.client, f"unlock {name}")
        self.expect(name, "unlocked")

    def probe(self, key: str, endpoint: str, **settings: str) -> None:
        """Lets a running agent lock and unlock with a new client. The key is also the name of the request."""
        pairs = [f"{name}={value.encode().hex()}" for name, value in settings.items()]
        self._send(self.client, " ".join(["probe", key, endpoint, *pairs]))

    def is_held(self, name: str) -> bool:
        answered = len(self.events(name, "held"))
        self._send(self.client, f"held {name}")
        return wait_for(
            f"{name} held", lambda: self.events(name, "held")[answered:]
        ) == ["true"]

    def events(self, name: str, *kinds: str) -> list[str]:
        """Returns the values of all events of these kinds so far."""
        prefixes = [f"{name} {kind}" for kind in kinds]
        return [
            line.removeprefix(prefix).strip()
            for line in self.output
            for prefix in prefixes
            if line.startswith(prefix)
        ]

    def expect(self, name: str, kind: str) -> str:
        wait_for(
            f"{name} {kind}",
            lambda: self.events(name, kind, "lost", "refused", "failed"),
            # This includes the start of the agent, and has to outlast the client's own limit of 30 s.
            timeout_seconds=60,
        )
        assert self.events(name, kind), (
            f"{self.client}: {name} has ended, and was not {kind}: {self.output[-8:]}"
        )
        return self.events(name, kind)[0]

    def signal(self, number: int) -> None:
        for process in self._processes.values():
            process.send_signal(number)

    def close(self) -> None:
        """Kills the client. The next request starts it again."""
        while self._processes:
            _, process = self._processes.popitem()
            process.kill()
            process.wait()
            assert process.stdin
            with contextlib.suppress(BrokenPipeError):
                process.stdin.close()

    def _start(self, name: str, command: list) -> None:
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            command,
            env=self._environment,
            stdin=pipe,
            stdout=pipe,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._processes[name] = process
        threading.Thread(target=self._read, args=(name, process), daemon=True).start()

    def _read(self, name: str, process: subprocess.Popen) -> None:
        assert process.stdout
        with process.stdout:
            for line in process.stdout:
                self.output.append(line.rstrip())
        self.output.append(
            f"{name} failed with status {process.returncode}"
            if process.wait()
            else f"{name} unlocked"
        )

    def _send(self, name: str, line: str) -> None:
        print(line, file=self._processes[name].stdin, flush=True)


class Commands(Agent):
    """Runs `ticketlock lock` for each request. A lock counts as held while its command runs."""

    def lock(self, name: str, key: str, ttl_seconds: int, *options: str) -> None:
        script = f"echo {name} pid $$; echo {name} granted $TICKETLOCK_FENCING_TOKEN; read line"
        # The ratio of the defaults: 5 s of 30 s.
        times = ["--ttl", f"{ttl_seconds}s", "--grace", f"{ttl_seconds * 1000 // 6}ms"]
        command = [binary("TICKETLOCK_BIN"), "lock", key, *times, *options]
        self._start(name, [*command, "--", "sh", "-c", script])

    def unlock(self, name: str) -> None:
        self._send(name, "")
        self.expect(name, "unlocked")

    def is_held(self, name: str) -> bool:
        try:
            return "zombie" not in pathlib.Path(
                f"/proc/{self.expect(name, 'pid')}/status"
            ).read_text(encoding="utf-8")
        except FileNotFoundError, ProcessLookupError:
            return False
