"""Servers, a reverse proxy in front of them, and one client of each kind."""

import contextlib
import itertools
import json
import os
import pathlib
import tempfile
import urllib.error
import urllib.request

from agents.clients import CLIENTS, COMMAND, HTTP, Agent, Commands
from agents.http_agent import OPENER
from processes import BOUND_SECONDS, Server
from support.etcd import running_etcd
from support.pauses import wait_for

from proxies.reverse_proxies import PORTS, ReverseProxy
from proxies.stream_relay import Relay

SITE_NUMBERS = itertools.count(1)


def next_host() -> str:
    """Returns a loopback address for one proxy, so that nobody takes its ports while it restarts."""
    return (
        f"127.{1 + os.getpid() // 256 % 254}.{os.getpid() % 256}.{next(SITE_NUMBERS)}"
    )


def call(
    url: str, fields: dict | None = None, headers: dict[str, str] | None = None
) -> tuple[int, bytes]:
    """Returns the status and the body of a response. With `fields`, the request is a POST."""
    request = urllib.request.Request(
        url, json.dumps(fields).encode() if fields else None, headers or {}
    )
    try:
        response = OPENER.open(request, timeout=BOUND_SECONDS)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read()


def is_ready(server: Server) -> bool:
    return call(f"http://{server.http}/readyz")[0] == 200


class Site:
    """Everything that it starts ends with `stack`."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        proxy: type[ReverseProxy],
        *flags: str,
        standby: bool = False,
        relays: bool = False,
    ) -> None:
        self.host = next_host()
        folder = pathlib.Path(
            stack.enter_context(
                tempfile.TemporaryDirectory(prefix="ticketlock-proxies-")
            )
        )
        store = "memory:"
        if standby:
            store = stack.enter_context(running_etcd(folder / "etcd"))
        self.servers = [
            stack.enter_context(Server("--shards", "2", *flags, store=store))
            for _ in range(1 + standby)
        ]
        wait_for("an active server", lambda: any(map(is_ready, self.servers)))
        addresses = [(server.grpc, server.http) for server in self.servers]
        if not standby:
            # The second server of the configuration is down.
            addresses.append((f"{self.host}:18476", f"{self.host}:18477"))
        self.proxy = proxy(folder, self.host, addresses)
        stack.callback(self.proxy.stop)
        self.relays = {
            client: Relay((self.host, PORTS[client])) for client in CLIENTS if relays
        }
        self.agents = [
            (Commands if client == COMMAND else Agent)(client, self.endpoint(client))
            for client in CLIENTS
        ]
        for relay in self.relays.values():
            stack.callback(relay.close)
        for agent in self.agents:
            stack.callback(agent.close)

    def endpoint(self, client: str) -> str:
        port = self.relays[client].server_address[1] if self.relays else PORTS[client]
        return f"http://{self.host}:{port}{'/locks' if client == HTTP else ''}"

    def ask(self, path: str, **fields: str) -> dict:
        """Calls the active server, without the proxy."""
        answers = (
            call(f"http://{server.grpc}/v1/{path}", fields)
            for server in itertools.cycle(self.servers)
        )
        status, body = wait_for(
            "an active server",
            lambda: answer if (answer := next(answers))[0] != 503 else None,
        )
        assert status in (200, 409), body
        return json.loads(body)
