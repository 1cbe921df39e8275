"""Runs an event loop for the proxies beside the benchmark's blocking code."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any


@contextlib.contextmanager
def background_loop() -> Iterator[Callable[[Coroutine[Any, Any, Any]], Any]]:
    """Returns a function that runs a coroutine in the loop, and waits for its result."""
    loop = asyncio.new_event_loop()
    is_done = asyncio.Event()

    def run() -> None:
        # This cancels the remaining tasks at the end.
        asyncio.run(is_done.wait(), loop_factory=lambda: loop)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield lambda it: asyncio.run_coroutine_threadsafe(it, loop).result()
    finally:
        loop.call_soon_threadsafe(is_done.set)
        thread.join()
