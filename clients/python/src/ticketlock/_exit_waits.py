"""Delays the exit for the unlocks that cancelled code has left in the background, so
that a short outage does not block their keys for a whole lease.

Each `delay` method returns the function to call once the unlock is over.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, Callable

from ticketlock import _process

# How long the exit waits for all such unlocks together.
_WAIT_SECONDS = 5.0


class ProcessExit:
    """Delays the interpreter's exit, during which the clients' threads keep running."""

    def __init__(self) -> None:
        self._pending: dict[threading.Event, _process.Process] = {}
        self._seconds_left = _WAIT_SECONDS

    def delay(self) -> Callable[[], object]:
        answered = threading.Event()
        self._pending[answered] = _process.current()

        def on_answered() -> None:
            del self._pending[answered]
            answered.set()

        return on_answered

    def wait(self) -> None:
        for answered, process in self._pending.copy().items():
            if process == _process.current():
                started = _process.clock()
                answered.wait(max(0.0, self._seconds_left))
                self._seconds_left -= _process.clock() - started


PROCESS_EXIT = ProcessExit()


class LoopExit:
    """Delays the end of `asyncio.run`. Use it only from its event loop.

    `asyncio.run` first cancels all tasks, and then closes the asynchronous generators.
    Waiting in a generator therefore also covers the unlocks of those tasks.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._process = _process.current()
        self._pending: set[asyncio.Future[None]] = set()
        self._generator: AsyncGenerator[None] | None = None

    def delay(self) -> Callable[[], object]:
        if not self._generator:
            self._generator = self._wait_when_closed()
            # The first step registers the generator with the event loop.
            with contextlib.suppress(StopIteration):
                self._generator.asend(None).send(None)

        answered = self._loop.create_future()
        self._pending.add(answered)
        answered.add_done_callback(self._pending.discard)
        return lambda: answered.set_result(None)

    async def _wait_when_closed(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if self._pending and self._process == _process.current():
                await asyncio.wait(self._pending, timeout=_WAIT_SECONDS)
