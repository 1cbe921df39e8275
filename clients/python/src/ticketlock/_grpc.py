"""A sans-I/O gRPC client for one connection: converts messages to and from socket
bytes.

grpcio is not used because its process-wide threads and sockets do not survive a fork.
"""

from __future__ import annotations

import base64
import contextlib
import ssl
import struct
from collections import deque
from urllib.parse import SplitResult, unquote

from ticketlock import _api
from ticketlock._headers import USER_AGENT
from ticketlock._http2 import GoAway, Http2, Reset
from ticketlock.errors import Error, Unavailable, _from_status
lazy from ticketlock import _messages

_MESSAGE_PREFIX = struct.Struct(">BI")
# Bounds the memory that a misbehaving peer can consume. Even the state of a key with
# thousands of holders is much smaller.
_MESSAGE_BYTES_MAX = 64 * 1024 * 1024
# The gRPC status names, indexed by code.
_CODES = (
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
)
# Maps a proxy's HTTP status to a gRPC status.
_HTTP_CODES = {
    "400": "INTERNAL",
    "401": "UNAUTHENTICATED",
    "403": "PERMISSION_DENIED",
    "404": "UNIMPLEMENTED",
    "429": "UNAVAILABLE",
    "502": "UNAVAILABLE",
    "503": "UNAVAILABLE",
    "504": "UNAVAILABLE",
}


class Displaced(Unavailable):
    """The peer's GOAWAY accepted earlier calls on this connection, but not this one."""


class Channel:
    def __init__(self, endpoint: SplitResult, tls: ssl.SSLContext | None) -> None:
        self.http = Http2()
        # Received responses with their stream IDs. The last item of each stream is an
        # `Error`, even if the stream ended normally.
        self.responses: deque[tuple[int, _messages.Message | Error]] = deque()
        self._scheme = endpoint.scheme
        self._authority = endpoint.netloc.rpartition("@")[2]
        self._tls = _Tls(tls, str(endpoint.hostname)) if tls else None

    @property
    def has_tls_handshake(self) -> bool:
        """Whether the client has completed its side of the TLS handshake."""
        return self._tls is not None and self._tls.is_verified

    def start(self, name: str, headers: dict[str, str]) -> int:
        """Starts a call and returns its stream ID."""
        path, response_type = _api.method(name)
        grpc_headers = {
            ":method": "POST",
            ":scheme": self._scheme,
            ":path": path,
            ":authority": self._authority,
            "te": "trailers",
            "content-type": "application/grpc",
            "user-agent": USER_AGENT,
        }
        reader = _Reader(self.http, self.responses, response_type, self._authority)
        reader.stream = self.http.open(grpc_headers | headers, reader)
        return reader.stream

    def send(
        self, stream: int, message: _messages.Message, *, is_last: bool = False
    ) -> None:
        data = message.SerializeToString()
        prefix = _MESSAGE_PREFIX.pack(0, len(data))
        self.http.send(stream, prefix + data, is_last=is_last)

    def data_to_send(self) -> bytes:
        data = self.http.data_to_send()
        return self._tls.encrypt(data) if self._tls else data

    def receive(self, data: bytes) -> None:
        """Decodes `data` into `responses`. Any exception means a broken connection."""
        self.http.receive(self._tls.decrypt(data) if self._tls else data)


class _Reader:
    """Reads the responses of one call."""

    def __init__(
        self,
        http: Http2,
        responses: deque[tuple[int, _messages.Message | Error]],
        response_type: _messages.Parser,
        peer: str,
    ) -> None:
        self.stream = 0
        self._http = http
        self._responses = responses
        self._response_type = response_type
        self._peer = peer
        # The bytes of an incomplete message.
        self._unread = bytearray()
        self._has_failed = False

    def on_headers(self, headers: dict[str, str]) -> None:
        if error := _read_status(headers):
            self._fail(error)

    def on_data(self, data: bytes) -> None:
        # Ignore the body of a proxy's error page, which contains no gRPC messages.
        if self._has_failed:
            return
        unread = self._unread
        unread += data
        start = _MESSAGE_PREFIX.size
        while len(unread) >= start:
            _is_compressed, length = _MESSAGE_PREFIX.unpack_from(unread)
            if length > _MESSAGE_BYTES_MAX:
                return self._reject_message(length)
            end = start + length
            if len(unread) < end:
                break
            response = self._response_type.FromString(bytes(unread[start:end]))
            self._responses.append((self.stream, response))
            del unread[:end]

    def on_end(self, problem: Reset | GoAway | None) -> None:
        if isinstance(problem, GoAway):
            kind = Displaced if problem.last_stream else Unavailable
            text = f"{self._peer} is closing the connection with {problem}"
            self._fail(kind("UNAVAILABLE", text))
        elif problem:
            text = f"{self._peer} reset the stream with {problem.code}"
            self._fail(Unavailable("INTERNAL", text))
        else:
            self._fail(Unavailable("UNKNOWN", "the stream ended without a result"))

    def _reject_message(self, length: int) -> None:
        self._http.cancel(self.stream)
        text = (
            f"{self._peer} sent a message of {length} bytes, "
            f"which exceeds the limit of {_MESSAGE_BYTES_MAX}"
        )
        self._fail(Unavailable("RESOURCE_EXHAUSTED", text))

    def _fail(self, error: Error) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._responses.append((self.stream, error))


class _Tls:
    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # Set ALPN every time, because the application may have modified its context
        # since the last connection.
        context.set_alpn_protocols(["h2"])
        # A hostname's trailing dot is only for DNS. Certificates do not include it.
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_hostname=host.removesuffix(".")
        )
        # Plaintext buffered until the handshake completes.
        self._unsent = b""
        self.is_verified = False

    def encrypt(self, data: bytes) -> bytes:
        self._unsent += data
        with contextlib.suppress(ssl.SSLWantReadError):
            self._finish_handshake()
            while self._unsent:
                written = self._tls.write(self._unsent)
                self._unsent = self._unsent[written:]
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            self._finish_handshake()
            while part := self._tls.read(16 * 1024):
                parts.append(part)
        return b"".join(parts)

    def _finish_handshake(self) -> None:
        """Advances the handshake. Raises `SSLWantReadError` until it is complete, and
        another error if the certificate is rejected.

        `read` and `write` would also perform the handshake, but without calling
        `do_handshake`. On macOS and Windows, the truststore package disables OpenSSL's
        verification and verifies the certificate only in that method.
        """
        if not self.is_verified:
            self._tls.do_handshake()
            self.is_verified = True


def _read_status(headers: dict[str, str]) -> Error | None:
    """Returns the error in a response's headers or trailers, if any.

    An error without a Ticketlock reason comes from a proxy, and is returned as
    `Unavailable` regardless of its status code.
    """
    status = headers.get(":status", "200")
    code = int(headers.get("grpc-status", 0))
    if not code:
        if status != "200":
            return Unavailable(
                _HTTP_CODES.get(status, "UNKNOWN"),
                f"received HTTP status {status} instead of a gRPC response",
            )
        is_grpc = headers.get("content-type", "").startswith("application/grpc")
        # Trailers have neither a status nor a content type.
        if ":status" in headers and not is_grpc:
            return Unavailable(
                "UNKNOWN", "received a response that is not gRPC; check the endpoint"
            )
        return None
    message = unquote(headers.get("grpc-message", ""))
    # gRPC omits the Base64 padding.
    encoded_details = headers.get("grpc-status-details-bin", "") + "=="
    if details := _api.error_details(base64.b64decode(encoded_details)):
        return _from_status(code, message, details)
    if "ticketlock-reason" in headers:
        details = _api.ErrorDetails(
            headers["ticketlock-reason"], metadata={}, retry_after=None
        )
        return _from_status(code, message, details)
    reason = _CODES[code] if code < len(_CODES) else "UNKNOWN"
    return Unavailable(reason, message)
