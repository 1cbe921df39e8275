"""A DNS server that a test controls for each name, and a network in which all programs ask that server. Both need root."""

import contextlib
import ctypes
import socket
import socketserver
import struct
import threading
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from support.commands import run

CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000

HEADER_BYTES = 12
TYPE_A = 1
CLASS_IN = 1
# A response with authority, from a server that offers recursion. The last four bits are for the code.
RESPONSE_FLAGS = 0x8580
NOERROR = 0
SERVFAIL = 2
NXDOMAIN = 3
POINTER_TO_QUESTION = 0xC000 | HEADER_BYTES
TTL_SECONDS = 0


def enter_network_with_own_names(folder: Path, hosts: Sequence[str] = ()) -> None:
    """Moves this thread and its future children into a network that only has loopback. `hosts` has further lines for /etc/hosts.

    The resolver asks 127.0.0.1 once and waits 30 s, so a lookup takes as long as the `NameServer` delays its answer.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "only root can create the namespaces")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")

    # Without `search` and `ndots`, a failure would be followed by a question for the name in the domain of this host.
    options = "options timeout:30 attempts:1 ndots:15"
    files = {
        "hosts": [f"127.0.0.1 localhost {socket.gethostname()}", *hosts],
        "resolv.conf": ["nameserver 127.0.0.1", "search .", options],
    }
    for name, lines in files.items():
        (folder / name).write_text("\n".join(lines) + "\n")
        run("mount", "--bind", folder / name, f"/etc/{name}")


@dataclass(frozen=True)
class Reply:
    code: int
    addresses: Sequence[str] = ()
    # `None` stands for no reply at all.
    delay_seconds: float | None = 0


class NameServer:
    """Listens on 127.0.0.1 during its `with` block. Write names in lower case; those that the test has not set do not exist.

    A question gets the reply that was set when it arrived, so a change does not affect the lookups that already run.
    """

    def __init__(self) -> None:
        # For each name, the number of questions for its IPv4 addresses so far.
        self.lookups: Counter[str] = Counter()
        self._counting = threading.Lock()
        self._replies: dict[str, Reply] = {}
        self._closed = threading.Event()
        self._server = socketserver.ThreadingUDPServer(("127.0.0.1", 53), self._handle)

    def answer(self, name: str, *addresses: str, delay_seconds: float = 0) -> None:
        """Gives the name these IPv4 addresses, and no IPv6 address."""
        self._replies[name] = Reply(NOERROR, addresses, delay_seconds)

    def fail(self, name: str, delay_seconds: float = 0) -> None:
        """Replies with SERVFAIL, which leaves open whether the name exists."""
        self._replies[name] = Reply(SERVFAIL, delay_seconds=delay_seconds)

    def remove(self, name: str, delay_seconds: float = 0) -> None:
        """Replies with NXDOMAIN: there is no such name."""
        self._replies[name] = Reply(NXDOMAIN, delay_seconds=delay_seconds)

    def silence(self, name: str) -> None:
        self._replies[name] = Reply(NOERROR, delay_seconds=None)

    def __enter__(self) -> NameServer:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._server.shutdown()
        self._server.server_close()

    def _handle(
        self, request: tuple[bytes, socket.socket], peer: tuple[str, int], _: object
    ) -> None:
        query, listener = request
        name_end = query.index(0, HEADER_BYTES) + 1
        name = decode_name(query[HEADER_BYTES:name_end]).lower()
        (record_type,) = struct.unpack_from("!H", query, name_end)
        reply = self._replies.get(name, Reply(NXDOMAIN))
        records = []
        if record_type == TYPE_A:
            records = [encode_record(address) for address in reply.addresses]
            with self._counting:
                self.lookups[name] += 1

        if reply.delay_seconds is None or self._closed.wait(reply.delay_seconds):
            return

        flags = RESPONSE_FLAGS | reply.code
        header = query[:2] + struct.pack("!5H", flags, 1, len(records), 0, 0)
        question = query[HEADER_BYTES : name_end + 4]
        # The server can close meanwhile.
        with contextlib.suppress(OSError):
            listener.sendto(header + question + b"".join(records), peer)


def decode_name(encoded: bytes) -> str:
    labels = []
    while length := encoded[0]:
        labels.append(encoded[1 : 1 + length].decode())
        encoded = encoded[1 + length :]
    return ".".join(labels)


def encode_record(address: str) -> bytes:
    data = socket.inet_aton(address)
    fields = [POINTER_TO_QUESTION, TYPE_A, CLASS_IN, TTL_SECONDS, len(data)]
    return struct.pack("!HHHIH", *fields) + data
