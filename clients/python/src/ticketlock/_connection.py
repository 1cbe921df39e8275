"""One connection to a server. Only this module uses the gRPC library.

That is grpclib, which keeps all state in the event loop. grpcio has threads and sockets for the whole process, which do not survive a fork.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import AsyncGenerator, Iterator
from typing import Any
from urllib.parse import SplitResult

from grpclib.client import Channel
from grpclib.config import Configuration
from grpclib.const import Cardinality, Status
from grpclib.encoding.base import StatusDetailsCodecBase
from grpclib.exceptions import GRPCError
from grpclib.protocol import H2Protocol
from hyperframe.frame import GoAwayFrame

from ticketlock import _api, _process, _sockets
from ticketlock._settings import Settings
from ticketlock._threads import in_thread
from ticketlock.errors import Error, Unavailable

CALL_SECONDS = 2.0
# More than the iterations of the event loop that a new connection and its first response need.
_CALL_STEPS = 20
# Without pings, a server that hangs and a broken network would go unnoticed.
_PINGS = Configuration(
    _keepalive_time=3.0, _keepalive_timeout=2.0, _http2_max_pings_without_data=0, _http2_min_sent_ping_interval_without_data=1.0
)

# At level DEBUG, hpack logs all headers, and so the token. Its messages for other libraries remain.
_is_in_call = contextvars.ContextVar("ticketlock_call", default=False)
for _name in ("hpack.hpack", "hpack.table"):
    logging.getLogger(_name).addFilter(lambda _: not _is_in_call.get())


class Connection(Channel):  # type: ignore[misc, unused-ignore]
    """Connects with its first call. All failures are raised as `Error`."""

    def __init__(self, endpoint: SplitResult, settings: Settings) -> None:
        tls = settings.tls() if endpoint.scheme == "https" else None
        super().__init__(endpoint.hostname, endpoint.port, ssl=tls, config=_PINGS, status_details_codec=_DetailsCodec())
        self._endpoint, self._settings, self._process = endpoint, settings, _process.current()
        # The peer has sent GOAWAY: calls in progress continue, but new ones need another connection.
        self.is_draining = False

    async def call(self, name: str, request: Any, seconds: float) -> Any:
        async def read() -> list[Any]:
            return [response async for response in self.responses(name, request, seconds)]

        # Unlike a plain task, `gather` does not lose a cancellation that coincides with a failure.
        (responses,) = await asyncio.gather(read(), return_exceptions=True)
        if isinstance(responses, BaseException):
            raise responses
        if not responses:
            raise Unavailable("UNKNOWN", "the call has ended without a response")
        return responses[0]

    async def responses(self, name: str, request: Any, seconds: float | None = None) -> AsyncGenerator[Any, None]:
        """Starts a call. The library cancels the current task after a failure, so this must not run in a task of the application."""
        if self._process != _process.current():
            raise Error("FORKED", "the connection belongs to the parent process")
        _is_in_call.set(True)
        path, response_type = _api.method(name)
        headers = self._settings.headers()
        stream = self.request(path, Cardinality.UNARY_STREAM, type(request), response_type, timeout=seconds, metadata=headers)
        try:
            async with stream:
                # A server that works responds at once.
                with _time_limit(stream):
                    await stream.send_message(request)
                    response = await stream.recv_message()
                while response is not None:
                    yield response
                    response = await stream.recv_message()
                # A proxy can end a stream without trailers.
                with _time_limit(stream):
                    await stream.recv_trailing_metadata()
        except GRPCError as error:
            details = error.details
            reason = details.reason if details else (stream.trailing_metadata and stream.trailing_metadata.get("ticketlock-reason"))
            # An error without a reason comes from a proxy or the network, whatever its code.
            is_transient = not reason or error.status in (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED, Status.INTERNAL)
            kind = Unavailable if is_transient else Error
            raise kind(str(reason or error.status.name), error.message or "")._with_details(details) from None
        except asyncio.TimeoutError:
            raise Unavailable("DEADLINE_EXCEEDED", f"{self._endpoint.netloc} does not respond") from None
        except Exception as error:
            # Sockets, TLS, HTTP/2 and truncated messages all have their own types. If the connection lives, only the stream was reset.
            is_alive = self._connected and not self.is_draining
            raise Unavailable("INTERNAL" if is_alive else "UNAVAILABLE", f"{self._endpoint.netloc}: {error}") from None

    def close(self) -> None:
        # A forked child shares the selector with its parent, which would stop receiving.
        if self._process == _process.current() and not self._loop.is_closed():
            super().close()

    def __del__(self) -> None:
        """Leaves the socket to its own finalizer. The library would log an error if a program forgets `close`."""

    async def _create_connection(self) -> H2Protocol:
        connected = await in_thread(lambda: _sockets.connect(self._endpoint))
        transport, protocol = await self._loop.create_connection(
            self._protocol_factory, sock=connected, ssl=self._ssl, server_hostname=self._endpoint.hostname if self._ssl else None
        )
        close = protocol.connection.close

        def abort() -> None:
            transport.abort()
            close()

        # After a ping without a response, an orderly end of TLS would wait for the silent server.
        protocol.connection.close = abort  # type: ignore[method-assign, unused-ignore]
        self._drain_after_goaway(protocol)
        return protocol

    def _drain_after_goaway(self, protocol: Any) -> None:
        """The library would close the connection, and drop the responses that arrive with the frame, such as NOT_ACTIVE."""

        def on_goaway(frame: GoAwayFrame) -> tuple[list[Any], list[Any]]:
            self.is_draining = True
            for number, stream in protocol.processor.streams.items():
                if frame.error_code or number > frame.last_stream_id:
                    stream.__terminated__("the peer closes the connection")
            return [], []

        if not protocol.connection.is_closing():
            protocol.connection._connection._frame_dispatch_table[GoAwayFrame] = on_goaway


@contextlib.contextmanager
def _time_limit(stream: Any) -> Iterator[None]:
    """Fails the call after `CALL_SECONDS`. It counts in steps, so that a slow event loop does not look like a silent server."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def count(steps_left: int) -> None:
        nonlocal timer
        if steps_left:
            timer = loop.call_later(CALL_SECONDS / _CALL_STEPS, count, steps_left - 1)
        else:
            stream._wrapper.cancel(asyncio.TimeoutError())

    timer = loop.call_later(CALL_SECONDS / _CALL_STEPS, count, _CALL_STEPS - 1)
    try:
        yield
    finally:
        timer.cancel()


class _DetailsCodec(StatusDetailsCodecBase):  # type: ignore[misc, unused-ignore]
    """Reads the details of an error. The library drops the other trailers if the stream is reset after them."""

    def encode(self, status: Status, message: str | None, details: Any) -> bytes:
        raise NotImplementedError("a client sends no errors")

    def decode(self, status: Status, message: str | None, data: bytes) -> _api.ErrorDetails | None:
        return _api.error_details(data)
