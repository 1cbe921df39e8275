"""Starts threads, and runs tasks that may block in a thread of their own.

Under gevent, these threads are greenlets.
"""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import functools
import math
import sys
import threading
from collections import deque
from collections.abc import Callable

from ticketlock import _process
from ticketlock._exit_waits import PROCESS_EXIT
from ticketlock._loops import Loop, Task
from ticketlock._process import clock

# The interval between attempts to start a worker while the process is at its thread
# limit.
_RETRY_SECONDS = 0.1
# The workers with unfinished tasks, which the process waits for when it exits.
_busy: set[Worker] = set()
# The spare threads of the open clients.
_spares: set[Spare] = set()
# How long this process has waited at its exit for the workers with `exit_seconds`.
_exit_waited_seconds = 0.0


def has_greenlets() -> bool:
    """True if gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def start_thread(function: Task, *, daemon: bool) -> None:
    """Runs `function` in a new thread. Raises `RuntimeError` at the thread limit.

    `asyncio.to_thread` is unsuitable: the application can saturate its pool, and the
    pool rejects all tasks once the main thread has exited.
    """
    if has_greenlets():
        # Unlike `spawn`, `Thread.start` waits for the new greenlet to start. Other
        # greenlets would then run while the caller, such as an event loop task, is
        # halfway through updating the client's state.
        sys.modules["gevent"].spawn(function)
    else:
        # In free-threaded Python, the thread would inherit some request's context.
        context = contextvars.Context()
        threading.Thread(
            target=function, name="ticketlock", daemon=daemon, context=context
        ).start()


def check_interpreter() -> None:
    """Raises `RuntimeError` in an isolated subinterpreter, which has no daemon threads."""
    try:
        threading.Thread(name="ticketlock", daemon=True)
    except RuntimeError:
        raise RuntimeError(
            "the client needs daemon threads, which this subinterpreter does not allow; "
            "use it in the main interpreter, or in a separate process"
        ) from None


def start_or_borrow_thread(function: Task) -> None:
    """Runs `function`, which a request depends on, in a daemon thread.

    A spare thread may have taken the last slot below the thread limit, so this borrows
    one if no thread can start. Raises `RuntimeError` if none is available either.
    """
    try:
        start_thread(function, daemon=True)
    except RuntimeError:
        if not any(spare.lend(function) for spare in _spares.copy()):
            raise


class Worker:
    """Runs tasks in order on a daemon thread, which stays until `close`.

    If the thread cannot start, `loop` keeps retrying. An exiting process waits for the
    remaining tasks. With `exit_seconds`, it does so only until it has waited that long
    for all such workers together.

    All methods are callable from any thread of the process that created the worker.
    """

    def __init__(self, loop: Loop, exit_seconds: float | None) -> None:
        self.is_running = False
        self._loop = loop
        self._exit_seconds = exit_seconds
        self._process = _process.current()
        # Guards the fields, and is notified whenever a task is added or has finished.
        self._changed = threading.Condition()
        # The unfinished tasks, including the running one.
        self._tasks: deque[Task] = deque()
        self._finished_count = 0
        self._is_retrying = False
        self._is_closed = False

    def backlog(self) -> int:
        return len(self._tasks)

    def add(self, task: Task) -> None:
        with self._changed:
            self._tasks.append(task)
            _busy.add(self)
            self._changed.notify_all()
        self.start()

    def start(self) -> None:
        """Starts the thread, unless it is running or no longer needed."""
        if not self._mark_running():
            return
        try:
            if has_greenlets():
                _run_in_greenlet(self._run)
            else:
                start_thread(self._run, daemon=True)
        except RuntimeError:
            with self._changed:
                self.is_running = False
                self._changed.notify_all()
            self._loop.post(self._retry_later)

    def wait(self, seconds: float) -> None:
        """Waits for the tasks added so far, unless there is no thread to run them."""
        timeout = None if seconds == math.inf else seconds
        with self._changed:
            count = self._finished_count + len(self._tasks)
            self._changed.wait_for(
                lambda: self._finished_count >= count or not self.is_running, timeout
            )

    def close(self) -> None:
        """Lets the thread exit once it is idle. A later task starts a new one."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def finish(self, seconds: float) -> None:
        """Waits for the tasks added so far. If no thread can start, closes the worker
        and runs them in the calling thread.
        """
        deadline = clock() + seconds
        self.start()
        if seconds > 0 and self._mark_running():
            self.close()
            self._run(deadline)
        self.wait(deadline - clock())

    def finish_at_exit(self, is_last_call: bool) -> None:
        global _exit_waited_seconds
        if self._process != _process.current():
            return
        if self._exit_seconds is None:
            return self.finish(math.inf)

        started = clock()
        self.finish(self._exit_seconds - _exit_waited_seconds)
        _exit_waited_seconds += clock() - started
        if is_last_call:
            # `logging.shutdown` comes next, and needs the lock of a handler that the
            # remaining tasks would keep busy.
            with self._changed:
                while len(self._tasks) > 1:
                    self._tasks.pop()

    def _mark_running(self) -> bool:
        """Marks the worker as running if it needs a thread. If this returns true, the
        caller must provide one.
        """
        with self._changed:
            if self.is_running or not (self._tasks or self._stays()):
                return False
            self.is_running = True
            return True

    def _stays(self) -> bool:
        # A greenlet can always start, so there is no need to keep an idle one.
        return not self._is_closed and not has_greenlets()

    def _retry_later(self) -> None:
        if not self._is_retrying:
            self._is_retrying = True
            self._loop.call_later(_RETRY_SECONDS, self._retry)

    def _retry(self) -> None:
        self._is_retrying = False
        self.start()

    def _run(self, deadline: float = math.inf) -> None:
        try:
            # Unlike a thread, a greenlet keeps running in a forked child, which must
            # not repeat the parent's tasks.
            while self._process == _process.current() and self._wait_for_task():
                self._run_task()
                if clock() >= deadline:
                    self.is_running = False
                    return
        except BaseException:
            # Under gevent, this can be a signal handler's `SystemExit`, which has to
            # propagate. Another thread runs the remaining tasks.
            self.is_running = False
            self._loop.post(self.start)
            raise

    def _wait_for_task(self) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._tasks or not self._stays())
            self.is_running = bool(self._tasks)
            return self.is_running

    def _run_task(self) -> None:
        try:
            self._tasks[0]()
        finally:
            with self._changed:
                self._tasks.popleft()
                self._finished_count += 1
                if not self._tasks:
                    _busy.discard(self)
                self._changed.notify_all()


class Spare(Worker):
    """A client's idle thread, which runs its callbacks at the thread limit.

    Requests can borrow it, except while `is_needed` returns true: their tasks can block,
    which would delay `on_lost`.
    """

    def __init__(self, loop: Loop, is_needed: Callable[[], bool]) -> None:
        super().__init__(loop, exit_seconds=None)
        self._is_needed = is_needed

    def open(self) -> None:
        if self._stays():
            _spares.add(self)
            self.start()

    def lend(self, task: Task) -> bool:
        """Runs `task` if the thread is available. The exit does not wait for it."""
        if self._process != _process.current():
            return False
        with self._changed:
            if not self.is_running or self._tasks or self._is_needed():
                return False
            self._tasks.append(functools.partial(contextvars.Context().run, task))
            self._changed.notify_all()
            return True

    def close(self) -> None:
        _spares.discard(self)
        super().close()


def _run_in_greenlet(function: Task) -> None:
    """Runs `function` in a new greenlet right away, until it returns or has to wait.

    With `spawn`, a caller that waits for `function` would first have to yield to the
    application's greenlets, which can keep the CPU for any length of time.
    """
    greenlet = sys.modules["greenlet"]
    hub = sys.modules["gevent"].get_hub()
    # The child returns to its parent if it finishes. If it waits, the hub resumes us.
    child = greenlet.greenlet(function)
    resumption = hub.loop.run_callback(greenlet.getcurrent().switch)
    try:
        child.switch()
    finally:
        resumption.stop()
        if not child.dead:
            child.parent = hub


def _finish_at_exit(*, is_last_call: bool = False) -> None:
    PROCESS_EXIT.wait()
    for worker in _busy.copy():
        worker.finish_at_exit(is_last_call)


atexit.register(_finish_at_exit, is_last_call=True)
# A `multiprocessing` child skips `atexit`, but runs the hooks of `threading`. Those are
# not enough either, because they run before the application's threads have finished.
with contextlib.suppress(AttributeError, RuntimeError):
    threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
