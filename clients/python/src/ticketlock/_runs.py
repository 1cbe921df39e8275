"""One run of the application's work under its locks: the wait, the signal to stop, the
unlock, and the result.

`_work` calls `acquire`, `begin`, `working`, `release` and `result` in turn. Only the
loop of the sessions may call the methods, except where they say otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import logging
import math
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar, cast

from ticketlock import _exits, _options
from ticketlock._client import closed
from ticketlock._lock import Claim
from ticketlock._loops import Timer
from ticketlock._process import clock
from ticketlock._ticket import Done, Ticket, because_of
from ticketlock._waits import POLL_SECONDS
from ticketlock.errors import (
    Error,
    LockLost,
    NotAcquired,
    Unavailable,
    WorkInterrupted,
    WorkUnconfirmed,
)

_log = logging.getLogger("ticketlock")
_T = TypeVar("_T")
Stop = TypeVar("Stop", bound=threading.Event | asyncio.Event)
# The time for which a caller that has cancelled still waits for the unlock.
_UNLOCK_SECONDS = 0.25
# The same if the work never began. A program that then exits leaves no request behind.
_WITHDRAWAL_SECONDS = 0.1
# A message shortens a key to this length, because an invalid one can have any.
_KEY_LENGTH_MAX = 200
# If the lock was certainly held at the end of the work, these losses have come later.
_LATER_LOSSES = ("EXPIRED", "MAX_HOLD", "CLOSED")
# The runs whose work has made the present call.
_enclosing = contextvars.ContextVar["tuple[Run[Any], ...]"](
    "ticketlock.runs", default=()
)


class Run(Generic[Stop]):
    def __init__(
        self,
        claims: list[Claim],
        caller: object,
        stop: Stop,
        *,
        timeout: float,
        cancel: threading.Event | None = None,
    ) -> None:
        """The caller creates this in its own thread and context."""
        self.claims = claims
        self.caller = caller
        self.stop = stop
        self.sessions = claims[0].sessions
        # The grants so far, in the order of the claims.
        self.tickets: list[Ticket] = []
        # Why the work never began.
        self.refusal: BaseException | None = None
        # What the work has raised.
        self.error: BaseException | None = None
        # `CANCELLED` or `CLOSED`, if that has happened before the work ended.
        self.stop_reason: str | None = None
        # Set if a leader was asked to step down before its work ended.
        self.dismissal: NotAcquired | None = None
        self.has_work_ended = False
        self.work_seconds = 0.0
        # The time before the first request.
        self.pause_seconds = 0.0

        self._deadline = clock() + timeout
        self._wait_end = clock() + claims[0].options.terms.wait_timeout
        self._cancel = cancel
        self._is_cancelled = False
        # The deadline is what has caused `stop_reason`.
        self._has_timed_out = False
        self._outer = [run for run in _enclosing.get() if run._encloses()]
        # Other threads add to this set.
        self._inner: set[Run[Any]] = set()
        self._earlier_error = sys.exc_info()[1]
        self._is_success = False
        # The claims that were not certainly held at the end of the work.
        self._lapsed: set[Claim] = set()
        # The results of the unlocks so far.
        self._unlocks: dict[Claim, object] = {}
        # These are set while the caller waits for `acquire` and for `release`.
        self._on_acquired: Done[None] | None = None
        self._on_released: Done[None] | None = None
        self._timers: dict[Callable[[], None], Timer] = {}

    def acquire(self, done: Done[None]) -> None:
        """Requests one key after the other. A failure is left in `refusal`."""
        self._on_acquired = done
        if self.sessions.is_closed:
            self.on_close()
            return
        # Order: a re-entry reports a loss, and not the cancellation that it has caused.
        try:
            for claim in self.claims:
                claim.check_reentry(self.caller)
        except Error as error:
            self._end_wait(error)
            return

        self.sessions.runs.add(self)
        # Order: an outer run that stops from now on finds this one.
        for run in self._outer:
            run._inner.add(self)
        self._watch_caller()
        if self.pause_seconds and not self.refusal:
            self._schedule(self.pause_seconds, self._request_next)
        else:
            self._request_next()

    def begin(self) -> bool:
        """Returns whether the work may begin. The thread of the work calls this."""
        if self.refusal:
            return False
        if self.stop_reason == "CLOSED":
            self.refusal = closed()
        elif self._has_caller_left():
            self.stop_reason = "CANCELLED"
            self.refusal = self._cancellation()
        elif lapsed := self._lapsed_claims():
            self.refusal = lapsed[0].not_held()
        else:
            self.refusal = self.dismissal
        return not self.refusal

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Surrounds the work in its thread or task, and keeps its error for `result`."""
        began = clock()
        token = _enclosing.set((*self._outer, self))
        try:
            yield
        except BaseException as error:
            self.error = error
        finally:
            # The garbage collector ends the task of a closed loop in another context.
            with contextlib.suppress(ValueError):
                _enclosing.reset(token)

        self.work_seconds = clock() - began
        self._lapsed = set(self._lapsed_claims())
        if self._has_caller_left():
            self._record_stop("CANCELLED")
        # After the loss of one key, the others must not record a finished job.
        is_cut_short = self._lapsed or (self.error is not None and self._must_stop())
        self._is_success = not is_cut_short and _exits.is_success(
            self.error, self._earlier_error
        )
        self.has_work_ended = True

    def release(self, done: Done[None]) -> None:
        """Unlocks or withdraws all claims at once. That can outlast `done`."""
        self._on_acquired = None
        self._on_released = done
        if not self.has_work_ended:
            self._schedule(_WITHDRAWAL_SECONDS, self._finish)
        elif self._is_cancelled:
            self._schedule(_UNLOCK_SECONDS, self._finish)

        outcome = _options.outcome(self._is_success, "")
        for claim in reversed(self.claims):
            claim.is_in_block = False
            claim.is_given_back = True
            on_result = functools.partial(self._on_unlock_result, claim)
            if not self.has_work_ended:
                claim.withdraw(on_result)
            elif claim.hold and claim in self._lapsed:
                claim.hold.give_up()
                claim.watch(on_result)
            else:
                claim.unlock(outcome, on_result)
            if claim.hold:
                claim.hold.abandon_if_unused()

    def result(self, value: _T | None) -> _T:
        """Returns the work's value, or raises the error of the call.

        The caller's thread calls this.
        """
        if self.refusal:
            raise self.refusal
        if interruption := self._interruption():
            raise interruption
        if self.error is not None:
            raise self.error
        if self.claims[0].options.terms.is_job and not self.is_inherited():
            self._check_confirmation(value)
        return cast(_T, value)

    def loss(self) -> LockLost | None:
        """Returns a loss that may have come before the end of the work.

        Any thread may call this after `release`.
        """
        for claim in self.claims:
            if self._is_lost(claim):
                return claim.not_held()
        return None

    def is_exiting(self) -> bool:
        """True after `SystemExit`, Ctrl-C and the like. Any thread may call this."""
        return not isinstance(self.error, Exception | asyncio.CancelledError | None)

    def is_inherited(self) -> bool:
        """True in a child that the work has forked. Any thread may call this."""
        return self.claims[0].is_inherited()

    def cancel(self) -> None:
        if self._is_cancelled:
            return
        self._is_cancelled = True
        self._stop_for("CANCELLED", self._cancellation())
        if self._on_released and self.has_work_ended:
            self._schedule(_UNLOCK_SECONDS, self._finish)

    def step_down(self, dismissal: NotAcquired) -> None:
        if not self.has_work_ended:
            self.dismissal = dismissal
            self._signal(dismissal)

    def on_close(self) -> None:
        self._stop_for("CLOSED", closed())

    def abandon(self) -> None:
        """The client has closed its connections, so the server ends the locks."""
        for claim in self.claims:
            text = f"the client was closed while it held the lock {claim.options.key}"
            claim.end(LockLost("CLOSED", text))
        self._finish()

    def _request_next(self) -> None:
        if self._on_acquired:
            claim = self.claims[len(self.tickets)]
            claim.options.wait_end = self._wait_end
            claim.options.is_for_work = True
            claim.acquire(self.caller, self._on_answer)

    def _on_answer(self, answer: Ticket | Exception) -> None:
        if not self._on_acquired:
            return
        if type(answer) is Error:
            answer = self._with_key(answer, self.claims[len(self.tickets)])
        if isinstance(answer, Exception):
            self._end_wait(answer)
            return
        granted = self.claims[len(self.tickets)]
        self.tickets.append(answer)
        granted.watch(lambda _: self._on_claim_ended(granted))
        if len(self.tickets) < len(self.claims):
            # A re-entry answers at once, so a direct call would be a recursion.
            self.sessions.loop.call_soon(self._request_next)
            return

        for claim in self.claims:
            claim.is_in_block = True
            claim.outlasts_close = True
        self._end_wait(None)

    def _on_claim_ended(self, claim: Claim) -> None:
        if claim.reason:
            self._signal(self._with_key(claim.reason, claim))

    def _with_key(self, error: Error, claim: Claim) -> Error:
        """The server's message does not say which of several keys it means."""
        if len(self.claims) == 1:
            return error
        key = claim.options.key[:_KEY_LENGTH_MAX]
        named = type(error)(error.reason, f'{error._message} (for the key "{key}")')
        named.metadata = error.metadata
        named.retry_after = error.retry_after
        return named

    def _stop_for(self, reason: str, refusal: Exception) -> None:
        self._record_stop(reason)
        self._signal(refusal)

    def _signal(self, refusal: Exception) -> None:
        """Ends the wait with `refusal`, or tells the work and its nested runs to stop."""
        if self._on_acquired:
            self._end_wait(refusal)
        elif not self.has_work_ended:
            self.stop.set()
            for run in self._inner.copy():
                run.sessions.loop.post(run.cancel)

    def _end_wait(self, refusal: Exception | None) -> None:
        done = self._on_acquired
        self._on_acquired = None
        self.refusal = refusal
        if refusal:
            self._stop_watching()
        if done:
            done(None)

    def _on_unlock_result(self, claim: Claim, result: object) -> None:
        if isinstance(result, Error) and not isinstance(result, LockLost):
            _log.warning("%s", result)
        self._unlocks[claim] = result
        if len(self._unlocks) == len(self.claims):
            self._finish()

    def _finish(self) -> None:
        done = self._on_released
        self._on_released = None
        self._stop_watching()
        if done:
            done(None)

    def _watch_caller(self) -> None:
        if self._has_caller_left():
            self.cancel()
            return
        seconds = self._deadline - clock()
        if self._cancel is not None:
            seconds = min(seconds, POLL_SECONDS)
        if seconds < math.inf:
            self._schedule(seconds, self._watch_caller)

    def _schedule(self, seconds: float, task: Callable[[], None]) -> None:
        self._timers[task] = self.sessions.loop.call_later(seconds, task)

    def _stop_watching(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        for run in self._outer:
            run._inner.discard(self)
        self.sessions.forget_run(self)

    # Any thread may call the methods from here on. They read the clock and the events
    # themselves, because the loop can be late.

    def _record_stop(self, reason: str) -> None:
        if not self.stop_reason and not self.has_work_ended:
            self._has_timed_out = reason == "CANCELLED" and clock() >= self._deadline
            self.stop_reason = reason

    def _encloses(self) -> bool:
        """A task that the work has started can outlive it."""
        return not self.has_work_ended and not self.is_inherited()

    def _has_caller_left(self) -> bool:
        if self._has_own_caller_left():
            return True
        return any(run._encloses() and run._must_stop() for run in self._outer)

    def _has_own_caller_left(self) -> bool:
        if self._cancel is not None and self._cancel.is_set():
            return True
        return self._is_cancelled or clock() >= self._deadline

    def _must_stop(self) -> bool:
        if self.stop.is_set() or self._has_own_caller_left():
            return True
        return bool(self._lapsed_claims())

    def _lapsed_claims(self) -> list[Claim]:
        """Leaves out the locks that the work has itself released or detached."""
        if self.is_inherited():
            return []
        return [
            claim
            for claim in self.claims
            if not claim.valid_for() and (not claim.is_stopped or claim.reason)
        ]

    def _is_lost(self, claim: Claim) -> bool:
        if claim in self._lapsed:
            return True
        return claim.reason is not None and claim.reason.reason not in _LATER_LOSSES

    def _cancellation(self) -> Error:
        claim = self.claims[min(len(self.tickets), len(self.claims) - 1)]
        key = claim.options.key
        if clock() < self._deadline:
            return NotAcquired("CANCELLED", f"the wait for {key} was cancelled")
        text = f"the lock {key} was not acquired within the timeout"
        if claim.hold and (outage := claim.hold.connection.session.requests.outage):
            return Unavailable(outage.reason, f"{text}: {outage._message}")
        ticket = claim.hold.ticket if claim.hold else None
        if ticket and not ticket.token and (freeze := ticket.wait_details.freeze):
            text += because_of(freeze)
        return NotAcquired("WAIT_TIMEOUT", text)

    def _interruption(self) -> WorkInterrupted | None:
        error = self.error
        if self.is_exiting():
            return None
        if loss := self.loss():
            reason = loss.reason
            problem = loss._message
        elif error is not None and self.stop_reason:
            reason = self.stop_reason
            when = " at the timeout of the call" if self._has_timed_out else ""
            problem = f"it was told to stop{when}, and has raised {error!r}"
        elif isinstance(error, Error) or _is_closed_error(error):
            # The caller would take the error of a nested request for that of its own.
            reason = error.reason if isinstance(error, Error) else "CLOSED"
            problem = f"it has raised {error!r}"
        else:
            return None
        key = next(filter(self._is_lost, self.claims), self.claims[0]).options.key
        text = f"the work under the lock {key} was interrupted: {problem}"
        interruption = WorkInterrupted(reason, text)
        interruption.__cause__ = loss if error is None else error
        return interruption

    def _check_confirmation(self, value: object) -> None:
        for claim in self.claims:
            result = self._unlocks.get(claim)
            if result is None or isinstance(result, Exception):
                unconfirmed = WorkUnconfirmed(
                    "UNCONFIRMED",
                    "the work has finished, but no server has confirmed its success "
                    f"for {claim.options.key}, so the job may run again",
                )
                unconfirmed.value = value
                raise unconfirmed from result


def _is_closed_error(error: BaseException | None) -> bool:
    return type(error) is RuntimeError and error.args == closed().args
