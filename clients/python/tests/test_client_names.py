"""Goal: a slow lookup only delays the Python client's first connection, and a remembered address never leads to another store.

The shared test of lookups has a real name server. Here, the test ends each lookup itself, in any order.
"""

import queue
import socket
import sys
import tempfile
import threading
import time
import unittest
from concurrent.futures import Future
from unittest import mock
from urllib.parse import urlsplit

from processes import BOUND_SECONDS, Server
from support.paths import ROOT
from support.pauses import pause, wait_for

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock import _names, _requests  # noqa: E402
from ticketlock._servers import Failure, Servers  # noqa: E402

PEER = urlsplit("http://localhost:1")
UNFINISHED = "DNS resolution of localhost is still pending"


def infos(host: str, port: int = 1) -> list[_names.AddressInfo]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port))]


class LookupCase(unittest.TestCase):
    def setUp(self) -> None:
        self.is_slow = True
        self.lookups: queue.Queue[tuple[Future, threading.Thread]] = queue.Queue()
        self.enterContext(mock.patch("socket.getaddrinfo", self.getaddrinfo))

    def getaddrinfo(self, _: str, port: int, **__: object) -> object:
        if not self.is_slow:
            return infos("127.0.0.1", port)
        answer: Future = Future()
        self.lookups.put((answer, threading.current_thread()))
        return infos(answer.result(), port)

    def end_lookup(self, result: str | Exception) -> None:
        """Ends the oldest lookup, and waits until the client has its result."""
        answer, thread = self.lookups.get(timeout=BOUND_SECONDS)
        if isinstance(result, Exception):
            answer.set_exception(result)
        else:
            answer.set_result(result)
        thread.join()


class ResolverTest(LookupCase):
    def setUp(self) -> None:
        super().setUp()
        self.now = 0.0
        self.enterContext(mock.patch.object(_names, "clock", lambda: self.now))
        self.enterContext(mock.patch.object(_names, "PROMPT_SECONDS", 0))
        self.resolver = _names.Resolver(_names.Names())
        self.assertRaisesRegex(OSError, UNFINISHED, self.resolve)

    def resolve(self, *, may_remember: bool = True) -> _names.Addresses:
        return self.resolver.resolve(PEER, 0, may_remember=may_remember)

    def test_an_answer_is_fresh_once(self) -> None:
        self.end_lookup("127.0.0.2")
        self.assertEqual(self.resolve(), (infos("127.0.0.2"), False))
        self.assertEqual(self.resolve(), (infos("127.0.0.2"), True))
        self.assertRaisesRegex(OSError, UNFINISHED, self.resolve, may_remember=False)

    def test_the_attempts_of_a_first_connection_share_a_slow_answer(self) -> None:
        self.now += 5
        self.end_lookup("127.0.0.2")
        for _ in range(2):
            self.assertFalse(self.resolve(may_remember=False).is_remembered)
            self.now += 6
        self.assertRaisesRegex(OSError, UNFINISHED, self.resolve, may_remember=False)

    def test_the_ports_of_a_name_share_its_lookup(self) -> None:
        self.end_lookup("127.0.0.2")
        other = urlsplit("http://localhost:2")
        addresses = self.resolver.resolve(other, 0, may_remember=False)
        self.assertEqual(addresses.infos, infos("127.0.0.2", 2))

    def test_a_failed_lookup_keeps_the_addresses(self) -> None:
        self.end_lookup("127.0.0.2")
        self.resolve()
        self.end_lookup(socket.gaierror(socket.EAI_AGAIN, "try again"))
        self.assertTrue(self.resolve().is_remembered)
        self.end_lookup(socket.gaierror(socket.EAI_NONAME, "no such name"))
        self.assertEqual(self.resolve(), (infos("127.0.0.2"), True))

    def test_an_old_lookup_neither_prevents_nor_overwrites_a_new_one(self) -> None:
        old = self.lookups.get(timeout=BOUND_SECONDS)
        self.now += 10
        self.assertRaisesRegex(OSError, UNFINISHED, self.resolve)
        self.end_lookup("127.0.0.3")
        self.lookups.put(old)
        self.end_lookup("127.0.0.2")
        self.assertEqual(self.resolve().infos, infos("127.0.0.3"))


class ClientTest(LookupCase):
    def client_of(self, server: Server) -> ticketlock.Client:
        endpoint = server.grpc.replace("127.0.0.1", "localhost")
        return self.enterContext(ticketlock.Client(endpoint))

    def test_a_holder_returns_to_its_store_while_the_lookup_hangs(self) -> None:
        store = f"file:{self.enterContext(tempfile.TemporaryDirectory())}"
        self.is_slow = False
        with Server(store=store) as server:
            lock = self.client_of(server).lock("k")
            self.is_slow = True
        with Server(store=store, listen=server.grpc):
            self.assertTrue(lock.release())

    def test_only_a_fresh_answer_leads_to_another_store(self) -> None:
        self.is_slow = False
        with Server() as server:
            client = self.client_of(server)
            lock = client.lock("k", ttl=300)
            self.is_slow = True
            server.process.kill()
        self.enterContext(Server(listen=server.grpc))

        def refuses_store() -> bool:
            with self.assertRaises(ticketlock.Error) as raised:
                client.run("other", print, timeout=0.1)
            return "different store" in str(raised.exception)

        wait_for("the refusal of the store", refuses_store)
        self.assertTrue(lock.is_held)
        with self.assertLogs("ticketlock"):
            self.end_lookup("127.0.0.1")
            self.assertEqual(lock.lost().reason, "STORE_CHANGED")

    def test_a_deadline_and_a_cancellation_name_the_lookup(self) -> None:
        client = self.enterContext(ticketlock.Client(PEER.geturl()))
        cancel = threading.Event()

        def cancel_during_lookup() -> None:
            self.lookups.get()
            cancel.set()

        threading.Thread(target=cancel_during_lookup, daemon=True).start()
        with self.assertRaisesRegex(ticketlock.NotAcquired, UNFINISHED):
            client.lock("k", cancel=cancel)
        with self.assertRaisesRegex(ticketlock.Error, UNFINISHED):
            client.run("k", print, timeout=1)

    def test_a_slow_no_such_name_only_extends_the_limit_once(self) -> None:
        def deny_slowly(*_: object, **__: object) -> None:
            pause(0.5)
            raise socket.gaierror(socket.EAI_NONAME, "no such name")

        self.enterContext(mock.patch("socket.getaddrinfo", deny_slowly))
        self.enterContext(mock.patch.object(_requests, "_CONNECT_SECONDS", 0.5))
        client = self.enterContext(ticketlock.Client(PEER.geturl()))
        started = time.monotonic()
        self.assertRaisesRegex(ticketlock.Unavailable, "no such name", client.lock, "k")
        self.assertLess(time.monotonic() - started, _requests._LOOKUP_SECONDS)

    def test_a_call_waits_for_its_full_timeout_without_dns(self) -> None:
        self.enterContext(mock.patch.object(_requests, "_LOOKUP_SECONDS", 0))
        server = self.enterContext(Server())
        endpoint = server.grpc.replace("127.0.0.1", "localhost")
        failure = socket.gaierror(socket.EAI_AGAIN, "try again")
        results = [failure] * 3 + [infos("127.0.0.1", int(endpoint.split(":")[-1]))]

        with mock.patch("socket.getaddrinfo", side_effect=results):
            client = self.enterContext(ticketlock.Client(endpoint, timeout=30.0))
            self.assertFalse(client.get("k").holders)
        with mock.patch("socket.getaddrinfo", side_effect=results):
            client = self.client_of(server)
            self.assertFalse(client.get("k").holders)


class SearchTest(unittest.TestCase):
    """The standby's name for the active server differs from that in the list."""

    def setUp(self) -> None:
        settings = ticketlock.Client("standby:1,listed:1")._configuration.settings
        self.servers = Servers(settings, settings.endpoints)
        self.error = ticketlock.Unavailable("UNAVAILABLE", "text")
        self.referral = ticketlock.Unavailable("NOT_ACTIVE", "text")
        self.referral.metadata["active_server"] = "http://named:1"
        self.assertEqual(self.after(self.referral), "named")

    def after(self, error: ticketlock.Error, failure: Failure = Failure.ERROR) -> str:
        self.servers.fail_over(error, 0, failure)
        return self.servers.current().hostname

    def test_the_standby_is_asked_between_two_timeouts(self) -> None:
        self.assertEqual(self.after(self.error, Failure.TIMEOUT), "standby")
        self.assertEqual(self.after(self.referral), "listed")

    def test_a_slow_name_is_not_ignored_and_does_not_block_the_list(self) -> None:
        self.assertEqual(self.after(self.error, Failure.UNFINISHED_LOOKUP), "listed")
        self.assertEqual(self.after(self.error), "standby")
        self.assertEqual(self.after(self.referral), "named")
