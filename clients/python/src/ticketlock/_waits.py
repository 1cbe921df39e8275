"""The waits of the blocking client, which Ctrl-C can end on all systems.

On Windows, Python before 3.14 only handles a signal after the wait for a lock has ended.
"""

from __future__ import annotations

import functools
import math
import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from ticketlock._client import Sessions, closed
from ticketlock._ticket import Done

if TYPE_CHECKING:
    # Python 3.10 lacks these. Type checkers know this module without an installation.
    from typing_extensions import TypeVarTuple, Unpack

    _Arguments = TypeVarTuple("_Arguments")

_T = TypeVar("_T")
# A thread cannot wait for a result and for a `threading.Event` at once, so it checks
# the event at this interval.
POLL_SECONDS = 0.05
_DELAYS_SIGNALS = sys.platform == "win32" and sys.version_info < (3, 14)
_SLICE_SECONDS = 0.1


class Result(Generic[_T]):
    """Starts an operation in the loop of the sessions.

    Its last argument is the function that gets the result.
    """

    def __init__(
        self,
        sessions: Sessions,
        operation: Callable[[Unpack[_Arguments], Done[_T]], None],
        *arguments: Unpack[_Arguments],
    ) -> None:
        self._values: list[_T | Exception] = []
        # A plain lock is the cheapest way to wake a thread.
        self._pending = threading.Lock()
        self._pending.acquire()
        if not sessions.loop.post(functools.partial(operation, *arguments, self._set)):
            raise closed()

    def is_ready(self) -> bool:
        return bool(self._values)

    def wait(self, seconds: float) -> None:
        self._pending.acquire(timeout=seconds)

    def get(self) -> _T:
        if not self._values:
            seconds = _SLICE_SECONDS if _DELAYS_SIGNALS else -1
            while not self._pending.acquire(True, seconds):
                pass
        value = self._values[0]
        if isinstance(value, BaseException):
            raise value
        return value

    def _set(self, value: _T | Exception) -> None:
        self._values.append(value)
        self._pending.release()


def ask(
    sessions: Sessions,
    operation: Callable[[Unpack[_Arguments], Done[_T]], None],
    *arguments: Unpack[_Arguments],
) -> _T:
    return Result(sessions, operation, *arguments).get()


def new_event() -> threading.Event:
    return _InterruptibleEvent() if _DELAYS_SIGNALS else threading.Event()


class _InterruptibleEvent(threading.Event):
    def wait(self, timeout: float | None = None) -> bool:
        end = math.inf if timeout is None else time.monotonic() + timeout
        while (seconds := end - time.monotonic()) > _SLICE_SECONDS:
            if super().wait(_SLICE_SECONDS):
                return True
        return super().wait(max(0.0, seconds))
