"""The signal that tells work to stop, and its causes.

The caller gives up (`Cause`), a lock is lost, or an operator asks a leader for its lock.
Each of these sets the work's event, and makes the runs within that work give up.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
import threading
from collections.abc import Callable

from ticketlock._ending import Cause
from ticketlock._loops import Timer
from ticketlock._plan import Plan
from ticketlock._process import clock
from ticketlock._waits import POLL_SECONDS
from ticketlock.errors import LockLost, NotAcquired
from ticketlock.info import ReleaseRequest

_log = logging.getLogger("ticketlock")
# Work that still runs this long after the loss of a lock gets a warning.
_WARNING_SECONDS = 5.0
# The runs whose work has made the present call, the outermost first.
_enclosing = contextvars.ContextVar["tuple[Stop, ...]"]("ticketlock.runs", default=())


class Stop:
    """Belongs to one run, and is created by its caller.

    The loop of the sessions reports the causes. That loop can be late, so the work's
    thread also looks for them itself, with `check` and `is_due`.
    """

    def __init__(self, plan: Plan, event: threading.Event | asyncio.Event) -> None:
        # The first cause for which the caller has given up.
        self.cause: Cause | None = None
        self.revocation: NotAcquired | None = None
        # The work has ended, or will never begin. That fixes the two fields above.
        self.is_over = False
        # Set if the caller gives up, also after the work. `close` has its own time limit.
        self.hurries_unlock = False
        # Lets the present step, `Acquisition` or `Unlocks`, end its wait.
        self.on_give_up: Callable[[Cause], None] | None = None

        self._plan = plan
        self._event = event
        self._deadline = clock() + plan.timeout
        self._outer = _enclosing.get()
        if self._outer:
            self._outer = tuple(stop for stop in self._outer if stop._encloses())
        # Most callers only give up by a call of `give_up`, if at all.
        self._needs_polls = (
            plan.timeout < math.inf or plan.cancel is not None or bool(self._outer)
        )
        # Other threads add to this set.
        self._inner: set[Stop] = set()
        self._poll_timer: Timer | None = None
        self._warning_timer: Timer | None = None

    # The methods for the loop of the sessions.

    def watch(self) -> None:
        """Listens for `close`, the enclosing work, an operator and the caller."""
        self._plan.sessions.runs.add(self)
        # Order: enclosing work that stops after the poll below finds this run.
        for outer in self._outer:
            outer._inner.add(self)
        if self._plan.is_leader:
            self._watch_operator()
        if self._needs_polls:
            self._poll_caller()

    def unwatch(self) -> None:
        self.on_give_up = None
        if self._poll_timer:
            self._poll_timer.cancel()
        if self._warning_timer:
            self._warning_timer.cancel()
        for outer in self._outer:
            outer._inner.discard(self)
        self._plan.sessions.forget_run(self)

    def give_up(self, cause: Cause) -> None:
        if cause is not Cause.CLOSED:
            self.hurries_unlock = True
        self._record(cause)
        self._signal()
        if self.on_give_up:
            self.on_give_up(cause)

    def on_loss(self, key: str) -> None:
        self._signal()
        if not self.is_over and not self._warning_timer:
            self._warning_timer = self._plan.sessions.loop.call_later(
                _WARNING_SECONDS, lambda: self._warn_if_working(key)
            )

    def on_close(self) -> None:
        self.give_up(Cause.CLOSED)

    def abandon(self) -> None:
        """`close` waits no longer, so the server ends the locks.

        The end of the claims also answers the `Unlocks` that still wait for them.
        """
        for claim in self._plan.claims:
            text = f"the client was closed while holding lock {claim.options.key}"
            claim.end(LockLost("CLOSED", text))
        self.unwatch()

    def _watch_operator(self) -> None:
        callbacks = self._plan.claims[0].options.callbacks
        own_callback = callbacks.get("on_release_requested")

        def on_release_requested(request: ReleaseRequest) -> None:
            if not self.is_over:
                text = f"{request.by} requested release of the lock: {request.message}"
                self.revocation = NotAcquired("REVOKED", text)
                self._signal()
            if own_callback:
                own_callback(request)

        callbacks["on_release_requested"] = on_release_requested

    def _poll_caller(self) -> None:
        if cause := self._find_cause():
            self.give_up(cause)
            return
        seconds = self._deadline - clock()
        if self._plan.cancel is not None:
            seconds = min(seconds, POLL_SECONDS)
        if seconds < math.inf:
            loop = self._plan.sessions.loop
            self._poll_timer = loop.call_later(seconds, self._poll_caller)

    def _signal(self) -> None:
        if self.is_over:
            return
        self._event.set()
        for inner in self._inner.copy():
            inner._plan.sessions.loop.post(inner._on_enclosing_stop)

    def _on_enclosing_stop(self) -> None:
        self.give_up(self._find_cause() or Cause.ENCLOSING_STOPPED)

    def _warn_if_working(self, key: str) -> None:
        if not self.is_over:
            _log.warning(
                "callback still running %gs after losing lock %s; "
                "the callback should return when `stop` is set",
                _WARNING_SECONDS,
                key,
            )

    # The methods for all threads.

    def begin_work(self) -> contextvars.Token[tuple[Stop, ...]]:
        """Passes the signal on to the runs that the present thread or task starts."""
        return _enclosing.set(self._outer + (self,))

    def end_work(self, token: contextvars.Token[tuple[Stop, ...]]) -> None:
        self.check()
        self.is_over = True
        try:
            _enclosing.reset(token)
        except ValueError:
            # The garbage collector ends the task of a closed loop in another context.
            pass

    def check(self) -> Cause | None:
        """Returns `cause`, even if the loop has not reported it yet."""
        if self._needs_polls and (cause := self._find_cause()):
            self._record(cause)
        return self.cause

    def is_due(self) -> bool:
        """True if the work has to stop, even if the loop has not told it yet."""
        if self._event.is_set() or self.cause or self._is_cancel_set():
            return True
        if clock() >= self._deadline:
            return True
        return any(claim.has_lapsed() for claim in self._plan.claims)

    def _find_cause(self) -> Cause | None:
        if clock() >= self._deadline:
            return Cause.TIMED_OUT
        for outer in self._outer:
            if outer._encloses() and outer.is_due():
                return Cause.ENCLOSING_STOPPED
        return Cause.CANCELLED if self._is_cancel_set() else None

    def _record(self, cause: Cause) -> None:
        if not self.cause and not self.is_over:
            self.cause = cause

    def _is_cancel_set(self) -> bool:
        return self._plan.cancel is not None and self._plan.cancel.is_set()

    def _encloses(self) -> bool:
        """A task that the work has started can outlive it."""
        return not self.is_over and not self._plan.is_forked()
