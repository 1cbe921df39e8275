"""Goal: no client takes a lock through an endpoint list with two independent servers, and other lists keep working."""

import functools
import os
import socket
import tempfile
import time
import unittest
from pathlib import Path
from subprocess import CompletedProcess
from unittest import mock

from agents.clients import Agent
from processes import Server, binary, free_port
from proxies.site import is_ready
from support.commands import run
from support.etcd import running_etcd
from support.pauses import wait_for

LIBRARIES = ("Rust", "Rust plain", "Python", "TypeScript", "Java", "Go")
# The clients' other timeouts are at least 2 s, so this shows that none of them has applied.
DELAY_MAX_SECONDS = 1.5
USAGE_ERROR = 64


def url(server: Server) -> str:
    return f"http://{server.grpc}"


def cli(endpoints: str, line: str, status: int = 0) -> CompletedProcess[str]:
    command = ["env", f"TICKETLOCK_ENDPOINT={endpoints}", binary("TICKETLOCK_BIN")]
    return run(*command, *line.split(), status=status)


class IndependentServersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.store = f"file:{self.folder}/store"

    def test_every_library_call_fails_until_one_server_is_gone(self) -> None:
        first = self.enterContext(Server(store=self.store))
        second = self.enterContext(Server())
        unused = f"http://127.0.0.1:{free_port()}"
        endpoints = f"{unused},{url(first)},{url(second)}"
        agents = self.start(url(first))
        for agent in agents:
            with self.subTest(agent.client):
                self.lock(agent, "start")
                agent.probe("pair", endpoints)
                self.check_error(agent.expect("pair", "failed"), first, second)

        # These agents create their client before it connects, and keep it after an error.
        agents = [it for it in self.start(endpoints) if "Rust" not in it.client]
        for agent in agents:
            for name in ("once", "again"):
                with self.subTest(agent.client):
                    agent.send(f"lock {name} pair 30000 -")
                    self.assertIn("DIFFERENT_STORES", agent.expect(name, "failed"))
        for server in (first, second):
            self.assertNotIn("granted", cli(url(server), "history pair").stdout)

        second.stop()
        for agent in agents:
            self.lock(agent, "alone")

    def test_the_check_uses_tls_and_the_access_token(self) -> None:
        program = binary("TICKETLOCK_BIN")
        run(program, "init", "--dir", self.folder, "localhost")
        access = self.folder / "access.toml"
        token = run(program, "new-token", "jobs", "--access", access).stdout.strip()
        variables = {
            "TICKETLOCK_CA": f"{self.folder}/ca.pem",
            "TICKETLOCK_TOKEN": token,
        }
        self.enterContext(mock.patch.dict(os.environ, variables))

        ports = (free_port(), free_port())
        settings = f"--config={self.folder}/ticketlock.toml"
        for port in ports:
            self.enterContext(Server(settings, listen=f"127.0.0.1:{port}"))
        for agent in self.start(",".join(f"https://localhost:{it}" for it in ports)):
            with self.subTest(agent.client):
                agent.send("lock pair key 30000 -")
                self.assertIn("DIFFERENT_STORES", agent.expect("pair", "failed"))

    def test_every_command_fails(self) -> None:
        first = self.enterContext(Server(store=self.store))
        second = self.enterContext(Server(store=f"{self.store}2"))
        for line in (
            f"lock key --quiet --wait 1h touch {self.folder}/ran",
            "lock key --detach --ttl 5m",
            "hold key --for 5m --reason test",
            "show key",
            "freeze key --for 1m --reason test",
            "health",
        ):
            with self.subTest(line):
                done = cli(f"{url(first)},{url(second)}", line, USAGE_ERROR)
                self.check_error(done.stderr, first, second)
        self.assertFalse((self.folder / "ran").exists())
        for server in (first, second):
            cli(url(server), "lock key --no-wait true")

    def test_a_reconnect_does_not_fail(self) -> None:
        later = f"127.0.0.1:{free_port()}"
        with Server(store=self.store) as server:
            agents = self.start(f"{url(server)},http://{later}")
            for agent in agents:
                self.lock(agent, "before")

        self.enterContext(Server(store=self.store, listen=server.grpc))
        self.enterContext(Server(listen=later))
        for agent in agents:
            self.lock(agent, "after")

    def test_other_names_of_the_server_work(self) -> None:
        server = self.enterContext(Server(store=self.store))
        port = server.grpc.rpartition(":")[2]
        self.check_works(f"{url(server)},localhost:{port},http://LOCALHOST:{port}/")

    def test_endpoints_that_reject_the_client_are_ignored(self) -> None:
        port = free_port()
        program = binary("TICKETLOCK_BIN")
        run(program, "init", "--dir", self.folder, f"localhost:{port}")
        # The clients do not trust the first server's CA, and the second rejects their token.
        self.enterContext(mock.patch.dict(os.environ, TICKETLOCK_TOKEN="unknown"))
        settings = f"--config={self.folder}/ticketlock.toml"
        self.enterContext(Server(settings, listen=f"127.0.0.1:{port}"))
        closed = self.enterContext(Server(f"--access={self.folder}/access.toml"))
        server = self.enterContext(Server())
        self.check_works(f"{url(server)},https://localhost:{port},{url(closed)}")

    def test_unreachable_and_hung_endpoints_cause_only_a_short_delay(self) -> None:
        server = self.enterContext(Server())
        hung = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        ports = (free_port(), hung.getsockname()[1])
        endpoints = ",".join([url(server), *(f"127.0.0.1:{port}" for port in ports)])

        for agent in self.start(url(server)):
            # The first lock starts the agent, which takes a while.
            self.lock(agent, "start")
            started = time.monotonic()
            agent.probe("timed", endpoints)
            agent.expect("timed", "unlocked")
            self.assertLess(time.monotonic() - started, DELAY_MAX_SECONDS, agent.client)

        started = time.monotonic()
        self.assertEqual(cli(endpoints, "lock key true").stderr, "")
        self.assertLess(time.monotonic() - started, DELAY_MAX_SECONDS)

    def test_a_standby_and_a_keyspace_partition_work(self) -> None:
        database = self.enterContext(running_etcd(self.folder / "etcd"))
        servers = []
        for partition in ("default", "orders"):
            server = self.enterContext(
                Server(store=f"{database}?partition={partition}")
            )
            wait_for("an active server", functools.partial(is_ready, server))
            servers.append(server)
        standby = self.enterContext(Server(store=f"{database}?partition=default"))
        self.check_works(",".join(map(url, [standby, *servers])))

    def check_error(self, text: str, *servers: Server) -> None:
        self.assertIn("DIFFERENT_STORES", text)
        self.assertIn("configure only one of these endpoints", text)
        for server in servers:
            self.assertIn(server.grpc, text)

    def check_works(self, endpoints: str) -> None:
        for agent in self.start(endpoints):
            self.lock(agent, "works")
            self.assertNotIn("standbys", "".join(agent.output))
        self.assertEqual(cli(endpoints, "lock key true").stderr, "")

    def start(self, endpoints: str) -> list[Agent]:
        agents = [Agent(library, endpoints) for library in LIBRARIES]
        for agent in agents:
            self.addCleanup(agent.close)
        return agents

    def lock(self, agent: Agent, name: str) -> None:
        agent.send(f"lock {name} key 30000 -")
        agent.expect(name, "granted")
        agent.unlock(name)
