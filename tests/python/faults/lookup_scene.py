"""The names, servers and programs of one case of test_client_lookups.py. Cases can run side by side."""

import contextlib
import http.client
import json
import re
import socket
from pathlib import Path

from agents.clients import COMMAND, Agent, Commands
from processes import Server
from support.dns import NameServer
from support.paths import ROOT
from support.pauses import wait_for
from support.postgres import psql

PORT = 8476
# No lease ends during a case, even on a busy machine.
TTL_SECONDS = 120
# What the README of the Java client prescribes for servers whose addresses change.
(SHORT_JVM_CACHE,) = re.findall(
    r"`(-Dsun\.net\.inetaddr.*?)`", (ROOT / "clients/java/README.md").read_text()
)


def url(host: str) -> str:
    return f"http://{host}:{PORT}"


def read(server: Server, path: str) -> dict:
    """Returns a response of the JSON API, which can be an error."""
    with contextlib.closing(http.client.HTTPConnection(server.grpc)) as connection:
        connection.request("GET", f"/v1/{path}")
        return json.load(connection.getresponse())


def holders(server: Server, key: str) -> list[dict]:
    return read(server, f"locks/{key}").get("lock", {}).get("holders", [])


def waiters(server: Server, key: str) -> list[dict]:
    return read(server, f"locks/{key}").get("lock", {}).get("waiters", [])


def is_connected(server: Server, key: str) -> bool:
    return any(holder.get("connected") for holder in holders(server, key))


def request(program: Agent, key: str) -> None:
    """Requests a lock with the default limits. The key is also the name of the request."""
    if program.client == COMMAND:
        program.lock(key, key, TTL_SECONDS)
    else:
        program.send(f"lock {key} {key} {TTL_SECONDS * 1000} -")


class Scene(contextlib.ExitStack):
    """At first, each of its two names has one of its two addresses, and lookups are prompt."""

    def __init__(
        self, client: str, number: int, dns: NameServer, folder: Path, postgres: str
    ) -> None:
        super().__init__()
        self.client = client
        self.dns = dns
        self.folder = folder / str(number)
        self.name = f"first.case{number}.test"
        self.other_name = f"second.case{number}.test"
        self.address = f"127.1.{number}.1"
        self.other_address = f"127.1.{number}.2"
        self.programs: list[Agent] = []
        self.java_options = SHORT_JVM_CACHE
        self._postgres = postgres
        self._database = f"case{number}"
        self._has_database = False

        self.folder.mkdir()
        self.delay_lookups(0)

    def delay_lookups(self, seconds: float) -> None:
        self.dns.answer(self.name, self.address, delay_seconds=seconds)
        self.dns.answer(self.other_name, self.other_address, delay_seconds=seconds)

    def has_seen_lookup(self) -> bool:
        return any(self.dns.lookups[name] for name in (self.name, self.other_name))

    def wait_for_lookups(self, total: int) -> None:
        wait_for(f"lookup {total}", lambda: self.dns.lookups[self.name] >= total)

    def serve(self, address: str, *flags: str, store: str = "") -> Server:
        """By default, all servers of the scene use the same file store, one after the other."""
        server = Server(
            *flags,
            f"--admin-socket={self.folder}/{address}.sock",
            listen=f"{address}:{PORT}",
            store=store or f"file:{self.folder}/store",
        )
        self.enter_context(server)
        self.callback(server.process.kill)
        return server

    def drop_packets(self, address: str) -> None:
        """Makes a free address ignore connection attempts, like that of a removed container."""
        # Linux drops each SYN while the accept queue is full, and this queue holds one connection.
        self.enter_context(socket.create_server((address, PORT), backlog=0))
        with contextlib.suppress(TimeoutError):
            self.enter_context(socket.create_connection((address, PORT), timeout=1))

    def serve_with_standby(self) -> tuple[Server, Server]:
        """Starts the active server under the first name, and a standby under the other."""
        if not self._has_database:
            psql(self._postgres, f"CREATE DATABASE {self._database}")
            self._has_database = True
        store = self._postgres.removesuffix("postgres") + self._database

        active = self.serve(self.address, "--advertise", url(self.name), store=store)
        wait_for("an active server", lambda: read(active, "info").get("active"))
        flags = ["--advertise", url(self.other_name)]
        return active, self.serve(self.other_address, *flags, store=store)

    def program(self, *urls: str, **variables: str) -> Agent:
        """Returns a program that starts with its first request. By default, it only knows the first name."""
        kind = Commands if self.client == COMMAND else Agent
        endpoints = ",".join(urls) or url(self.name)
        variables.setdefault("JAVA_TOOL_OPTIONS", self.java_options)
        program = kind(self.client, endpoints, no_proxy="*", **variables)
        self.programs.append(program)
        self.callback(program.close)
        return program

    def holder(self, key: str, *urls: str) -> Agent:
        program = self.program(*urls)
        request(program, key)
        program.expect(key, "granted")
        return program
