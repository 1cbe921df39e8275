"""Records how a callback and its locks finished, and derives two decisions from that:
what the call returns or raises, and whether a leader requeues.

Nothing here uses a clock, a thread or a connection.
"""

from __future__ import annotations

import asyncio
import enum
from typing import Any, NamedTuple

from ticketlock._client import is_closed_error
from ticketlock.errors import (
    Error,
    LockLost,
    NotAcquired,
    WorkInterrupted,
    WorkUnconfirmed,
)

# If the lock was known to be held when the callback exited, a loss with one of these
# reasons happened afterwards. That includes `DISCONNECTED`: under this client's
# disconnect policy, a lock is not lost before its lease expires.
_LATER_LOSSES = ("EXPIRED", "MAX_HOLD", "DISCONNECTED", "CLOSED")


class Cause(enum.Enum):
    """Why the call was cancelled."""

    CANCELLED = enum.auto()
    TIMED_OUT = enum.auto()
    # The call is nested in another callback, which was cancelled.
    ENCLOSING_STOPPED = enum.auto()
    CLOSED = enum.auto()


class Release(NamedTuple):
    """The result of releasing one lock after the callback."""

    key: str
    # Set if the lock may have been lost before the callback exited.
    loss: LockLost | None = None
    # Whether a server acknowledged that it recorded the outcome.
    is_confirmed: bool = False
    # Why there was no acknowledgment, if known.
    problem: Exception | None = None


class Ending(NamedTuple):
    """How one attempt of `run`, `run_many` or `lead` finished."""

    # The error that kept the callback from starting.
    refusal: BaseException | None
    # Whether `refusal` comes from re-entering a lock that the caller had lost.
    is_lost_reentry: bool
    # What the callback returned or raised, and how long it ran.
    value: Any
    error: BaseException | None
    work_seconds: float
    # Whether the callback was cancelled, for any reason, before it finished.
    was_cancelled: bool
    # Whether the callback itself unlocked all its locks with `success=True`.
    has_reported_success: bool
    # The first cause of cancellation before the callback or the wait ended, if any.
    stop: Cause | None
    # Set if an operator had asked the leader to release its lock by then.
    revocation: NotAcquired | None
    # Set if the callback was cancelled because this loss was one margin away.
    near_end: LockLost | None
    # One per lock, or empty if the callback never started.
    releases: list[Release]
    is_job: bool
    # Whether the job has `once` or `sequence`, so that a success makes others skip it.
    is_skippable: bool
    # Whether this process is a child that the callback forked. The locks then belong to
    # the parent.
    is_forked: bool

    def is_exit(self) -> bool:
        """True if the callback raised `SystemExit`, `KeyboardInterrupt` or the like,
        which no other error may mask.
        """
        return self.error is not None and not isinstance(
            self.error, Exception | asyncio.CancelledError
        )


def judge_release(key: str, lapse: LockLost | None, answer: object) -> Release:
    """Determines whether a lock was lost during the callback, and whether its unlock
    was acknowledged.

    `lapse` is set if the lock was not known to be held when the callback exited.
    `answer` is the unlock's result or error, or `None` if it is still pending.
    """
    if lapse:
        return Release(key, loss=lapse)
    if isinstance(answer, LockLost) and not _is_after_work(answer):
        return Release(key, loss=answer)
    if isinstance(answer, Exception):
        return Release(key, problem=answer)
    return Release(key, is_confirmed=answer is not None)


def conclude(ending: Ending) -> Any:
    """Returns the callback's value, or raises the call's error."""
    if ending.refusal is not None:
        raise ending.refusal
    if (interruption := _interruption(ending)) and not ending.is_exit():
        raise interruption
    if ending.error is not None:
        raise ending.error
    if ending.is_job and not ending.is_forked:
        _check_confirmation(ending)
    return ending.value


def queues_again(ending: Ending) -> bool:
    """True if `lead` should requeue after this ending, rather than return or raise."""
    if ending.stop or ending.is_exit() or ending.is_forked or ending.is_lost_reentry:
        return False
    if ending.refusal is not None:
        return isinstance(ending.refusal, Error) and ending.refusal._is_retryable()
    if ending.revocation or ending.near_end:
        return True
    return any(release.loss for release in ending.releases)


def _is_after_work(loss: LockLost) -> bool:
    return loss.reason in _LATER_LOSSES and not loss._is_forgotten


def _interruption(ending: Ending) -> WorkInterrupted | None:
    error = ending.error
    for release in ending.releases:
        if loss := release.loss:
            cause = loss if error is None else error
            return _interrupted(release.key, loss.reason, loss._message, cause)

    key = ending.releases[0].key
    if (end := ending.near_end) and not ending.has_reported_success:
        return _interrupted(
            key, end.reason, end._message, end if error is None else error
        )
    if error is None:
        may_be_unfinished = ending.was_cancelled and not ending.has_reported_success
        if not (ending.is_skippable and may_be_unfinished):
            return None
        reason, why = _cancellation(ending)
        problem = (
            f"{why}, so the job is not recorded as successful; if it can finish after "
            "`stop` is set, call `lock.unlock(success=True)` before returning"
        )
        return _interrupted(key, reason, problem, None)
    if ending.stop:
        reason, why = _cancellation(ending)
        return _interrupted(key, reason, f"{why}; it raised: {error!r}", error)

    # Wrap a nested request's error, or the caller would mistake it for a failure of its
    # own request.
    if isinstance(error, Error):
        return _interrupted(key, error.reason, f"it raised {error!r}", error)
    if is_closed_error(error):
        return _interrupted(key, "CLOSED", f"it raised {error!r}", error)
    return None


def _cancellation(ending: Ending) -> tuple[str, str]:
    """Returns the reason code and the text for why the callback was cancelled."""
    if ending.revocation and not ending.stop:
        return "REVOKED", ending.revocation._message
    why = {
        Cause.CANCELLED: "the call was cancelled",
        Cause.TIMED_OUT: "the call timed out",
        Cause.ENCLOSING_STOPPED: "the enclosing callback was cancelled",
        Cause.CLOSED: "the client was closed",
        None: "its `stop` event was set",
    }[ending.stop]
    return "CLOSED" if ending.stop is Cause.CLOSED else "CANCELLED", why


def _interrupted(
    key: str, reason: str, problem: str, cause: BaseException | None
) -> WorkInterrupted:
    text = f"callback for lock {key} was interrupted: {problem}"
    interruption = WorkInterrupted(reason, text)
    interruption.__cause__ = cause
    return interruption


def _check_confirmation(ending: Ending) -> None:
    for release in ending.releases:
        if not release.is_confirmed:
            unconfirmed = WorkUnconfirmed(
                "UNCONFIRMED",
                f"callback for lock {release.key} finished, "
                "but no server acknowledged its success; the job may run again",
            )
            unconfirmed.value = ending.value
            raise unconfirmed from release.problem
