"""The threads of the clients: one for the event loop of a blocking client, and short ones for work that blocks."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ticketlock import _gevent

T = TypeVar("T")
_log = logging.getLogger("ticketlock")
# A thread cannot wait for a result and for a `threading.Event` at once, so it checks the event at this interval.
_CANCEL_SECONDS = 0.05


class LoopThread:
    """An event loop in one process. It starts with the first call, so a process that only creates a client and forks has no thread."""

    def __init__(self) -> None:
        # Reentrant, because a signal handler can use the client.
        self._mutex = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_stopped = False
        self._callback_turn = asyncio.Lock()
        self._callbacks: set[asyncio.Task[None]] = set()

    def run(self, coroutine: Coroutine[Any, Any, T], cancel: threading.Event | None = None) -> T:
        """Waits for the result. Raises the `CancelledError` of `concurrent.futures` if `cancel` is set before."""
        with self._mutex:
            # When the last finalizers run, the interpreter has already stopped the thread.
            if self._is_stopped or sys.is_finalizing():
                coroutine.close()
                raise RuntimeError("the client is closed")
            self._loop = self._loop or _start_loop()
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            while cancel and not future.done() and not (cancel.is_set() and future.cancel()):
                concurrent.futures.wait([future], _CANCEL_SECONDS)
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def in_background(self, callback: Callable[[T], object]) -> Callable[[T], object]:
        """Lets a callback block without stopping the renewals, even if it uses the client."""

        async def run(value: T) -> None:
            async with self._callback_turn:
                try:
                    # The end of the program waits for a callback.
                    await in_thread(lambda: callback(value), daemon=False)
                except (Exception, SystemExit, KeyboardInterrupt):
                    _log.exception("a callback has failed")

        def schedule(value: T) -> None:
            self._callbacks.add(task := asyncio.create_task(run(value)))
            task.add_done_callback(self._callbacks.discard)

        return schedule

    def stop(self) -> None:
        with self._mutex:
            if self._loop and not self._is_stopped and not sys.is_finalizing():
                asyncio.run_coroutine_threadsafe(_stop_loop(), self._loop)
            self._is_stopped = True


async def in_thread(function: Callable[[], T], *, daemon: bool = True) -> T:
    """The pool of `asyncio.to_thread` can be full of the application's work, and refuses all work once the main thread has ended."""
    result: concurrent.futures.Future[T] = concurrent.futures.Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    _start_thread(run, daemon=daemon)
    return await asyncio.wrap_future(result)


def _start_thread(function: Callable[[], None], *, daemon: bool) -> None:
    if _gevent.is_active():
        # `Thread.start` would let other greenlets run in the middle of a task.
        sys.modules["gevent"].spawn(function)
    else:
        threading.Thread(target=function, name="ticketlock", daemon=daemon).start()


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = _gevent.GreenletLoop() if _gevent.is_active() else asyncio.new_event_loop()

    def run() -> None:
        try:
            loop.run_forever()
        except (KeyboardInterrupt, SystemExit):
            # With gevent, a signal can interrupt the loop, which is still needed for the releases.
            _start_thread(run, daemon=True)
            raise
        loop.close()

    _start_thread(run, daemon=True)
    return loop


async def _stop_loop() -> None:
    # Other threads may still wait for results, and callbacks for their turn.
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
    loop = asyncio.get_running_loop()
    loop.call_soon(loop.stop)
