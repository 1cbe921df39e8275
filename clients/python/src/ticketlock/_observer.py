"""Wraps the application's `observer`, and keeps its exceptions away from the locks.

`_reports` decides when to call it.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections.abc import Callable

from ticketlock import _bodies
from ticketlock._process import clock
from ticketlock.info import Observation

_log = logging.getLogger("ticketlock")
# The minimum interval between warnings about a failing observer.
_WARNING_SECONDS = 60.0
_NEVER_AWAITED = (
    "observer: expected a plain function, because the client never awaits it; "
    "define it with `def` instead of `async def`"
)


class Observer:
    def __init__(self, function: Callable[[Observation], object]) -> None:
        if not callable(function):
            raise TypeError(
                "observer: expected a function that takes one argument, "
                f"got {type(function).__name__}"
            )
        if any(map(inspect.iscoroutinefunction, (function, function.__call__))):  # type: ignore[operator]
            raise TypeError(_NEVER_AWAITED)
        self._function = function
        self._warned_at = -math.inf

    def notify(self, observation: Observation) -> None:
        """Raises only exits and interrupts, such as `KeyboardInterrupt`."""
        try:
            _bodies.check_coroutine(self._function(observation), _NEVER_AWAITED)
        except Exception, asyncio.CancelledError:
            now = clock()
            if now >= self._warned_at + _WARNING_SECONDS:
                self._warned_at = now
                _log.warning(
                    "the observer raised an exception; locks are not affected, "
                    "and this warning appears at most once a minute",
                    exc_info=True,
                )
