"""A hop in front of a proxy that cuts connections, or resets streams at a fixed age as Traefik and Envoy do.

nginx and HAProxy have no setting for either. Unlike proxy.py, this relay knows the frames of HTTP/2.
"""

import contextlib
import select
import socket
import socketserver
import struct
import threading
import time

from proxy import CHUNK_BYTES, LINGER_RESET

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEADER_BYTES = 9
DATA, HEADERS, RST_STREAM = 0, 1, 3
END_STREAM = 1
INTERNAL_ERROR, CANCEL = 2, 8
TICK_SECONDS = 0.2


class Relay(socketserver.ThreadingTCPServer):
    """Forwards connections from a free port to `target`."""

    daemon_threads = True

    def __init__(self, target: tuple[str, int]) -> None:
        super().__init__((target[0], 0), RelayedConnection)
        self.target = target
        # Connections that were opened before this time are cut.
        self.cut_before = 0.0
        self.stream_age_max_seconds = float("inf")
        self.cuts = self.resets = 0
        threading.Thread(
            target=self.serve_forever, args=(TICK_SECONDS,), daemon=True
        ).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class RelayedConnection(socketserver.BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        self.opened = time.monotonic()
        # The start times of the open streams, by id.
        self.streams: dict[int, float] = {}
        with (
            contextlib.suppress(OSError),
            self.request,
            socket.create_connection(self.server.target) as self.upstream,
        ):
            start = self.request.recv(len(PREFACE), socket.MSG_WAITALL)
            self.upstream.sendall(start)
            self.is_http2 = start == PREFACE
            peers = {self.request: self.upstream, self.upstream: self.request}
            while not self._disturb():
                for source in self._readable():
                    if not (
                        data := self.read_frame(source)
                        if self.is_http2
                        else source.recv(CHUNK_BYTES)
                    ):
                        return
                    peers[source].sendall(data)
            for one in peers:
                one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)

    def _readable(self) -> list[socket.socket]:
        sockets, poll = (
            {one.fileno(): one for one in (self.request, self.upstream)},
            select.poll(),
        )
        for number in sockets:
            poll.register(number, select.POLLIN)
        return [sockets[number] for number, _ in poll.poll(TICK_SECONDS * 1000)]

    def read_frame(self, source: socket.socket) -> bytes:
        header = source.recv(HEADER_BYTES, socket.MSG_WAITALL)
        if len(header) < HEADER_BYTES:
            return b""
        length, kind, flags, stream = struct.unpack(">IBBI", b"\0" + header)
        if source is self.request and kind == HEADERS:
            self.streams[stream] = time.monotonic()
        elif kind == RST_STREAM or (
            source is self.upstream and kind in (DATA, HEADERS) and flags & END_STREAM
        ):
            self.streams.pop(stream, None)
        return header + source.recv(length, socket.MSG_WAITALL)

    def _disturb(self) -> bool:
        """Resets old streams. Returns true if the connection must be cut, which is the only way to end a stream of HTTP/1.1."""
        if self.opened < self.server.cut_before:
            self.server.cuts += 1
            return True
        oldest = time.monotonic() - self.server.stream_age_max_seconds
        if not self.is_http2 and self.opened < oldest:
            self.server.resets += 1
            return True
        for stream in [
            stream for stream, started in self.streams.items() if started < oldest
        ]:
            del self.streams[stream]
            self.server.resets += 1
            for peer, code in ((self.request, INTERNAL_ERROR), (self.upstream, CANCEL)):
                peer.sendall(struct.pack(">IBBII", 4, RST_STREAM, 0, stream, code)[1:])
        return False
