"""Goal: the Python client finds a server that works, with the credentials of today, and only sends them where they are safe."""

import asyncio
import os
import pathlib
import signal
import socket
import sys
import tempfile
import unittest
from unittest import mock

from processes import Server, binary
from proxies.site import is_ready
from support.certificates import create_certificate
from support.commands import run
from support.etcd import running_etcd
from support.paths import ROOT
from support.pauses import wait_for

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402


class ConnectionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def command(self, *arguments: object) -> str:
        command = [binary("TICKETLOCK_BIN"), *map(str, arguments)]
        return run(*command).stdout

    def new_certificate(self) -> list[object]:
        """Replaces the one certificate that servers and clients use and trust. Returns the options of a server."""
        create_certificate(self.folder / "cert", self.folder / "key")
        return ["--tls-cert", self.folder / "cert", "--tls-key", self.folder / "key"]

    def test_renewed_certificates_and_authorities_are_used(self) -> None:
        cert, key, store = (
            self.folder / "cert",
            self.folder / "key",
            f"file:{self.folder}/store",
        )
        with Server(
            *self.new_certificate(), "--tls-client-ca", cert, store=store
        ) as server:
            client = self.enterContext(
                ticketlock.Client(
                    f"https://{server.grpc}", ca=cert, cert=cert, cert_key=key
                )
            )
            lock = client.lock("k")
            flags = self.new_certificate()
        with Server(*flags, "--tls-client-ca", cert, store=store, listen=server.grpc):
            self.assertTrue(lock.release())
        # An idle client only connects with its next request. Then the key is in the middle of an update.
        self.enterContext(
            Server(*flags, "--tls-client-ca", cert, store=store, listen=server.grpc)
        )
        key.write_text(key.read_text()[:50])
        with self.assertLogs("ticketlock"):
            self.assertTrue(client.lock("k").release())

    def test_a_new_token_is_used_on_an_open_connection(self) -> None:
        access, token = self.folder / "access", self.folder / "token"
        access.write_text('[[rule]]\nidentity = "*"\nallow = ["acquire", "inspect"]\n')
        tokens = [
            self.command("new-token", name, "--access", access)
            for name in ("first", "second")
        ]
        token.write_text(tokens[0])
        client = self.enterContext(
            ticketlock.Client(
                self.enterContext(Server("--access", access)).grpc, token_file=token
            )
        )

        def identity() -> str:
            client.lock(key := os.urandom(8).hex())
            return client.get(key).holders[0].owner.partition("/")[0]

        self.assertEqual(identity(), "first")
        token.write_text(tokens[1])
        wait_for("the new token", lambda: identity() == "second")

    def test_a_token_file_that_becomes_unusable_leaves_the_previous_token(self) -> None:
        access, token = self.folder / "access", self.folder / "token"
        access.write_text('[[rule]]\nidentity = "ann"\nallow = ["acquire"]\n')
        text = self.command("new-token", "ann", "--access", access)
        server = self.enterContext(Server("--access", access))
        for content in (b"", text.encode("utf-16")):
            token.write_text(text)
            with ticketlock.Client(server.grpc, token_file=token) as client:
                token.write_bytes(content)
                self.assertTrue(client.lock("k").release())

    def test_the_next_address_of_a_name_follows_a_server_that_hangs(self) -> None:
        hanging, working = self.enterContext(Server()), self.enterContext(Server())
        hanging.process.send_signal(signal.SIGSTOP)
        self.addCleanup(hanging.process.send_signal, signal.SIGCONT)
        addresses = [
            socket.getaddrinfo(*it.grpc.split(":"), type=socket.SOCK_STREAM)[0]
            for it in (hanging, working)
        ]
        with (
            mock.patch("socket.getaddrinfo", return_value=addresses),
            ticketlock.Client("localhost:8476") as client,
        ):
            self.assertTrue(client.lock("k").release())

    def test_unknown_frames_are_ignored(self) -> None:
        server = self.enterContext(Server())

        async def relay(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            responses, to_server = await asyncio.open_connection(
                *server.grpc.split(":")
            )

            async def forward_requests() -> None:
                while data := await reader.read(4096):
                    to_server.write(data)
                to_server.close()

            async def add_frames() -> None:
                while header := await responses.readexactly(9):
                    writer.write(
                        header
                        + await responses.readexactly(int.from_bytes(header[:3], "big"))
                    )
                    writer.write(b"\0\0\x03\xee\xff" + header[5:] + b"new")

            await asyncio.gather(
                forward_requests(), add_frames(), return_exceptions=True
            )
            writer.close()
            has_ended.set()

        async def scenario() -> None:
            async with await asyncio.start_server(relay, "127.0.0.1") as listener:
                async with (
                    ticketlock.aio.Client(
                        f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
                    ) as client,
                    client.lock("k"),
                ):
                    self.assertTrue((await client.get("k")).holders)
                await has_ended.wait()

        has_ended = asyncio.Event()
        asyncio.run(scenario())

    def start_etcd(self) -> str:
        """Returns the URL of the store."""
        return self.enterContext(running_etcd(self.folder / "etcd"))

    def test_headers_do_not_follow_a_standby_from_tls_to_a_plain_server(self) -> None:
        store = self.start_etcd()
        active = self.enterContext(
            Server("--advertise", "http://active.invalid:8476", store=store)
        )
        wait_for("the active server", lambda: is_ready(active))
        standby = self.enterContext(Server(*self.new_certificate(), store=store))
        hosts = set()
        getaddrinfo = socket.getaddrinfo

        def resolve(host: str, port: int, **options: int) -> object:
            hosts.add(host)
            if host == "active.invalid":
                return getaddrinfo(*active.grpc.split(":"), **options)
            return getaddrinfo(host, port, **options)

        self.enterContext(mock.patch("socket.getaddrinfo", resolve))
        self.enterContext(mock.patch.dict(os.environ, no_grpc_proxy="*"))
        url = f"https://{standby.grpc}"
        ca = self.folder / "cert"
        with ticketlock.Client(url, ca=ca) as client:
            client.get("k")
        hosts.clear()
        with ticketlock.Client(
            url, ca=ca, headers={"x-key": "secret"}, timeout=3
        ) as client:
            self.assertRaises(ticketlock.Unavailable, client.get, "k")
        self.assertEqual(hosts, {"127.0.0.1"})

    def start_partitions(self, *flags: object) -> tuple[Server, Server]:
        """Returns the server of the default partition, which has the flags, and the one that owns `orders/`."""
        store = self.start_etcd()
        default = self.enterContext(Server(*flags, store=f"{store}?partition=default"))
        orders = self.enterContext(Server(store=f"{store}?partition=orders"))
        wait_for("both partitions", lambda: is_ready(default) and is_ready(orders))
        self.store = store
        self.command("move", "orders/", "orders", "--store", store)
        return default, orders

    def test_a_client_follows_a_prefix_there_and_back(self) -> None:
        default, orders = self.start_partitions()
        plain, owner = (
            self.enterContext(ticketlock.Client(it.grpc)) for it in (default, orders)
        )
        client = self.enterContext(
            ticketlock.Client(default.grpc, follow_partitions=True)
        )
        self.assertRaisesRegex(
            ticketlock.Error, "WRONG_PARTITION", plain.lock, "orders/1"
        )
        with client.lock("orders/1"), client.lock("other"):
            self.assertTrue(
                owner.get("orders/1").holders and plain.get("other").holders
            )
        token = owner.lock("orders/2").detach()
        with ticketlock.Client(default.grpc, follow_partitions=True) as fresh:
            self.assertTrue(fresh.unlock_token("orders/2", token))
        self.command("move", "orders/", "default", "--store", self.store)
        with client.lock("orders/1"):
            self.assertTrue(plain.get("orders/1").holders)

    def test_a_client_does_not_follow_from_tls_to_a_plain_server(self) -> None:
        default, _ = self.start_partitions(*self.new_certificate())
        client = self.enterContext(
            ticketlock.Client(
                f"https://{default.grpc}",
                ca=self.folder / "cert",
                follow_partitions=True,
            )
        )
        with self.assertLogs("ticketlock") as logs:
            self.assertRaisesRegex(
                ticketlock.Error, "WRONG_PARTITION", client.lock, "orders/1"
            )
        self.assertIn("advertise https", logs.output[0])
