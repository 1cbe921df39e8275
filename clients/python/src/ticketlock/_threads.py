"""The threads of the clients: the event loop of a blocking client, one for its
callbacks, and short ones that look up names and connect.

With gevent, they are greenlets. The loop does not use asyncio, which would then look
like the running loop of the application's thread.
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
from ticketlock._loops import READ_BYTES, Receiver, Task, Timer, Wire

_log = logging.getLogger("ticketlock")
# A timer can be infinitely far away, but a selector refuses to wait for weeks.
_WAIT_MAX_SECONDS = 86_400.0


class ThreadLoop:
    """An event loop in one process.

    Its thread starts with the first task, so a process that only creates a client and
    forks has none.
    """

    def __init__(self) -> None:
        self._process = _process.current()
        self._tasks: deque[Task] = deque()
        # There are only a few for each connection.
        self._timers: dict[_Timer, float] = {}
        # Reentrant, because a signal handler can use the client.
        self._mutex = threading.RLock()
        self._is_started = False
        self._is_stopped = False
        # The loop may be waiting for its sockets, so a new task has to wake it.
        self._is_asleep = False

    def post(self, task: Task) -> bool:
        # When the last finalizers run, the interpreter has already stopped the thread.
        if self._is_stopped or sys.is_finalizing():
            return False
        if not self._is_started:
            self._start()
        self._tasks.append(task)
        if self._is_stopped:
            # The loop has ended in the meantime. If it has not taken the task, it never
            # will.
            with contextlib.suppress(ValueError):
                self._tasks.remove(task)
                return False
        elif self._is_asleep:
            self._is_asleep = False
            with contextlib.suppress(OSError):
                self._waker.send(b"\0")
        return True

    def call_soon(self, task: Task) -> None:
        self._tasks.append(task)

    def call_later(self, seconds: float, task: Task) -> Timer:
        timer = _Timer(self._timers, task)
        self._timers[timer] = time.monotonic() + seconds
        return timer

    def attach(self, connection: socket.socket, receiver: Receiver) -> Wire:
        return _SocketWire(self._selector, connection, receiver)

    def stop(self) -> None:
        """Ends the loop after the tasks and timers that it already has.

        Only a task may call this.
        """
        self._is_stopped = True

    def _start(self) -> None:
        with self._mutex:
            if self._is_started:
                return
            self._selector = selectors.DefaultSelector()
            self._waker, self._woken = socket.socketpair()
            self._selector.register(
                self._woken,
                selectors.EVENT_READ,
                lambda _events: self._woken.recv(4096),
            )
            start_thread(self._run, daemon=True)
            self._is_started = True

    def _run(self) -> None:
        # Unlike a thread, a greenlet continues in a forked child. It must not touch the
        # connections of the parent.
        while (
            self._tasks or self._timers or not self._is_stopped
        ) and self._process == _process.current():
            try:
                self._turn()
            except Exception:
                _log.exception("unexpected error in the client's background thread")
            except (KeyboardInterrupt, SystemExit):
                # With gevent, a signal can interrupt the loop, which is still needed
                # for the releases.
                start_thread(self._run, daemon=True)
                raise
        if self._is_stopped:
            self._selector.close()
            self._waker.close()
            self._woken.close()

    def _turn(self) -> None:
        next_timer = min(self._timers.values(), default=None)
        # Order: a task that arrives after the check below finds the flag.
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
        # The second pass runs what the first one has added, without a system call in
        # between.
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
            # The next read reports the end, after the data that has arrived before.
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
    """Calls the callbacks of a blocking client one after the other.

    They can block without stopping the renewals, and use the client.
    """

    def __init__(self) -> None:
        self._tasks: deque[Task] = deque()
        self._mutex = threading.Lock()
        self._is_running = False

    def add(self, function: Callable[..., object], *arguments: object) -> None:
        with self._mutex:
            self._tasks.append(functools.partial(function, *arguments))
            if not self._is_running:
                # The end of the program waits for a callback.
                start_thread(self._run, daemon=False)
                self._is_running = True

    def _run(self) -> None:
        _callers.is_in_callback.set(True)
        while task := self._next():
            try:
                task()
            except (Exception, SystemExit, KeyboardInterrupt):
                _log.exception("a callback raised an exception")

    def _next(self) -> Task | None:
        with self._mutex:
            self._is_running = bool(self._tasks)
            return self._tasks.popleft() if self._tasks else None


def start_thread(function: Task, *, daemon: bool) -> None:
    """The pool of `asyncio.to_thread` can be full of the application's work, and
    refuses all work once the main thread has ended.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        # `Thread.start` would let other greenlets run in the middle of a task.
        sys.modules["gevent"].spawn(function)
    else:
        threading.Thread(target=function, name="ticketlock", daemon=daemon).start()
