"""Goal: the Python client only talks to a server whose certificate is trusted, whoever checks it, and however the client connects."""

import asyncio
import contextlib
import os
import pathlib
import ssl
import sys
import tempfile
import unittest
from collections.abc import Iterator
from typing import Any
from unittest import mock

from processes import Server
from support.certificates import create_certificate
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402

# Only the test's proxy reaches the server under this name.
REMOTE_HOST = "locks.invalid"


@contextlib.contextmanager
def checked_by_system(*, is_trusted: bool) -> Iterator[list[bytes]]:
    """Moves the check from OpenSSL to `do_handshake`, as truststore does on macOS and Windows. Yields what is sent without that check."""
    unchecked: list[bytes] = []
    wrap_bio = ssl.SSLContext.wrap_bio

    class CheckedObject(ssl.SSLObject):
        is_checked = False

        def do_handshake(self) -> None:
            super().do_handshake()
            if not is_trusted:
                raise ssl.SSLCertVerificationError(
                    "certificate verify failed in the system"
                )
            self.is_checked = True

        def write(self, data: Any) -> int:
            count = super().write(data)
            if not self.is_checked:
                unchecked.append(data)
            return count

    def wrap_without_check(
        context: ssl.SSLContext, *arguments: Any, **options: Any
    ) -> ssl.SSLObject:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.sslobject_class = CheckedObject
        return wrap_bio(context, *arguments, **options)

    with mock.patch.object(ssl.SSLContext, "wrap_bio", wrap_without_check):
        yield unchecked


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(4096):
            writer.write(data)


def lock_blocking(url: str, ca: pathlib.Path | None) -> None:
    with ticketlock.Client(url, ca=ca, timeout=0) as client:
        client.lock("k").unlock()


async def lock_in_thread(url: str, ca: pathlib.Path | None) -> None:
    await asyncio.to_thread(lock_blocking, url, ca)


async def lock_in_event_loop(url: str, ca: pathlib.Path | None) -> None:
    async with ticketlock.aio.Client(url, ca=ca, timeout=0) as client:
        lock = await client.lock("k")
        await lock.unlock()


class CertificateTest(unittest.TestCase):
    def serve(self, names: str = f"IP:127.0.0.1,DNS:{REMOTE_HOST}") -> pathlib.Path:
        """Starts the server with a self-signed certificate for these names, and returns the certificate."""
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        create_certificate(folder / "cert", folder / "key", names, is_authority=True)
        self.server = self.enterContext(
            Server("--tls-cert", folder / "cert", "--tls-key", folder / "key")
        )
        return folder / "cert"

    async def tunnel(
        self, requests: asyncio.StreamReader, to_client: asyncio.StreamWriter
    ) -> None:
        await requests.readuntil(b"\r\n\r\n")
        responses, to_server = await asyncio.open_connection(
            *self.server.grpc.split(":")
        )
        to_client.write(b"HTTP/1.1 200 OK\r\n\r\n")
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(
                forward(requests, to_server), forward(responses, to_client)
            )

    def check(self, *, is_accepted: bool, ca: pathlib.Path | None = None) -> None:
        """Takes a lock with both clients, directly and through an HTTP proxy."""
        refusal = self.assertRaisesRegex(
            ticketlock.Unavailable, "certificate verify failed"
        )
        expectation = contextlib.nullcontext() if is_accepted else refusal

        async def scenario() -> None:
            async with await asyncio.start_server(self.tunnel, "127.0.0.1") as proxy:
                variables = {
                    "grpc_proxy": f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}",
                    "no_grpc_proxy": "",
                }
                for url in (
                    f"https://{self.server.grpc}",
                    f"https://{REMOTE_HOST}:8476",
                    f"https://{REMOTE_HOST}.:8476",
                ):
                    for lock in (lock_in_thread, lock_in_event_loop):
                        with (
                            self.subTest(lock.__name__, url=url),
                            mock.patch.dict(os.environ, variables),
                            expectation,
                        ):
                            await lock(url, ca)

        asyncio.run(scenario())

    def test_openssl_accepts_a_trusted_certificate(self) -> None:
        self.check(is_accepted=True, ca=self.serve())

    def test_openssl_refuses_an_unknown_authority(self) -> None:
        self.serve()
        self.check(is_accepted=False)

    def test_openssl_refuses_another_name(self) -> None:
        self.check(is_accepted=False, ca=self.serve("DNS:other.invalid"))

    def test_the_system_accepts_a_certificate(self) -> None:
        self.serve()
        with checked_by_system(is_trusted=True) as unchecked:
            self.check(is_accepted=True)
        self.assertEqual(unchecked, [])

    def test_nothing_is_sent_if_the_system_refuses_a_certificate(self) -> None:
        self.serve()
        with checked_by_system(is_trusted=False) as unchecked:
            self.check(is_accepted=False)
        self.assertEqual(unchecked, [])

    def test_an_own_context_that_checks_no_name_is_reported(self) -> None:
        context = ssl.create_default_context()
        with self.assertNoLogs("ticketlock"):
            ticketlock.Client(
                f"https://{REMOTE_HOST}:8476", ssl_context=context
            ).close()
        context.check_hostname = False
        with self.assertLogs("ticketlock") as logs:
            ticketlock.Client(
                f"https://{REMOTE_HOST}:8476", ssl_context=context
            ).close()
        self.assertIn("ssl.create_default_context()", logs.output[0])
