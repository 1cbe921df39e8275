"""The gRPC calls of one connection, from messages to the bytes of the socket and back.

It has no I/O.

grpcio has threads and sockets for the whole process, which do not survive a fork.
"""

from __future__ import annotations

import base64
import contextlib
import ssl
import struct
from collections import deque
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, unquote

from ticketlock import _api
from ticketlock._headers import USER_AGENT
from ticketlock._http2 import GoAway, Http2, Reset
from ticketlock.errors import Error, Unavailable, _from_status

if TYPE_CHECKING:
    from ticketlock import _messages

_MESSAGE_PREFIX = struct.Struct(">BI")
# A limit for the memory that a broken peer can fill. The state of a key with thousands
# of holders is much smaller.
_MESSAGE_BYTES_MAX = 64 * 1024 * 1024
# The names of the status codes of gRPC, in the order of their numbers.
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
# The codes of gRPC for the statuses of a proxy.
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
    """The peer has taken earlier calls of the connection, but has not seen this one."""


class Channel:
    def __init__(self, endpoint: SplitResult, tls: ssl.SSLContext | None) -> None:
        self.http = Http2()
        # Streams with their responses. The last item of each stream is an `Error`, also
        # if it has ended as it should.
        self.responses: deque[tuple[int, _messages.Message | Error]] = deque()
        self._scheme = endpoint.scheme
        self._authority = endpoint.netloc.rpartition("@")[2]
        self._tls = _Tls(tls, str(endpoint.hostname)) if tls else None

    @property
    def has_tls_handshake(self) -> bool:
        """Whether the client has completed its part of a TLS handshake."""
        return self._tls is not None and self._tls.is_verified

    def start(self, name: str, headers: dict[str, str]) -> int:
        """Starts a call, and returns its stream."""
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
        """Adds to `responses`. Any exception means that the connection is broken."""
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
        # The beginning of the next message.
        self._unread = bytearray()
        self._has_failed = False

    def on_headers(self, headers: dict[str, str]) -> None:
        if error := _read_status(headers):
            self._fail(error)

    def on_data(self, data: bytes) -> None:
        # The error page of a proxy has no messages.
        if self._has_failed:
            return
        unread = self._unread
        unread += data
        start = _MESSAGE_PREFIX.size
        while len(unread) >= start:
            _is_compressed, length = _MESSAGE_PREFIX.unpack_from(unread)
            if length > _MESSAGE_BYTES_MAX:
                return self._refuse_message(length)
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

    def _refuse_message(self, length: int) -> None:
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
        # The application may have changed its own context since the last connection.
        context.set_alpn_protocols(["h2"])
        # The final dot of a name is only meant for DNS. Certificates do not have it.
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_hostname=host.removesuffix(".")
        )
        # Data that waits for the end of the handshake.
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
        """Raises `SSLWantReadError` until the handshake is complete, and another error
        if the certificate is refused.

        `read` and `write` would also make a handshake, but without `do_handshake`. On
        macOS and Windows, the package truststore turns off the check of OpenSSL, and
        only checks the certificate in that method.
        """
        if not self.is_verified:
            self._tls.do_handshake()
            self.is_verified = True


def _read_status(headers: dict[str, str]) -> Error | None:
    """Returns the error in the headers or trailers of a response.

    One without a reason comes from a proxy, whatever its code.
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
    # gRPC leaves out the padding of Base64.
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
