"""Releases the locks of a blocking call that has exited without releasing them.

A signal handler can raise at any bytecode, including the first one of a `finally` block,
so no cleanup in the caller's thread is certain to run. The event loop therefore checks
whether the call is still on its thread's stack.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Iterator
from typing import cast

from ticketlock import _process
from ticketlock._loops import Loop, Task, Timer

# The interval between checks. It only matters if `Call.run` is interrupted again while
# it requests an immediate check.
_CHECK_SECONDS = 1.0


class Call:
    """One call of `run`, `run_many`, `lead` or a `locked` function.

    The call runs inside a generator, because the interpreter itself keeps a generator's
    `gi_running` up to date, however the call exits. That also holds for greenlets.
    """

    _generator: types.GeneratorType[None, None, None]

    def __init__(self, calls: OpenCalls) -> None:
        self._calls = calls

    def run[T](self, function: Callable[[], T]) -> T:
        values: list[T] = []
        stops: list[StopIteration] = []

        def execute() -> Iterator[None]:
            try:
                values.append(function())
            except StopIteration as stop:
                # The generator would turn this into a `RuntimeError`.
                stops.append(stop)
            yield from ()

        self._generator = cast("types.GeneratorType[None, None, None]", execute())
        try:
            next(self._generator, None)
            if stops:
                raise stops.pop()
        except BaseException:
            # This check runs before the caller's next request.
            self._calls.request_check()
            raise
        return values[0]

    def is_running(self) -> bool:
        """Callable from any thread."""
        return self._generator.gi_running


class OpenCalls:
    """The calls that may hold or await locks. Use it only from the event loop."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._process = _process.current()
        self._releases: dict[Call, Task] = {}
        self._timer: Timer | None = None

    def add(self, call: Call, release: Task) -> None:
        """Runs `release` if the call exits before `discard`."""
        self._releases[call] = release
        self._plan_check()

    def discard(self, call: Call) -> None:
        self._releases.pop(call, None)

    def close(self) -> None:
        self._releases.clear()
        if self._timer:
            self._timer.cancel()

    def request_check(self) -> None:
        """Callable from any thread."""
        if self._process == _process.current():
            self._loop.post(self._check)

    def _check(self) -> None:
        exited = [call for call in self._releases if not call.is_running()]
        for call in exited:
            if release := self._releases.pop(call, None):
                release()

    def _plan_check(self) -> None:
        if self._releases and not self._timer:
            self._timer = self._loop.call_later(_CHECK_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._check()
        self._plan_check()
