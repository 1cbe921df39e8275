"""Runs an event loop in a greenlet. A real thread would share the locks of gevent with its greenlets, and those can lose wake-ups."""

from __future__ import annotations

import asyncio
import selectors
import sys
import threading
from typing import Any

from ticketlock import _process


def is_active() -> bool:
    return "gevent.monkey" in sys.modules and bool(sys.modules["gevent.monkey"].is_module_patched("threading"))


class GreenletLoop(asyncio.SelectorEventLoop):
    """Only counts as the running loop of its thread while its greenlet runs. Otherwise, other loops and Django would refuse to work."""

    def __init__(self) -> None:
        self._process = _process.current()
        self._outer_loop: asyncio.AbstractEventLoop | None = None
        selector: Any = selectors.DefaultSelector()
        self._select, selector.select = selector.select, self._let_others_run
        super().__init__(selector)

    def run_forever(self) -> None:
        self._outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        try:
            super().run_forever()
        finally:
            asyncio._set_running_loop(self._outer_loop)

    def _let_others_run(self, timeout: float | None) -> Any:
        asyncio._set_running_loop(self._outer_loop)
        events = self._select(timeout)
        if self._process != _process.current():
            # Unlike a thread, a greenlet continues in a forked child. It must not touch the connections of the parent.
            threading.Event().wait()
        self._outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        return events
