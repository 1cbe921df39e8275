"""Cancellation of `run`, `run_many` and `lead` callbacks.

A callback is cancelled when its caller aborts the call (see `Cause`), a lock is lost
or about to end (see `_margins`), or an operator asks a leader to release its lock. Each
of these sets the callback's `stop` event and cancels the runs nested in the callback.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections.abc import Callable

from ticketlock._ending import Cause
from ticketlock._inheritance import Token, Uninherited
from ticketlock._loops import Timer
from ticketlock._plan import Plan
from ticketlock._process import clock
from ticketlock._waits import POLL_SECONDS
from ticketlock.errors import LockLost, NotAcquired
from ticketlock.info import ReleaseRequest

_log = logging.getLogger("ticketlock")
# Log a warning if a callback is still running this long after losing a lock.
_WARNING_SECONDS = 5.0
# The runs whose callbacks enclose the current code, outermost first.
_enclosing = Uninherited["tuple[Stop, ...]"]("ticketlock.runs", default=())


class Stop:
    """The cancellation state of one run. Created in the caller's thread or task.

    The sessions' event loop reports cancellations. Because that loop can lag, the
    callback's thread also checks for them directly, with `check` and `is_due`.
    """

    def __init__(self, plan: Plan, event: threading.Event | asyncio.Event) -> None:
        # Why the caller aborted the run. Only the first cause is kept.
        self.cause: Cause | None = None
        self.revocation: NotAcquired | None = None
        # The first loss by `max_hold` or a revoke deadline that is one margin away.
        self.near_end: LockLost | None = None
        # True once the callback has finished or can no longer start. After that,
        # `cause` and `revocation` do not change.
        self.is_over = False
        # Shortens the wait for the unlock. Set if the caller aborts, even after the
        # callback has finished, but not by `close`, which has its own timeout.
        self.hurries_unlock = False
        # Lets the current step, `Acquisition` or `Unlocks`, stop waiting on
        # cancellation.
        self.on_give_up: Callable[[Cause], None] | None = None

        self._plan = plan
        self._event = event
        self._deadline = clock() + plan.timeout
        self._outer = _enclosing.get()
        if self._outer:
            self._outer = tuple(stop for stop in self._outer if stop._encloses())
        # Most runs need no polling, because only a call to `give_up` can abort them.
        self._needs_polls = (
            plan.timeout < math.inf or plan.cancel is not None or bool(self._outer)
        )
        # The runs nested in this one. Other threads add to this set.
        self._inner: set[Stop] = set()
        self._poll_timer: Timer | None = None
        self._warning_timer: Timer | None = None

    # The methods below run on the sessions' event loop.

    def watch(self) -> None:
        """Starts watching for cancellation.

        It can come from `close`, an enclosing callback, an operator or the caller.
        """
        self._plan.sessions.runs.add(self)
        # Order: register before the poll below, so that an enclosing callback that is
        # cancelled after the poll finds this run.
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

    def on_near_end(self, loss: LockLost) -> None:
        self.near_end = self.near_end or loss
        self._signal()

    def on_close(self) -> None:
        self.give_up(Cause.CLOSED)

    def abandon(self) -> None:
        """Leaves the locks to expire on the server, because `close` has timed out.

        Ending the claims also completes an `Unlocks` step that is still waiting for
        them.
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

    # The methods below can be called from any thread.

    def begin_work(self) -> Token[tuple[Stop, ...]]:
        """Makes runs started by this thread or task inherit the cancellation."""
        return _enclosing.set(self._outer + (self,))

    def end_work(self, token: Token[tuple[Stop, ...]]) -> None:
        self.check()
        self.is_over = True
        try:
            _enclosing.reset(token)
        except ValueError:
            # The garbage collector finalizes a closed loop's task in a different
            # context.
            pass

    def check(self) -> Cause | None:
        """Returns why the caller aborted, even if the loop has not reported it yet."""
        if self._needs_polls and (cause := self._find_cause()):
            self._record(cause)
        return self.cause

    def is_due(self) -> bool:
        """True if the callback must stop, even if the loop has not signalled it yet."""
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
        """True while the callback may still be running in this process.

        A task that the callback started can outlive it, and is then no longer nested.
        """
        return not self.is_over and not self._plan.is_forked()
