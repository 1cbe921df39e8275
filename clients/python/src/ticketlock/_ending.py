"""The record of how a run has ended, and the two decisions that follow from it: what the
caller gets, and whether a leader queues again.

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

# If the lock was certainly held at the end of the work, these losses have come later.
# With the policy of this client, a disconnect does not end a lock before its lease.
_LATER_LOSSES = ("EXPIRED", "MAX_HOLD", "DISCONNECTED", "CLOSED")


class Cause(enum.Enum):
    """Why the caller has given up."""

    CANCELLED = enum.auto()
    TIMED_OUT = enum.auto()
    # The caller is itself work that has to stop.
    ENCLOSING_STOPPED = enum.auto()
    CLOSED = enum.auto()


class Release(NamedTuple):
    """How one lock has ended after its work."""

    key: str
    # Set if the lock may have been lost before the end of the work.
    loss: LockLost | None = None
    # A server has recorded the outcome.
    is_confirmed: bool = False
    # Why it has not, if that is known.
    problem: Exception | None = None


class Ending(NamedTuple):
    """How a run has ended."""

    # Why the work never began.
    refusal: BaseException | None
    # The refusal is that of the re-entry of a lost lock.
    is_lost_reentry: bool
    # What the work has returned or raised, and how long it took.
    value: Any
    error: BaseException | None
    work_seconds: float
    # The first cause for which the caller had given up when the work or the wait ended.
    stop: Cause | None
    # Set if an operator had asked a leader for its lock by then.
    revocation: NotAcquired | None
    # One for each lock, if the work has begun.
    releases: list[Release]
    is_job: bool
    # This process is a child that the work has forked, so the locks are not its own.
    is_forked: bool

    def is_exit(self) -> bool:
        """True after `SystemExit`, Ctrl-C and the like, which nothing may hide."""
        return self.error is not None and not isinstance(
            self.error, Exception | asyncio.CancelledError
        )


def judge_release(key: str, lapse: LockLost | None, answer: object) -> Release:
    """`lapse` is set if the lock was not certainly held at the end of the work.

    `answer` is the result or the error of the unlock, or `None` if there is none yet.
    """
    if lapse:
        return Release(key, loss=lapse)
    if isinstance(answer, LockLost) and not _is_after_work(answer):
        return Release(key, loss=answer)
    if isinstance(answer, Exception):
        return Release(key, problem=answer)
    return Release(key, is_confirmed=answer is not None)


def conclude(ending: Ending) -> Any:
    """Returns the work's value, or raises the error of the call."""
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
    """Returns false if this ending is that of `lead`."""
    if ending.stop or ending.is_exit() or ending.is_forked or ending.is_lost_reentry:
        return False
    if ending.refusal is not None:
        return isinstance(ending.refusal, Error) and ending.refusal._is_retryable()
    if ending.revocation:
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
    if error is None:
        return None

    key = ending.releases[0].key
    if ending.stop:
        reason = "CLOSED" if ending.stop is Cause.CLOSED else "CANCELLED"
        why = {
            Cause.CANCELLED: "the call was cancelled",
            Cause.TIMED_OUT: "the call timed out",
            Cause.ENCLOSING_STOPPED: "the enclosing callback was cancelled",
            Cause.CLOSED: "the client was closed",
        }[ending.stop]
        problem = f"{why}; it raised: {error!r}"
        return _interrupted(key, reason, problem, error)

    # The caller would take the error of a nested request for that of its own.
    if isinstance(error, Error):
        return _interrupted(key, error.reason, f"it raised {error!r}", error)
    if is_closed_error(error):
        return _interrupted(key, "CLOSED", f"it raised {error!r}", error)
    return None


def _interrupted(
    key: str, reason: str, problem: str, cause: BaseException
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
