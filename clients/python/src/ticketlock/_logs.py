"""Keeps a blocked log handler from delaying a blocking client's renewals and loss signal.

All modules log to the `ticketlock` logger as usual. A filter on that logger diverts the
records of the client's own threads to its log thread. The records are complete by then,
so they keep their timestamp, thread and source location. Records from the application's
threads, including the asyncio client's event loop, are not diverted.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import math
import threading
from collections.abc import Iterator

from ticketlock._loops import Loop
from ticketlock._process import clock
from ticketlock._workers import Worker

_log = logging.getLogger("ticketlock")
# How long a client waits for its log handlers in total, per `_WINDOW_SECONDS`. Waiting
# at all ensures that a healthy log shows a loss before the application learns of it.
_WAIT_SECONDS = 0.05
_WINDOW_SECONDS = 1.0
# How long `close` and an exiting process wait for the queued records.
_FLUSH_SECONDS = 1.0
# Bound: the queued records of one client. It can lose thousands of locks at once.
_RECORDS_MAX = 10_000
_destination = contextvars.ContextVar["LogThread | None"](
    "ticketlock.log_thread", default=None
)


class LogThread:
    """Passes one client's records to the application's filters and handlers, in order.

    The thread starts with the first record.
    """

    def __init__(self, loop: Loop) -> None:
        self._worker = Worker(loop, exit_seconds=_FLUSH_SECONDS)
        # Guards the fields below. It is never held while waiting or logging.
        self._mutex = threading.RLock()
        # The records dropped since the last report.
        self._dropped_count = 0
        self._window_end = -math.inf
        self._waited_seconds = 0.0

    @contextlib.contextmanager
    def diverting(self) -> Iterator[None]:
        """Diverts the records that the current thread logs inside the block."""
        token = _destination.set(self)
        try:
            yield
        finally:
            _destination.reset(token)

    def add(self, record: logging.LogRecord) -> None:
        """Queues a record, and waits briefly until it is written."""
        started = clock()
        with self._mutex:
            if self._worker.backlog() >= _RECORDS_MAX:
                self._dropped_count += 1
                return
            if started >= self._window_end:
                self._window_end = started + _WINDOW_SECONDS
                self._waited_seconds = 0.0
            deadline = started + _WAIT_SECONDS - self._waited_seconds

        context = contextvars.copy_context()
        self._worker.add(functools.partial(context.run, self._write, record))
        if (seconds := deadline - clock()) > 0:
            self._worker.wait(seconds)
        with self._mutex:
            self._waited_seconds += clock() - started

    def close(self) -> None:
        self._worker.close()

    def flush(self) -> None:
        """Waits for the queued records. Call it only in `close`, and not on the loop."""
        self._worker.finish(_FLUSH_SECONDS)

    def _write(self, record: logging.LogRecord) -> None:
        _destination.set(None)
        try:
            _log.handle(record)
        except Exception:
            # The same handler may well fail again.
            with contextlib.suppress(Exception):
                _log.exception("a log handler or filter raised an exception")
        if self._worker.backlog() == 1:
            self._report_drops()

    def _report_drops(self) -> None:
        with self._mutex:
            count = self._dropped_count
            self._dropped_count = 0
        if count:
            with contextlib.suppress(Exception):
                _log.warning(
                    "dropped %d log records because a log handler was blocked or slow",
                    count,
                )


def _divert(record: logging.LogRecord) -> bool:
    log_thread = _destination.get()
    if log_thread:
        log_thread.add(record)
    return not log_thread


# Order: go first, because the application's filters can block too, and must see each
# record only once.
_log.filters.insert(0, _divert)
