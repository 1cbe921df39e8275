"""The gRPC calls of one connection, from messages to the bytes of the socket and back. It has no I/O.

Only this module uses HTTP/2 and TLS. grpcio has threads and sockets for the whole process, which do not survive a fork.
"""

from __future__ import annotations

import base64
import contextlib
import contextvars
import dataclasses
import logging
import ssl
import struct
from collections.abc import Iterator
from typing import Any
from urllib.parse import SplitResult, unquote

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import h2.settings

from ticketlock import _api
from ticketlock.errors import Error, Unavailable, _from_status

_MESSAGE_PREFIX = struct.Struct(">BI")
_FRAME_HEADER_BYTES, _GOAWAY = 9, 7
# The server does not have to wait while the client is paused, and the client rarely has to send a window update.
_WINDOW_BYTES = 4 * 1024 * 1024
_CODES = (
    "OK CANCELLED UNKNOWN INVALID_ARGUMENT DEADLINE_EXCEEDED NOT_FOUND ALREADY_EXISTS PERMISSION_DENIED RESOURCE_EXHAUSTED "
    "FAILED_PRECONDITION ABORTED OUT_OF_RANGE UNIMPLEMENTED INTERNAL UNAVAILABLE DATA_LOSS UNAUTHENTICATED"
).split()
# The codes of gRPC for the statuses of a proxy.
_HTTP_CODES = {"400": "INTERNAL", "401": "UNAUTHENTICATED", "403": "PERMISSION_DENIED", "404": "UNIMPLEMENTED"}
_HTTP_CODES |= dict.fromkeys(("429", "502", "503", "504"), "UNAVAILABLE")

# At level DEBUG, hpack logs all headers, and so the token. Its messages for other libraries remain.
_is_secret = contextvars.ContextVar("ticketlock_headers", default=False)
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).addFilter(lambda _: not _is_secret.get())


@dataclasses.dataclass
class _Stream:
    response_type: Any
    is_unary: bool
    # What flow control holds back, and the beginning of the next response.
    unsent: bytes = b""
    unread: bytes = b""


class Channel:
    def __init__(self, endpoint: SplitResult, tls: ssl.SSLContext | None) -> None:
        # The peer has sent GOAWAY: calls in progress continue, but new ones need another connection.
        self.is_draining = False
        self.awaits_ping = False
        self._endpoint = endpoint
        self._streams: dict[int, _Stream] = {}
        # The beginning of the next frame.
        self._unread = b""
        self._tls = _Tls(tls, str(endpoint.hostname)) if tls else None
        self._http = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="latin-1"))
        self._http.initiate_connection()
        self._http.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES, h2.settings.SettingCodes.ENABLE_PUSH: 0})
        self._http.increment_flow_control_window(_WINDOW_BYTES)

    def has_room(self) -> bool:
        return bool(self._http.open_outbound_streams < self._http.remote_settings.max_concurrent_streams)

    def start(self, name: str, headers: dict[str, str], request: Any = None) -> int:
        """Starts a call, and returns its stream. With a request, it is a unary call."""
        path, response_type = _api.method(name)
        authority = self._endpoint.netloc.rpartition("@")[2]
        target = {":method": "POST", ":scheme": self._endpoint.scheme, ":path": path, ":authority": authority}
        stream, previous = int(self._http.get_next_available_stream_id()), _is_secret.set(True)
        try:
            self._http.send_headers(stream, list((target | {"te": "trailers", "content-type": "application/grpc"} | headers).items()))
        finally:
            _is_secret.reset(previous)
        self._streams[stream] = _Stream(response_type, is_unary=request is not None)
        if request is not None:
            self.send(stream, request)
        return stream

    def send(self, stream: int, message: Any) -> None:
        data = message.SerializeToString()
        self._streams[stream].unsent += _MESSAGE_PREFIX.pack(0, len(data)) + data
        self._send_data(stream)

    def ping(self) -> None:
        self.awaits_ping = True
        self._http.ping(bytes(8))

    def data_to_send(self) -> bytes:
        data = self._http.data_to_send()
        return self._tls.encrypt(data) if self._tls else data

    def receive(self, data: bytes) -> Iterator[tuple[int, Any]]:
        """Yields streams with their responses, and with an `Error` at their end. Any exception means that the connection is broken."""
        data = self._unread + (self._tls.decrypt(data) if self._tls else data)
        start = end = 0
        while len(data) >= end + _FRAME_HEADER_BYTES:
            frame, size = end, _FRAME_HEADER_BYTES + int.from_bytes(data[end : end + 3], "big")
            if size > _FRAME_HEADER_BYTES + self._http.max_inbound_frame_size:
                raise ConnectionError("the response is not HTTP/2; check the port, and whether the server uses http or https")
            if len(data) < frame + size:
                break
            end += size
            # h2 would refuse all frames after GOAWAY, and so the responses that arrive with it, such as NOT_ACTIVE.
            if data[frame + 3] == _GOAWAY:
                yield from self._on_frames(data[start:frame])
                yield from self._on_goaway(*struct.unpack_from(">II", data, frame + _FRAME_HEADER_BYTES))
                start = end
        self._unread = data[end:]
        yield from self._on_frames(data[start:end])

    def _send_data(self, stream: int) -> None:
        state = self._streams[stream]
        while state.unsent and (size := min(self._http.local_flow_control_window(stream), self._http.max_outbound_frame_size)) > 0:
            data, state.unsent = state.unsent[:size], state.unsent[size:]
            self._http.send_data(stream, data, end_stream=state.is_unary and not state.unsent)

    def _on_goaway(self, last_stream: int, code: int) -> Iterator[tuple[int, Any]]:
        self.is_draining = True
        for stream in [it for it in self._streams if code or it > last_stream]:
            del self._streams[stream]
            yield stream, Unavailable("UNAVAILABLE", f"{self._endpoint.netloc} closes the connection")

    def _on_frames(self, frames: bytes) -> Iterator[tuple[int, Any]]:
        has_window = False
        for event in self._http.receive_data(frames):
            stream, error = getattr(event, "stream_id", 0), None
            if isinstance(event, h2.events.DataReceived):
                self._http.acknowledge_received_data(event.flow_controlled_length or 0, stream)
                if state := self._streams.get(stream):
                    yield from ((stream, message) for message in _read_messages(state, event.data or b""))
            elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                error = _read_status({str(name): str(value) for name, value in event.headers or ()})
            elif isinstance(event, h2.events.StreamEnded):
                error = Unavailable("UNKNOWN", "the stream has ended without a result")
            elif isinstance(event, h2.events.StreamReset):
                error = Unavailable("INTERNAL", f"{self._endpoint.netloc} has reset the stream")
            elif isinstance(event, h2.events.PingAckReceived):
                self.awaits_ping = False
            elif isinstance(event, h2.events.WindowUpdated | h2.events.RemoteSettingsChanged):
                has_window = True
            if error and (state := self._streams.pop(stream, None)):
                self._abort(stream)
                yield stream, error
        if has_window:
            for stream in self._streams:
                self._send_data(stream)

    def _abort(self, stream: int) -> None:
        """Frees a stream that has not ended in both directions."""
        with contextlib.suppress(h2.exceptions.StreamClosedError):
            self._http.reset_stream(stream, h2.errors.ErrorCodes.CANCEL)


class _Tls:
    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        # Data that waits for the end of the handshake.
        self._unsent = b""

    def encrypt(self, data: bytes) -> bytes:
        self._unsent += data
        with contextlib.suppress(ssl.SSLWantReadError):
            while self._unsent:
                self._unsent = self._unsent[self._tls.write(self._unsent) :]
        return self._outgoing.read()

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := self._tls.read(16 * 1024):
                parts.append(part)
        return b"".join(parts)


def _read_messages(state: _Stream, data: bytes) -> list[Any]:
    data, messages = state.unread + data, []
    while len(data) >= _MESSAGE_PREFIX.size and len(data) >= (end := _MESSAGE_PREFIX.size + _MESSAGE_PREFIX.unpack_from(data)[1]):
        messages.append(state.response_type.FromString(data[_MESSAGE_PREFIX.size : end]))
        data = data[end:]
    state.unread = data
    return messages


def _read_status(headers: dict[str, str]) -> Error | None:
    """Returns the error in the headers or trailers of a response. One without a reason comes from a proxy, whatever its code."""
    status, code = headers.get(":status", "200"), int(headers.get("grpc-status", 0))
    if not code:
        if status != "200":
            return Unavailable(_HTTP_CODES.get(status, "UNKNOWN"), f"a proxy has answered with the HTTP status {status}")
        is_grpc = ":status" not in headers or headers.get("content-type", "").startswith("application/grpc")
        return None if is_grpc else Unavailable("UNKNOWN", "the response is not gRPC")
    message = unquote(headers.get("grpc-message", ""))
    details = _api.error_details(base64.b64decode(headers.get("grpc-status-details-bin", "") + "=="))
    if not details and "ticketlock-reason" not in headers:
        return Unavailable(_CODES[code] if code < len(_CODES) else "UNKNOWN", message)
    return _from_status(code, message, details or _api.ErrorDetails(headers["ticketlock-reason"], {}, None))
