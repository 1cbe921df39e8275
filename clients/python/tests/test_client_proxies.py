"""Goal: the Python client finds the way to its server that works, and remembers it. The table of settings has the rules of the variables."""

import contextlib
import os
import re
import socket
import socketserver
import sys
import threading
import unittest
from typing import Any
from unittest import mock

from processes import Server
from support.paths import ROOT
from support.pauses import pause

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402

ENDPOINT = "http://locks.invalid:8476"


def forward(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(4096):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


class ProxyTest(unittest.TestCase):
    def setUp(self) -> None:
        self.is_reachable_directly = True
        self.proxy_forwards = True
        self.proxy_delay_seconds = 0.0
        self.requests: list[bytes] = []
        self.getaddrinfo = socket.getaddrinfo
        self.enterContext(mock.patch("socket.getaddrinfo", self.resolve))
        variables = {
            name: value
            for name, value in os.environ.items()
            if not name.lower().endswith("_proxy")
        }
        self.enterContext(mock.patch.dict(os.environ, variables, clear=True))
        proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), self.tunnel)
        self.enterContext(proxy)
        threading.Thread(target=proxy.serve_forever).start()
        self.addCleanup(proxy.shutdown)
        self.proxy = f"http://127.0.0.1:{proxy.server_address[1]}"

    def resolve(self, host: str, *arguments: Any, **options: Any) -> Any:
        if host == "127.0.0.1":
            return self.getaddrinfo(host, *arguments, **options)
        if not self.is_reachable_directly:
            raise socket.gaierror("the name is unknown")
        return self.getaddrinfo(*self.server.grpc.split(":"), **options)

    def tunnel(self, client: socket.socket, *_: object) -> None:
        self.requests.append(client.recv(4096))
        pause(self.proxy_delay_seconds)
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        if self.proxy_forwards:
            with socket.create_connection(self.server.grpc.split(":")) as server:
                responses = threading.Thread(target=forward, args=(server, client))
                responses.start()
                forward(client, server)
                responses.join()

    def test_a_tunnel_that_leads_nowhere_is_only_tried_once(self) -> None:
        os.environ["HTTPS_PROXY"] = self.proxy
        self.proxy_forwards = False
        client = self.enterContext(ticketlock.Client(ENDPOINT))
        # The end of the first server forces a new connection.
        for _ in range(2):
            with Server() as self.server:
                client.get("k")
        self.assertEqual(len(self.requests), 1)

    def test_a_slow_proxy_works_if_it_is_the_only_way(self) -> None:
        os.environ["HTTPS_PROXY"] = self.proxy
        self.is_reachable_directly = False
        self.proxy_delay_seconds = 1.2
        self.server = self.enterContext(Server())
        with ticketlock.Client(ENDPOINT) as client:
            self.assertEqual(client.get("k").holders, [])

    def test_capital_exceptions_do_not_cut_off_a_server_behind_the_proxy(self) -> None:
        os.environ.update(https_proxy=self.proxy, NO_PROXY="locks.invalid")
        self.is_reachable_directly = False
        self.server = self.enterContext(Server())
        with ticketlock.Client(ENDPOINT) as client:
            client.lock("k").unlock()
        project = (ROOT / "clients/python/pyproject.toml").read_text()
        (version,) = re.findall(r'(?m)^version = "(.*)"', project)
        user_agent = f"ticketlock-python/{version}\r\n"
        self.assertIn(user_agent.encode(), self.requests[0])

    def test_no_error_shows_a_login_that_is_not_encoded(self) -> None:
        for login in ("ann:secret/", "secret:1#", "ann:[secret"):
            os.environ["https_proxy"] = f"http://{login}@127.0.0.1:1"
            with (
                ticketlock.Client(ENDPOINT, timeout=0) as client,
                self.assertRaisesRegex(ticketlock.Unavailable, "invalid URL") as raised,
            ):
                client.lock("k")
            self.assertNotIn("secret", str(raised.exception))
