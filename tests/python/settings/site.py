"""The network, files, servers and proxies that the table in tests/client_scenarios/settings.toml describes."""

import asyncio
import contextlib
import socket
import textwrap
from dataclasses import dataclass
from pathlib import Path

import hpack
from processes import Server, binary
from proxies.stream_relay import HEADER_BYTES, HEADERS, PREFACE
from support.certificates import create_certificate
from support.clocks import with_wall_clock
from support.commands import run
from support.dns import enter_network_with_own_names

from settings.user_files import SAVED

CONTINUATION = 9
END_HEADERS = 0x04
PRIORITY = 0x20
PRIORITY_BYTES = 5
CHUNK_BYTES = 65536

SERVER_ADDRESSES = [
    "10.9.0.5",
    "10.9.1.5",
    "10.9.2.5",
    "fd00::5",
    "fd01::5",
    "fd02::5",
    "fd03::5",
]
PROXY_ADDRESS = "10.9.0.9"
PROXY_PORTS = [80, 3128, 3129]
NAMES = """
locks.test locks.test. lock_server.test unlisted.test un_listed.test refused.test silent.test closed.test broken.test
plain.test plain.test. a.plain.test a.b.plain.test explain.test
dot.test a.dot.test star.test a.star.test capitals.test final.test port.test first.test second.test
""".split()
CERTIFIED_NAMES = [
    "localhost",
    "locks.test",
    "lock_server.test",
    "outside.test",
    "refused.test",
]
CERTIFIED_ADDRESSES = ["127.0.0.1", "::1", *SERVER_ADDRESSES]
FORMS = SAVED | {
    "UTF-16BE": lambda text: f"\ufeff{text}".encode("utf-16-be"),
    "UTF-16 without mark": lambda text: text.encode("utf-16-le"),
}
SERVER_OPTIONS = {
    "plain": "",
    "tls": "--tls-cert server.pem --tls-key server.key",
    "access": "--tls-cert server.pem --tls-key server.key --access access.toml",
    "mutual": "--tls-cert server.pem --tls-key server.key --tls-client-ca ca.pem",
    "self_signed": "--tls-cert self_signed.pem --tls-key self_signed.key",
    "expired": "--tls-cert expired.pem --tls-key expired.key",
    "future": "--tls-cert future.pem --tls-key future.key",
}


def enter_own_network(folder: Path) -> None:
    """Moves this thread and its future children into a network that reaches nothing else, and has its own names."""
    hosts = [f"{PROXY_ADDRESS} proxy.test"]
    hosts += [f"{SERVER_ADDRESSES[0]} {name}" for name in NAMES]
    enter_network_with_own_names(folder, hosts)
    for address in [*SERVER_ADDRESSES, PROXY_ADDRESS]:
        run("ip", "address", "add", address, "dev", "lo")


def write_credentials(folder: Path) -> str:
    """Creates the certificates and token files in all their forms. Returns the token."""
    (folder / "earlier").mkdir()
    for name in ("ca", "other", "earlier/ca"):
        files = [folder / f"{name}.pem", folder / f"{name}.key"]
        create_certificate(*files, hosts="", is_authority=True)
    subjects = [f"DNS:{name}" for name in CERTIFIED_NAMES]
    subjects += [f"IP:{address}" for address in CERTIFIED_ADDRESSES]
    clocks = {"expired": with_wall_clock("-40d"), "future": with_wall_clock("+2d")}
    for name in ("server", "client", *clocks):
        files = [folder / f"{name}.pem", folder / f"{name}.key"]
        create_certificate(
            *files,
            hosts=",".join(subjects),
            issuer=folder / "ca.pem",
            prefix=clocks.get(name, ()),
        )
    files = [folder / "self_signed.pem", folder / "self_signed.key"]
    create_certificate(*files, hosts="DNS:locks.test", is_authority=True)
    files = [folder / "stranger.pem", folder / "stranger.key"]
    create_certificate(*files, issuer=folder / "earlier/ca.pem")

    (folder / "access.toml").write_text(
        '[[rule]]\nidentity = "ann"\nallow = ["acquire"]\n'
    )
    token = write_token(folder / "token", "ann", "access.toml")
    write_token(folder / "powerless", "bob", "access.toml")
    write_token(folder / "removed", "ann", "earlier/access.toml")
    (folder / "empty").touch()
    joined = folder / "joined/.config/ticketlock/client.env"
    joined.parent.mkdir(parents=True)
    joined.write_text("TICKETLOCK_ENDPOINT=https://locks.test:1\n")
    write_bundles(folder)
    for form, save in FORMS.items():
        (folder / form).mkdir()
        for name in ("token", "ca.pem", "client.pem", "client.key"):
            (folder / form / name).write_bytes(save((folder / name).read_text()))
    return token


def write_bundles(folder: Path) -> None:
    """Writes the files in which ca.pem follows other.pem."""
    first = (folder / "other.pem").read_text()
    second = (folder / "ca.pem").read_text()
    bundles = {
        "bundle": f"# An authority\n{first}# An authority\n{second}",
        "commented_out": first + textwrap.indent(second, "# "),
        "second_mark": f"{first}\ufeff{second}",
        "mark_after_gap": f"{first}\n\ufeff{second}",
        "joined": first.rstrip() + second,
        "second_indented": first + textwrap.indent(second, "  "),
        "second_truncated": first + second[: len(second) // 2],
    }
    for name, text in bundles.items():
        (folder / f"{name}.pem").write_text(text, encoding="utf-8")
    (folder / "latin1.pem").write_text(f"{first}# Müller\n{second}", encoding="latin-1")


def write_token(file: Path, identity: str, access_file: str) -> str:
    command = [binary("TICKETLOCK_BIN"), "new-token", identity, "--access", access_file]
    token = run(*command, cwd=file.parent).stdout.strip()
    file.write_text(f"{token}\n")
    return token


def start_server(kind: str, folder: Path) -> Server:
    return Server(*SERVER_OPTIONS[kind].split(), prefix=("env", "-C", folder))


@dataclass
class Connect:
    """A request that a proxy has received."""

    proxy_port: int
    headers: dict[str, str]
    is_accepted: bool


class Entrance:
    """A port of a server on all addresses, for a single case. It records how the client arrives."""

    def __init__(self, server: Server, is_plain: bool) -> None:
        self.socket = socket.create_server(
            ("::", 0), family=socket.AF_INET6, dualstack_ipv6=True
        )
        self.port = self.socket.getsockname()[1]
        self.connects: list[Connect] = []
        # The headers of each call. Those with TLS are not visible.
        self.calls: list[dict[str, str]] = []
        self._server_port = int(server.grpc.rpartition(":")[2])
        self._is_plain = is_plain

    async def forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        from_server, to_server = await asyncio.open_connection(
            "127.0.0.1", self._server_port
        )
        copy_requests = self._copy_frames if self._is_plain else copy
        await asyncio.gather(
            copy_requests(reader, to_server), copy(from_server, writer)
        )

    async def _copy_frames(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        decoder = hpack.Decoder()
        block = b""
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            writer.write(await reader.readexactly(len(PREFACE)))
            while True:
                header = await reader.readexactly(HEADER_BYTES)
                payload = await reader.readexactly(int.from_bytes(header[:3], "big"))
                writer.write(header + payload)
                kind = header[3]
                flags = header[4]
                if kind not in (HEADERS, CONTINUATION):
                    continue
                block += payload[PRIORITY_BYTES:] if flags & PRIORITY else payload
                if flags & END_HEADERS:
                    self.calls.append(dict(decoder.decode(block)))
                    block = b""


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)


class Network:
    """Runs the HTTP proxies and the entrances in the present event loop."""

    def __init__(self) -> None:
        self._entrances: dict[int, Entrance] = {}
        self._listeners: list[asyncio.Server] = []

    async def __aenter__(self) -> Network:
        for port in PROXY_PORTS:
            self._listeners.append(
                await asyncio.start_server(self._answer, PROXY_ADDRESS, port)
            )
        return self

    async def __aexit__(self, *_: object) -> None:
        for listener in self._listeners:
            listener.close()
        # The connections end with the programs that have opened them.
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    async def open_entrance(self, server: Server, is_plain: bool) -> Entrance:
        entrance = Entrance(server, is_plain)
        self._entrances[entrance.port] = entrance
        self._listeners.append(
            await asyncio.start_server(entrance.forward, sock=entrance.socket)
        )
        return entrance

    async def _answer(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            head = await reader.readuntil(b"\r\n\r\n")
            request, *lines = head.decode().strip().split("\r\n")
            _, target, _ = request.split()
            host, _, port = target.rpartition(":")
            headers = {":authority": target}
            for line in lines:
                name, _, value = line.partition(":")
                headers[name.lower()] = value.strip()
            is_accepted = host not in (
                "refused.test",
                "nowhere.test",
                "silent.test",
                "closed.test",
                "broken.test",
                "login.test",
            )
            _, proxy_port = writer.get_extra_info("sockname")
            entrance = self._entrances[int(port)]
            entrance.connects.append(Connect(proxy_port, headers, is_accepted))
            if is_accepted:
                writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
                await entrance.forward(reader, writer)
            elif host == "silent.test":
                await reader.read()
            elif host == "login.test":
                writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
            elif host == "broken.test":
                writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            elif host != "closed.test":
                writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
