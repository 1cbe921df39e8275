"""Waiting primitives for the blocking client."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable

from ticketlock._client import Sessions, closed
from ticketlock._ticket import Done

# A thread cannot wait for both a result and a `threading.Event`, so it polls the event
# at this interval.
POLL_SECONDS = 0.05


class Result[T]:
    """A blocking future for an operation that it starts on the sessions' event loop.

    The operation gets a completion callback as its last argument.
    """

    def __init__[*Arguments](
        self,
        sessions: Sessions,
        operation: Callable[[*Arguments, Done[T]], None],
        *arguments: *Arguments,
    ) -> None:
        self._values: list[T | Exception] = []
        # A plain lock is the cheapest way to wake a thread.
        self._pending = threading.Lock()
        self._pending.acquire()
        if not sessions.loop.post(functools.partial(operation, *arguments, self._set)):
            raise closed()

    def is_ready(self) -> bool:
        return bool(self._values)

    def wait(self, seconds: float) -> None:
        self._pending.acquire(timeout=seconds)

    def get(self) -> T:
        if not self._values:
            self._pending.acquire()
        value = self._values[0]
        if isinstance(value, BaseException):
            raise value
        return value

    def _set(self, value: T | Exception) -> None:
        self._values.append(value)
        self._pending.release()


def ask[T, *Arguments](
    sessions: Sessions,
    operation: Callable[[*Arguments, Done[T]], None],
    *arguments: *Arguments,
) -> T:
    return Result(sessions, operation, *arguments).get()


def new_event() -> threading.Event:
    # gevent replaces `threading.Event`, and the callback may use the additional methods
    # of gevent's class.
    is_standard = threading.Event.__module__ == "threading"
    return _LazyEvent() if is_standard else threading.Event()


class _LazyEvent(threading.Event):
    """An event that is only allocated on first use.

    Creating a real `threading.Event` is a noticeable part of the cost of a short `run`.
    """

    _event: threading.Event | None = None

    def __init__(self) -> None:
        pass

    def __repr__(self) -> str:
        return repr(self._real())

    def is_set(self) -> bool:
        return self._event is not None and self._event.is_set()

    def set(self) -> None:
        self._real().set()

    def clear(self) -> None:
        self._real().clear()

    def wait(self, timeout: float | None = None) -> bool:
        return self._real().wait(timeout)

    def _real(self) -> threading.Event:
        # If two threads race here, `setdefault` gives both the same event.
        return self._event or self.__dict__.setdefault("_event", threading.Event())
