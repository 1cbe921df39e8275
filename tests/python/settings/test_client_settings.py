"""Goal: all clients and the command treat the settings in tests/client_scenarios/settings.toml as that table says.

`CASES=REGEX` selects cases by their names, such as `Go:https_proxy/outside`. `AGENTS_CHECKOUT=FOLDER` uses the clients of another checkout.
"""

import asyncio
import base64
import contextlib
import fnmatch
import os
import re
import sys
import tempfile
import tomllib
import unittest
from dataclasses import dataclass, field, replace
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT

from agents.clients import COMMAND, PROGRAMS, PYTHON_CLIENT
from processes import binary
from support.invitations import invitation_line
from support.paths import ROOT

from settings.site import (
    SERVER_OPTIONS,
    Entrance,
    Network,
    enter_own_network,
    start_server,
    write_credentials,
)

TABLE = tomllib.loads(
    (ROOT / "tests/client_scenarios/settings.toml").read_text(encoding="utf-8")
)
CLIENTS = ["Python", "TypeScript", "Java", "Go", "Rust", COMMAND]
# A part of all passwords and header values in the table.
SECRET = "Zq7secret"
# Only a client that hangs takes this long, also on a busy machine.
TIMEOUT_SECONDS = 60
NO_RESULT = "the program hangs or has crashed"
# A client gives up after about 5 s, so a burst of requests must not keep it busy for that long.
PROBES_PER_AGENT_MAX = 4
# The same applies to CLI processes, which compete for the CPU with each other and with the server.
COMMANDS_MAX = 8


@dataclass(frozen=True)
class Case:
    """An entry of the table, which explains the fields."""

    name: str
    variables: dict[str, str]
    result: str
    endpoint: str = ""
    server: str = ""
    settings: dict[str, str] = field(default_factory=dict)
    invitation: dict = field(default_factory=dict)
    error: str = ""
    proxy_port: int = 3128
    login: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    connect_headers: dict[str, str] = field(default_factory=dict)


def shared_cases() -> list[Case]:
    cases = []
    for group_name, group in TABLE["groups"].items():
        for name, fields in group["cases"].items():
            variables = group["variables"] | fields.get("variables", {})
            cases.append(
                Case(f"{group_name}/{name}", **fields | {"variables": variables})
            )
    return cases


def cases_of(client: str) -> list[Case]:
    """Returns the cases with the expectations for one client."""
    cases = {case.name: case for case in shared_cases()}
    for exception in TABLE["exceptions"]:
        if client not in exception["clients"]:
            continue
        for pattern in exception["cases"]:
            names = fnmatch.filter(cases, pattern)
            assert names, f"an exception names the unknown case {pattern}"
            for name in names:
                cases[name] = replace(cases[name], **exception["expected"])
    return list(cases.values())


@dataclass
class Attempt:
    """One case with one client."""

    case: Case
    entrance: Entrance
    placeholders: dict[str, str]
    # It stays `None` if the lock is granted.
    error: str | None = None
    # All output of the program, which can also be about other attempts.
    output: str = ""

    @property
    def key(self) -> str:
        return f"key{self.entrance.port}"

    def fill(self, text: str) -> str:
        return text.format_map(self.placeholders)

    def fill_all(self, texts: dict[str, str]) -> dict[str, str]:
        return {name: self.fill(text) for name, text in texts.items()}

    def result(self) -> str:
        if self.error == NO_RESULT:
            return "nothing:"
        if self.error is not None:
            return "refused"
        if any(connect.is_accepted for connect in self.entrance.connects):
            return "proxy"
        return "fallback" if self.entrance.connects else "direct"


class AgentProgram:
    """An agent that works on several requests at the same time."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._events: list[str] = []
        self._changed = asyncio.Condition()
        self._reading = asyncio.create_task(self._read_events())
        self._log = asyncio.create_task(process.stderr.read())

    async def request(self, command: str, name: str, *arguments: str) -> str | None:
        """Returns the error, or `None` if the lock is granted."""
        if not self._process.stdin.is_closing():
            self._process.stdin.write(
                f"{' '.join([command, name, *arguments])}\n".encode()
            )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS), self._changed:
                await self._changed.wait_for(
                    lambda: self._event_of(name) or self._process.stdout.at_eof()
                )
        if event := self._event_of(name):
            return None if event.startswith(("unlocked", "granted")) else event
        if self._process.stdout.at_eof() and not any(self._events):
            # An agent exits at once if it cannot create its own client.
            return (await self._log).decode(errors="replace")
        return NO_RESULT

    async def stop(self) -> str:
        """Returns all output."""
        if not self._process.stdout.at_eof():
            self._process.kill()
        await self._process.wait()
        await self._reading
        return "".join(self._events) + (await self._log).decode(errors="replace")

    def _event_of(self, name: str) -> str:
        for event in self._events:
            if event.startswith(f"{name} "):
                return event.removeprefix(f"{name} ")
        return ""

    async def _read_events(self) -> None:
        while not self._process.stdout.at_eof():
            line = await self._process.stdout.readline()
            self._events.append(line.decode(errors="replace"))
            async with self._changed:
                self._changed.notify_all()


class SettingsTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        enter_own_network(cls.folder)
        cls.token = write_credentials(cls.folder)
        cls.servers = {}
        for kind in SERVER_OPTIONS:
            cls.servers[kind] = cls.enterClassContext(start_server(kind, cls.folder))
        shared = shared_cases()
        print(
            f"{len(shared)} cases, {len(TABLE['exceptions'])} exceptions",
            file=sys.stderr,
        )
        for client in CLIENTS:
            differing = [case for case in cases_of(client) if case not in shared]
            print(f"  {client}: exceptions in {len(differing)} cases", file=sys.stderr)

    def test_python(self) -> None:
        self.check("Python")

    def test_typescript(self) -> None:
        self.check("TypeScript")

    def test_java(self) -> None:
        self.check("Java")

    def test_go(self) -> None:
        self.check("Go")

    def test_rust(self) -> None:
        self.check("Rust")

    def test_command(self) -> None:
        self.check(COMMAND)

    def check(self, client: str) -> None:
        selected = re.compile(os.environ.get("CASES", ""), re.IGNORECASE)
        cases = [
            case
            for case in cases_of(client)
            if selected.search(f"{client}:{case.name}")
        ]
        cases = [case for case in cases if case.result != "not applicable"]
        problems = []
        for attempt in asyncio.run(self.try_all(client, cases)):
            for problem in self.problems_of(attempt):
                problems.append(f"{client}:{attempt.case.name}: {problem}")
        if problems:
            self.fail("\n".join(["", *problems]))

    async def try_all(self, client: str, cases: list[Case]) -> list[Attempt]:
        attempts = []
        # Attempts with the same variables share a program, because a JVM takes seconds to start.
        by_variables: dict[str, list[Attempt]] = {}
        starts = asyncio.Semaphore(os.cpu_count() or 1)
        async with Network() as network, asyncio.TaskGroup() as tasks:
            for case in cases:
                kind = case.server or (
                    "tls" if "https" in case.endpoint.lower() else "plain"
                )
                entrance = await network.open_entrance(
                    self.servers[kind], kind == "plain"
                )
                placeholders = {
                    "port": str(entrance.port),
                    "token": self.token,
                    "language": client.lower(),
                }
                attempt = Attempt(case, entrance, placeholders)
                self.add_invitation(attempt)
                attempts.append(attempt)
                variables = repr(self.environment_of(attempt))
                by_variables.setdefault(variables, []).append(attempt)
            if client == COMMAND:
                tasks.create_task(self.try_commands(attempts))
            else:
                for group in by_variables.values():
                    tasks.create_task(self.try_agent(client, group, starts))
        return attempts

    def add_invitation(self, attempt: Attempt) -> None:
        fields = attempt.case.invitation
        endpoints = fields.get("endpoints", ["https://locks.test:{port}"])
        line = invitation_line(
            [attempt.fill(url) for url in endpoints],
            [self.folder / name for name in fields.get("ca", ["ca.pem"])],
            fields.get("token", self.token),
            fields.get("expires"),
        )
        middle = len(line) // 2
        attempt.placeholders |= {
            "invitation": line,
            "start": line[:middle],
            "end": line[middle:],
        }

    def environment_of(self, attempt: Attempt) -> dict[str, str]:
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(PYTHON_CLIENT),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        if attempt.case.endpoint:
            # An agent also creates a client without arguments, which such a case does not use.
            environment["TICKETLOCK_ENDPOINT"] = f"http://{self.servers['plain'].grpc}"
        return environment | attempt.fill_all(attempt.case.variables)

    async def try_agent(
        self, client: str, attempts: list[Attempt], starts: asyncio.Semaphore
    ) -> None:
        probes = asyncio.Semaphore(PROBES_PER_AGENT_MAX)

        async def probe(attempt: Attempt) -> None:
            if not attempt.case.endpoint:
                attempt.error = await agent.request(
                    "lock", attempt.key, attempt.key, "30000", "-"
                )
                return
            arguments = [attempt.fill(attempt.case.endpoint)]
            for name, value in attempt.fill_all(attempt.case.settings).items():
                arguments.append(f"{name}={value.encode().hex()}")
            async with probes:
                attempt.error = await agent.request("probe", attempt.key, *arguments)

        await starts.acquire()
        process = await asyncio.create_subprocess_exec(
            *PROGRAMS[client],
            cwd=self.folder,
            env=self.environment_of(attempts[0]),
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
        )
        agent = AgentProgram(process)
        try:
            # The first lock loads the code of the client. Its result does not matter.
            await agent.request(
                "probe",
                f"first-{attempts[0].key}",
                f"http://{self.servers['plain'].grpc}",
            )
            starts.release()
            await asyncio.gather(*map(probe, attempts))
        finally:
            output = await agent.stop()
        for attempt in attempts:
            attempt.output = output

    async def try_commands(self, attempts: list[Attempt]) -> None:
        running = asyncio.Semaphore(COMMANDS_MAX)

        async def probe(attempt: Attempt) -> None:
            async with running:
                await self.try_command(attempt)

        await asyncio.gather(*map(probe, attempts))

    async def try_command(self, attempt: Attempt) -> None:
        command = [
            "timeout",
            str(TIMEOUT_SECONDS),
            binary("TICKETLOCK_BIN"),
            "lock",
            attempt.key,
        ]
        environment = self.environment_of(attempt)
        if attempt.case.endpoint:
            command.append(f"--endpoint={attempt.fill(attempt.case.endpoint)}")
        for name, value in attempt.fill_all(attempt.case.settings).items():
            if name == "token":
                # The command has no such option, because other users can read its arguments.
                environment["TICKETLOCK_TOKEN"] = value
                environment.pop("TICKETLOCK_TOKEN_FILE", None)
            else:
                command.append(f"--{name.replace('_', '-')}={value}")
        process = await asyncio.create_subprocess_exec(
            *command,
            "--",
            "true",
            cwd=self.folder,
            env=environment,
            stdin=DEVNULL,
            stdout=PIPE,
            stderr=STDOUT,
        )
        output, _ = await process.communicate()
        attempt.output = output.decode(errors="replace")
        if process.returncode != 0:
            attempt.error = attempt.output

    def problems_of(self, attempt: Attempt) -> list[str]:
        case = attempt.case
        error = " ".join((attempt.error or "").split())
        if attempt.result() != case.result:
            return [f"expected {case.result}, found {attempt.result()} {error[:300]}"]
        problems = []
        if attempt.error is not None and not re.search(
            case.error, error, re.IGNORECASE
        ):
            problems.append(f"the error lacks {case.error!r}: {error[:300]}")
        login = base64.b64encode(case.login.encode()).decode()
        invitation_part = attempt.placeholders["start"][-20:]
        for secret in (SECRET, self.token, login, invitation_part):
            if secret and secret in attempt.output:
                problems.append(f"the output of its program contains {secret}")

        connect_headers = attempt.fill_all(case.connect_headers)
        if login:
            connect_headers["proxy-authorization"] = f"Basic {login}"
        for connect in attempt.entrance.connects:
            if connect.proxy_port != case.proxy_port:
                problems.append(f"the proxy on port {connect.proxy_port} was asked")
            problems += differences("CONNECT", connect.headers, connect_headers)
        if case.headers and attempt.error is None and not attempt.entrance.calls:
            problems.append("no call was seen")
        for call in attempt.entrance.calls:
            problems += differences(call[":path"], call, attempt.fill_all(case.headers))
        return list(dict.fromkeys(problems))


def differences(
    request: str, headers: dict[str, str], patterns: dict[str, str]
) -> list[str]:
    found = []
    for name, pattern in patterns.items():
        value = headers.get(name, "")
        if not re.fullmatch(re.escape(pattern).replace(r"\*", ".+"), value):
            found.append(f"{request} has {name}: {value!r} instead of {pattern!r}")
    return found
