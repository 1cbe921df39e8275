"""Context variables that a new thread does not inherit.

In free-threaded Python, a thread starts with a copy of its creator's context. A pool
thread that a callback happens to start would then count as part of that callback in all
its later, unrelated tasks. A context that is passed on deliberately, as by
`asyncio.create_task` and `asyncio.to_thread`, still carries the value.
"""

import asyncio
import contextvars
import sys
import threading

_probe = contextvars.ContextVar[None]("ticketlock.probe")


class Uninherited[T]:
    """A `ContextVar` that has its default where the value came with the thread's start."""

    def __init__(self, name: str, default: T) -> None:
        self._default = default
        # The value, and the ID of the thread that has set it.
        self._variable = contextvars.ContextVar[tuple[T, int]](name)

    def get(self) -> T:
        entry = self._variable.get(None)
        if entry is None:
            return self._default
        value, setter = entry
        if setter == threading.get_ident() or not sys.flags.thread_inherit_context:
            return value

        # `threading` has no public name for the context in which it runs a thread.
        start = getattr(threading.current_thread(), "_context", None)
        if start and start.get(self._variable) is entry and _derives_from(start):
            return self._default
        return value

    def set(self, value: T) -> Token[T]:
        return self._variable.set((value, threading.get_ident()))

    def reset(self, token: Token[T]) -> None:
        self._variable.reset(token)


type Token[T] = contextvars.Token[tuple[T, int]]


def _derives_from(start: contextvars.Context) -> bool:
    """True if the current context is `start`, or belongs to this thread's event loop."""
    with _probe.set(None):
        return _probe in start or asyncio._get_running_loop() is not None
