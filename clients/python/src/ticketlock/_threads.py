"""The blocking client's threads for its event loop and its `on_*` callbacks.

The event loop renews the locks and signals their loss. It must therefore wait only
briefly for a log handler (`_logs`) or a file (`_reloads`), and must be able to signal a
loss without starting a thread.

From its first request until `close`, a client has these daemon threads:

- The event loop.
- A spare, which calls `on_lost` if no other thread can start. At the thread limit, it
  also connects and refreshes tokens, except while a held lock has `on_lost`.
- A log thread, which starts with the first background log record.

Under gevent, all threads are greenlets. The event loop therefore avoids asyncio: its
loop would appear to be the running loop of the application's thread.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import selectors
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable

from ticketlock import _callers, _process
from ticketlock._exit_waits import PROCESS_EXIT
from ticketlock._logs import LogThread
from ticketlock._loops import READ_BYTES, Receiver, Task, Timer, Wire
from ticketlock._workers import Spare, start_thread

_log = logging.getLogger("ticketlock")
# A timer can be infinitely far away, but selectors reject timeouts of several weeks.
_WAIT_MAX_SECONDS = 86_400.0


class ThreadLoop:
    """The blocking client's event loop, which belongs to one process.

    Its thread starts lazily with the first task, so a process that only creates a
    client and then forks has no thread. The spare thread starts along with it, because
    the process may be at its thread limit by the time a lock has an `on_lost` callback.
    """

    def __init__(self, needs_spare: Callable[[], bool]) -> None:
        self.log_thread = LogThread(self)
        self.spare = Spare(self, needs_spare)
        self._process = _process.current()
        self._tasks: deque[Task] = deque()
        # A linear scan is enough, because each connection has only a few timers.
        self._timers: dict[_Timer, float] = {}
        # Reentrant, because a signal handler can use the client.
        self._mutex = threading.RLock()
        self._has_selector = False
        # Never released. The thread that acquires it runs the loop.
        self._first_thread = threading.Lock()
        self._is_started = False
        self._is_stopped = False
        # True if the loop may be blocked in `select`, so that `post` must wake it.
        self._is_asleep = False

    def post(self, task: Task) -> bool:
        # When the last finalizers run, the interpreter has already stopped the thread.
        if self._is_stopped or sys.is_finalizing():
            return False
        if not self._is_started:
            self._start()
        self._tasks.append(task)
        if self._is_stopped:
            # The loop was stopped concurrently. If it has not taken the task yet, it
            # may never run it.
            with contextlib.suppress(ValueError):
                self._tasks.remove(task)
                return False
        elif self._is_asleep:
            self._wake()
        return True

    def call_soon(self, task: Task) -> None:
        self._tasks.append(task)

    def call_later(self, seconds: float, task: Task) -> Timer:
        timer = _Timer(self._timers, task)
        self._timers[timer] = time.monotonic() + seconds
        return timer

    def attach(self, connection: socket.socket, receiver: Receiver) -> Wire:
        return _SocketWire(self._selector, connection, receiver)

    def delay_exit(self) -> Task:
        return PROCESS_EXIT.delay()

    def stop(self) -> None:
        """Stops the loop once its pending tasks and timers have run.

        Call this only from a task on the loop.
        """
        self._is_stopped = True
        self.log_thread.close()
        self.spare.close()

    def _wake(self) -> None:
        try:
            self._is_asleep = False
            self._waker.send(b"\0")
        except BaseException as error:
            # A loop that has just stopped has closed the socket.
            if isinstance(error, OSError) and self._is_stopped:
                return
            # A signal handler has raised. Without this, no later task would wake the loop.
            with contextlib.suppress(OSError):
                self._waker.send(b"\0")
            raise

    def _start(self) -> None:
        """Starts the thread. If a signal handler interrupts this, it can be repeated."""
        with self._mutex:
            if self._is_started:
                return
            if not self._has_selector:
                self._selector = selectors.DefaultSelector()
                self._waker, self._woken = socket.socketpair()
                self._selector.register(
                    self._woken,
                    selectors.EVENT_READ,
                    lambda _events: self._woken.recv(4096),
                )
                self._has_selector = True
            start_thread(self._run_if_first, daemon=True)
            self._is_started = True

    def _run_if_first(self) -> None:
        if self._first_thread.acquire(blocking=False):
            self._run()

    def _run(self) -> None:
        self.spare.open()
        with self.log_thread.diverting():
            self._run_until_stopped()

    def _run_until_stopped(self) -> None:
        # Unlike a thread, a greenlet keeps running in a forked child, where it must not
        # touch the parent's connections.
        while (
            self._tasks or self._timers or not self._is_stopped
        ) and self._process == _process.current():
            try:
                self._turn()
            except Exception:
                _log.exception("unexpected error in the client's background thread")
            except KeyboardInterrupt, SystemExit:
                # Under gevent, a signal can interrupt the loop. Restart it, because it
                # is still needed to release the locks.
                start_thread(self._run, daemon=True)
                raise
        if self._is_stopped:
            self._selector.close()
            self._waker.close()
            self._woken.close()

    def _turn(self) -> None:
        next_timer = min(self._timers.values(), default=None)
        # Order: set the flag before checking for tasks, so that a task posted after the
        # check wakes the loop.
        self._is_asleep = True
        if self._tasks:
            seconds = 0.0
        elif next_timer is None:
            seconds = None
        else:
            seconds = max(0.0, next_timer - time.monotonic())
            seconds = min(seconds, _WAIT_MAX_SECONDS)
        ready = self._selector.select(seconds)
        self._is_asleep = False
        if self._process != _process.current():
            return
        for key, events in ready:
            key.data(events)
        now = time.monotonic()
        if next_timer is not None and next_timer <= now:
            due = [timer for timer, at in self._timers.items() if at <= now]
            for timer in due:
                # An earlier timer may have cancelled this one.
                if self._timers.pop(timer, None) is not None:
                    timer.task()
        # The second pass runs the tasks that the first pass added, which saves a system
        # call.
        for _ in range(2):
            for _ in range(len(self._tasks)):
                task = self._tasks.popleft()
                task()


class _Timer:
    def __init__(self, timers: dict[_Timer, float], task: Task) -> None:
        self._timers = timers
        self.task = task

    def cancel(self) -> None:
        self._timers.pop(self, None)


class _SocketWire:
    def __init__(
        self,
        selector: selectors.BaseSelector,
        connection: socket.socket,
        receiver: Receiver,
    ) -> None:
        self._selector = selector
        self._socket = connection
        self._receiver = receiver
        self._unsent = b""
        self._is_open = True
        self._events = selectors.EVENT_READ
        selector.register(connection, self._events, self._on_ready)

    def write(self, data: bytes) -> None:
        self._unsent += data
        try:
            sent = self._socket.send(self._unsent)
            self._unsent = self._unsent[sent:]
        except BlockingIOError:
            pass
        except OSError:
            # The next read reports the failure, after any data that has already
            # arrived.
            self._unsent = b""
        events = selectors.EVENT_READ
        if self._unsent:
            events |= selectors.EVENT_WRITE
        if events != self._events:
            self._events = events
            self._selector.modify(self._socket, events, self._on_ready)

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._selector.unregister(self._socket)
            self._socket.close()

    def _on_ready(self, events: int) -> None:
        if self._is_open and events & selectors.EVENT_WRITE:
            self.write(b"")
        if not self._is_open or not events & selectors.EVENT_READ:
            return
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            return self._receiver.on_closed(error)
        if data:
            self._receiver.on_data(data)
        else:
            self._receiver.on_closed(None)


class CallbackThread:
    """Runs a blocking client's `on_*` callbacks sequentially in a separate thread.

    Callbacks can therefore block or use the client without holding up renewals.

    That thread exists only while there are callbacks to run, because it is not a daemon:
    the process waits for it, and for the threads that callbacks start, before it exits.
    If it cannot start, the loop's spare thread runs the callbacks instead.
    """

    def __init__(self, loop: ThreadLoop) -> None:
        self._loop = loop
        self._tasks: deque[Task] = deque()
        self._mutex = threading.Lock()
        self._is_running = False

    def add(self, function: Callable[..., object], *arguments: object) -> None:
        with self._mutex:
            self._tasks.append(functools.partial(function, *arguments))
            if not self._is_running:
                try:
                    start_thread(self._run, daemon=False)
                except RuntimeError:
                    self._loop.spare.add(self._run)
                self._is_running = True

    def _run(self) -> None:
        _callers.is_in_callback.set(True)
        while task := self._next():
            try:
                task()
            except BaseException:
                with self._loop.log_thread.diverting():
                    _log.exception("a callback raised an exception")

    def _next(self) -> Task | None:
        with self._mutex:
            self._is_running = bool(self._tasks)
            return self._tasks.popleft() if self._tasks else None
