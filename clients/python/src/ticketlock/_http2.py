"""The client's side of HTTP/2 (RFC 9113), from the bytes of a socket to the headers and
data of streams and back.

It has no I/O.

The package h2 needs more time for a frame than the rest of the client for a lock, and
drops the responses that follow GOAWAY.
"""

from __future__ import annotations

import contextvars
import dataclasses
import logging
import struct
from typing import Protocol

import hpack

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# The length and the type share the first number. The others are the flags and the
# stream.
_HEADER = struct.Struct(">IBI")

# The types of frames.
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
_WINDOW_UPDATE = 8
_CONTINUATION = 9

# The flags of frames.
_END_STREAM = 1
_ACK = 1
_END_HEADERS = 4
_PADDED = 8
_PRIORITY = 32

# The ids of settings.
_HEADER_TABLE_SIZE = 1
_ENABLE_PUSH = 2
_MAX_CONCURRENT_STREAMS = 3
_INITIAL_WINDOW_SIZE = 4

# The error code with which the client resets a stream.
_CANCEL = 8
# The names of the error codes, in the order of their numbers.
_ERROR_CODES = (
    "NO_ERROR",
    "PROTOCOL_ERROR",
    "INTERNAL_ERROR",
    "FLOW_CONTROL_ERROR",
    "SETTINGS_TIMEOUT",
    "STREAM_CLOSED",
    "FRAME_SIZE_ERROR",
    "REFUSED_STREAM",
    "CANCEL",
    "COMPRESSION_ERROR",
    "CONNECT_ERROR",
    "ENHANCE_YOUR_CALM",
    "INADEQUATE_SECURITY",
    "HTTP_1_1_REQUIRED",
)
# The part of the text of a GOAWAY that errors show.
_GOAWAY_TEXT_BYTES = 200
# Stream ids and window sizes have 31 bits.
_NUMBER_MASK = 2**31 - 1
# The defaults of the protocol.
_FRAME_BYTES = 16_384
_INITIAL_WINDOW_BYTES = 65_535
_TABLE_BYTES = 4_096
# With this window, the server does not have to wait while the client is paused, and the
# client rarely has to send an update.
_WINDOW_BYTES = 4 * 1024 * 1024
_HEADER_BLOCK_BYTES = 256 * 1024

# At level DEBUG, hpack logs all headers, and so the token. Its messages for other
# libraries remain.
_is_secret = contextvars.ContextVar("ticketlock_headers", default=False)
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).addFilter(lambda _: not _is_secret.get())


@dataclasses.dataclass(frozen=True, slots=True)
class Reset:
    """The peer has ended a stream with RST_STREAM."""

    code: str


@dataclasses.dataclass(frozen=True, slots=True)
class GoAway:
    """The peer finishes the streams up to `last_stream`, and processes no others."""

    last_stream: int
    code: str
    text: str

    def __str__(self) -> str:
        return (
            f"GOAWAY {self.code} {self.text!r}" if self.text else f"GOAWAY {self.code}"
        )


class StreamReader(Protocol):
    def on_headers(self, headers: dict[str, str]) -> None: ...

    def on_data(self, data: bytes) -> None: ...

    def on_end(self, problem: Reset | GoAway | None) -> None:
        """`problem` is `None` after a complete response."""


@dataclasses.dataclass(slots=True)
class _Stream:
    reader: StreamReader
    # The bytes that flow control allows, and those that it holds back.
    window: int
    unsent: bytes = b""
    # The request ends after the unsent bytes.
    is_complete: bool = False
    # The bytes since the last window update.
    received: int = 0


class Http2:
    def __init__(self) -> None:
        # Open streams continue, but new ones need another connection.
        self.is_draining = False
        self.goaway: GoAway | None = None
        # The settings of the peer can also limit the windows and the header table, so
        # no stream starts before they have arrived.
        self.streams_max = 0
        self.awaits_ping = False
        self._output = [_PREFACE]
        # The beginning of the next frame.
        self._unread = b""
        self._streams: dict[int, _Stream] = {}
        self._next_stream = 1
        self._has_settings = False
        self._window = _INITIAL_WINDOW_BYTES
        self._stream_window = _INITIAL_WINDOW_BYTES
        self._received = 0
        self._encoder = hpack.Encoder()
        self._decoder = hpack.Decoder()
        # The parts of a header block so far, and whether it ends its stream.
        self._block = b""
        self._block_is_last = False
        settings = struct.pack(
            ">HIHI", _ENABLE_PUSH, 0, _INITIAL_WINDOW_SIZE, _WINDOW_BYTES
        )
        self._write(_SETTINGS, 0, 0, settings)
        self._write(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW_BYTES))

    def has_room(self) -> bool:
        return len(self._streams) < self.streams_max and not self.is_draining

    def open(self, headers: dict[str, str], reader: StreamReader) -> int:
        """Starts a request if `has_room`, and returns its stream."""
        stream = self._next_stream
        previous = _is_secret.set(True)
        try:
            block = self._encoder.encode(
                [
                    (name, value, name == "authorization")
                    for name, value in headers.items()
                ]
            )
        finally:
            _is_secret.reset(previous)
        for start in range(0, len(block), _FRAME_BYTES):
            end = start + _FRAME_BYTES
            kind = _CONTINUATION if start else _HEADERS
            flags = _END_HEADERS if end >= len(block) else 0
            self._write(kind, flags, stream, block[start:end])
        self._streams[stream] = _Stream(reader, self._stream_window)
        self._next_stream += 2
        if self._next_stream > _NUMBER_MASK - 2**10:
            self.is_draining = True
        return stream

    def send(self, stream: int, data: bytes, *, is_last: bool = False) -> None:
        state = self._streams[stream]
        state.unsent += data
        state.is_complete = is_last
        self._write_data(stream, state)

    def cancel(self, stream: int) -> None:
        """Ends a stream if it is still open. Its reader is not called any more."""
        if self._streams.pop(stream, None):
            self._write(_RST_STREAM, 0, stream, struct.pack(">I", _CANCEL))

    def ping(self) -> None:
        self.awaits_ping = True
        self._write(_PING, 0, 0, bytes(8))

    def data_to_send(self) -> bytes:
        output = self._output
        self._output = []
        return b"".join(output)

    def receive(self, data: bytes) -> None:
        """Calls the readers of the streams.

        Any exception means that the connection is broken.
        """
        data = self._unread + data
        start = 0
        while len(data) >= start + _HEADER.size:
            length_and_kind, flags, stream = _HEADER.unpack_from(data, start)
            length, kind = divmod(length_and_kind, 256)
            if length > _FRAME_BYTES:
                raise ConnectionError("the response is not HTTP/2; check the port")
            end = start + _HEADER.size + length
            if len(data) < end:
                break
            self._on_frame(kind, flags, stream & _NUMBER_MASK, data[end - length : end])
            start = end
        self._unread = data[start:]

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        """Unknown types are ignored."""
        if kind == _DATA:
            self._on_data(flags, stream, payload)
        elif kind in (_HEADERS, _CONTINUATION):
            self._on_headers(kind, flags, stream, payload)
        elif kind == _WINDOW_UPDATE:
            increment = int.from_bytes(payload, "big") & _NUMBER_MASK
            if not stream:
                self._window += increment
            elif stream in self._streams:
                self._streams[stream].window += increment
            self._write_all_data()
        elif kind == _SETTINGS and not flags & _ACK:
            self._on_settings(dict(struct.iter_unpack(">HI", payload)))
        elif kind == _PING and flags & _ACK:
            self.awaits_ping = False
        elif kind == _PING:
            self._write(_PING, _ACK, 0, payload)
        elif kind == _RST_STREAM:
            code = int.from_bytes(payload, "big")
            self._end(stream, Reset(_code_name(code)))
        elif kind == _GOAWAY:
            self._on_goaway(payload)

    def _on_goaway(self, payload: bytes) -> None:
        """Responses can still follow, even after an error code."""
        last_stream, code = struct.unpack_from(">II", payload)
        text = payload[8 : 8 + _GOAWAY_TEXT_BYTES].decode(errors="replace")
        self.goaway = GoAway(last_stream & _NUMBER_MASK, _code_name(code), text)
        self.is_draining = True
        for stream in list(self._streams):
            if stream > self.goaway.last_stream:
                self._end(stream, self.goaway)

    def _on_data(self, flags: int, stream: int, payload: bytes) -> None:
        self._received = self._update_window(0, self._received + len(payload))
        if state := self._streams.get(stream):
            state.reader.on_data(_without_padding(flags, payload))
            if flags & _END_STREAM:
                self._end(stream, None)
            else:
                state.received = self._update_window(
                    stream, state.received + len(payload)
                )

    def _on_headers(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _HEADERS:
            self._block = _without_padding(flags, payload)
            if flags & _PRIORITY:
                # The priority takes the first five bytes.
                self._block = self._block[5:]
            self._block_is_last = bool(flags & _END_STREAM)
        elif len(self._block) < _HEADER_BLOCK_BYTES:
            self._block += payload
        else:
            raise ConnectionError("the response headers are too large")
        if not flags & _END_HEADERS:
            return
        # The block of a stream that has ended still changes the table of the decoder.
        headers = {
            name.decode("latin-1"): value.decode("latin-1")
            for name, value in self._decoder.decode(self._block, raw=True)
        }
        if state := self._streams.get(stream):
            state.reader.on_headers(headers)
        if self._block_is_last:
            self._end(stream, None)

    def _on_settings(self, settings: dict[int, int]) -> None:
        self._write(_SETTINGS, _ACK, 0, b"")
        if _HEADER_TABLE_SIZE in settings:
            table_bytes = min(settings[_HEADER_TABLE_SIZE], _TABLE_BYTES)
            # If hpack gets the same size twice, it forgets to announce the change.
            if table_bytes != self._encoder.header_table_size:
                self._encoder.header_table_size = table_bytes
        if not self._has_settings:
            self._has_settings = True
            self.streams_max = _NUMBER_MASK
        self.streams_max = settings.get(_MAX_CONCURRENT_STREAMS, self.streams_max)
        window = settings.get(_INITIAL_WINDOW_SIZE, self._stream_window)
        change = window - self._stream_window
        self._stream_window = window
        for state in self._streams.values():
            state.window += change
        self._write_all_data()

    def _end(self, stream: int, problem: Reset | GoAway | None) -> None:
        if state := self._streams.pop(stream, None):
            if not problem and (state.unsent or not state.is_complete):
                self._write(_RST_STREAM, 0, stream, struct.pack(">I", _CANCEL))
            state.reader.on_end(problem)

    def _update_window(self, stream: int, received: int) -> int:
        """Returns the bytes that the peer has not got back yet."""
        if received < _WINDOW_BYTES // 2:
            return received
        self._write(_WINDOW_UPDATE, 0, stream, struct.pack(">I", received))
        return 0

    def _write_all_data(self) -> None:
        for stream, state in self._streams.items():
            self._write_data(stream, state)

    def _write_data(self, stream: int, state: _Stream) -> None:
        while state.unsent:
            size = min(len(state.unsent), state.window, self._window, _FRAME_BYTES)
            if size <= 0:
                break
            data = state.unsent[:size]
            state.unsent = state.unsent[size:]
            state.window -= size
            self._window -= size
            flags = _END_STREAM if state.is_complete and not state.unsent else 0
            self._write(_DATA, flags, stream, data)

    def _write(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        header = _HEADER.pack(len(payload) << 8 | kind, flags, stream)
        self._output.append(header + payload)


def _code_name(code: int) -> str:
    return _ERROR_CODES[code] if code < len(_ERROR_CODES) else f"error code {code}"


def _without_padding(flags: int, payload: bytes) -> bytes:
    if not flags & _PADDED:
        return payload
    padding = payload[0]
    return payload[1 : len(payload) - padding]
