"""The event loop interface that the clients use, and its asyncio implementation.

The blocking client's implementation is in `_threads`.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Protocol

from ticketlock._exit_waits import LoopExit

Task = Callable[[], object]
READ_BYTES = 64 * 1024


class Timer(Protocol):
    def cancel(self) -> object: ...


class Receiver(Protocol):
    def on_data(self, data: bytes) -> None: ...

    def on_closed(self, error: Exception | None) -> None: ...


class Wire(Protocol):
    """A socket that is attached to an event loop."""

    def write(self, data: bytes) -> None: ...

    def close(self) -> None:
        """Closes the socket immediately. The receiver gets no more calls."""


class Loop(Protocol):
    """An event loop. Each iteration reads the sockets before it runs the timers.

    Data that arrived during a stall is therefore processed before any timeout fires.
    """

    def post(self, task: Task) -> bool:
        """Schedules a task from any thread. No other method is thread-safe.

        Returns false if the loop has shut down permanently.
        """

    def call_soon(self, task: Task) -> None: ...

    def call_later(self, seconds: float, task: Task) -> Timer: ...

    def attach(self, connection: socket.socket, receiver: Receiver) -> Wire: ...

    def delay_exit(self) -> Task:
        """Keeps the loop running at exit, for a few seconds or until the result is called."""


class AsyncioLoop:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._exit: LoopExit | None = None

    def post(self, task: Task) -> bool:
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(task)
            return True
        return False

    def call_soon(self, task: Task) -> None:
        self.loop.call_soon(task)

    def call_later(self, seconds: float, task: Task) -> Timer:
        return self.loop.call_later(seconds, task)

    def attach(self, connection: socket.socket, receiver: Receiver) -> Wire:
        return _AsyncioWire(self.loop, connection, receiver)

    def delay_exit(self) -> Task:
        self._exit = self._exit or LoopExit(self.loop)
        return self._exit.delay()


class _AsyncioWire(asyncio.BufferedProtocol):
    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connection: socket.socket,
        receiver: Receiver,
    ) -> None:
        self._receiver: Receiver | None = receiver
        self._transport: asyncio.Transport | None = None
        self._buffer = memoryview(bytearray(READ_BYTES))
        # Data written before the event loop created the transport.
        self._unsent = b""
        self._opening = loop.create_task(
            loop.create_connection(lambda: self, sock=connection)
        )
        self._opening.add_done_callback(self._on_opened)

    def write(self, data: bytes) -> None:
        if not self._transport:
            self._unsent += data
        elif not self._transport.is_closing():
            self._transport.write(data)

    def close(self) -> None:
        self._receiver = None
        if self._transport:
            self._transport.abort()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport
        if self._receiver:
            self.write(self._unsent)
        else:
            transport.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._receiver:
            self._receiver.on_data(bytes(self._buffer[:nbytes]))

    def connection_lost(self, exc: Exception | None) -> None:
        if self._receiver:
            self._receiver.on_closed(exc)

    def _on_opened(
        self, opening: asyncio.Future[tuple[asyncio.Transport, _AsyncioWire]]
    ) -> None:
        if opening.cancelled():
            return
        error = opening.exception()
        if isinstance(error, Exception):
            self.connection_lost(error)
