"""The data of the state machine in `_session`: a request for a lock, and a call to the
server.

Times are in seconds.
"""

from __future__ import annotations

import datetime
import enum
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from ticketlock import _api
from ticketlock.errors import AlreadyDone, Error, LockLost, NotAcquired, Unavailable
from ticketlock.info import Freeze, Outcome, Promotion, ReleaseRequest, WaitDetails

if TYPE_CHECKING:
    from ticketlock import _messages

_T = TypeVar("_T")
# Receives the result of an operation, or its exception.
Done = Callable[[_T | Exception], object]
# A `Done` or a method of `Observer`, in a place that holds them for all types of values.
Notify = Callable[[Any], object]
_NO_OUTCOME = Outcome("UNSPECIFIED", "")

# The text for each reason code in an error message. All clients use the same words.
_LOSS_CAUSES = {
    "EXPIRED": "the lease expired",
    "DISCONNECTED": (
        "the server no longer has this lock, "
        "for example after a disconnect or data loss in its store"
    ),
    "REVOKED": "revoked by an operator",
    "MAX_HOLD": "its maximum hold time was reached",
    "NOT_ACKED": "the grant was not acknowledged in time",
    "STORE_CHANGED": "the server now uses a different store",
    "UNLOCKED": "another process released it",
}
_REFUSAL_CAUSES = {
    "WOULD_WAIT": "the lock is not free",
    "WAIT_TIMEOUT": "the wait timed out",
    "CANCELLED": "the request was cancelled",
    "DEADLOCK": "waiting would cause a deadlock",
    "REVOKED": "an operator cancelled the request",
    "DISCONNECTED": (
        "the request lost its queue position, for example after a disconnect"
    ),
    "REPLACED": "superseded by another request",
}


class Observer(Protocol):
    """Receives the notifications about one ticket."""

    def on_queued(self, position: int, /) -> None: ...

    def on_wait_details(self, details: WaitDetails, /) -> None: ...

    def on_answer(self, error: Error | None, /) -> None:
        """The lock is held, or the request has failed."""

    def on_overflow(self, _: None, /) -> None:
        """The session is full, and has dropped the request before it was sent."""

    def on_contended(self, waiters: int, /) -> None: ...

    def on_release_requested(self, request: ReleaseRequest, /) -> None: ...

    def on_lost(self, error: LockLost, /) -> None: ...

    def on_unlock_overdue(self, error: Error, /) -> None:
        """No server has confirmed the unlock within the timeout.

        The session continues to try.
        """

    def on_unlocked(self, error: Error | None, /) -> None: ...


class ChainMember(Protocol):
    """The place of a ticket in a chain that has not settled. `_chain` has the rules."""

    # The server only executes the request if it grants this one at once.
    previous: Ticket | None

    def on_left_out(self, _: None, /) -> None:
        """The session has dropped the request, because the previous one has ended."""

    def on_interrupted(self, _: None, /) -> None:
        """A single lock would now be requested again or given up. The session does
        neither, so the chain has to cancel the ticket.
        """


class Phase(enum.Enum):
    WAITING = enum.auto()
    # The caller gets the lock when the server has answered the acknowledgement.
    GRANTED = enum.auto()
    HELD = enum.auto()
    UNLOCKING = enum.auto()
    # The lease has ended in the client. A server that restarts would start it again, so
    # it still needs an unlock.
    GIVEN_UP = enum.auto()
    # The client has no use for the lock, but it still belongs to the stream.
    DETACHED = enum.auto()
    ENDED = enum.auto()


# These are several times as fast as the attributes of an enum.
WAITING = Phase.WAITING
GRANTED = Phase.GRANTED
HELD = Phase.HELD
UNLOCKING = Phase.UNLOCKING
GIVEN_UP = Phase.GIVEN_UP
DETACHED = Phase.DETACHED
ENDED = Phase.ENDED


@dataclass(eq=False, slots=True)
class Ticket:
    """A request for a lock, from the call until the session is done with it."""

    observer: Observer
    key: str
    request: _messages.LockRequest
    # The length of the lease that the caller wants.
    ttl: float
    auto_renew: bool
    wait_timeout: float
    wait_end: float
    # The first request is for work, and the client renews the lock.
    needs_margin: bool = False
    phase: Phase = WAITING
    # The id of the `lock` call on the present stream, until its last event. Otherwise
    # 0.
    call_id: int = 0
    # The request was sent, so a server may know it.
    may_exist: bool = False
    # A server has answered the request at least once.
    was_served: bool = False
    # The run time since which the request has had no server.
    unserved_since: float | None = None
    # The run time since which the present stream has owed the end of the wait.
    owed_since: float = math.inf
    # A server has reported a position or a grant for this request id.
    was_in_queue: bool = False
    # The lock was granted without a wait.
    was_free: bool = False
    # The request is sent again after a pause, and not earlier because of a new stream.
    is_delayed: bool = False
    token: int = 0
    lowest_valid: int = 0
    previous_outcome: Outcome = _NO_OUTCOME
    slot: int | None = None
    members: tuple[str, ...] = ()
    # What the observer was last told. The server repeats it with each position.
    wait_details: WaitDetails = WaitDetails()
    # The lock is certainly held until the deadline. The server ends the lease a little
    # later, at most at `lease_end`.
    deadline: float = 0.0
    lease_end: float = 0.0
    # The end of `max_hold` or the deadline of a revoke, if the lock needs a margin.
    hold_end: float = math.inf
    # `_margins` explains these. Without a confirmation, a doubt begins or the lock is lost
    # at `check_at`, which is the deadline if there is no margin.
    margin: float = 0.0
    check_at: float = 0.0
    doubts: int = 0
    # The length of the lease after a renewal.
    lease: float = 0.0
    # Only heartbeats with a higher number renew the lock. Infinite until it is granted
    # on the present stream.
    granted_as_of: float = math.inf
    # Heartbeats only confirm the length in the grant, so a lock with another length
    # needs `renew` calls.
    has_new_ttl: bool = False
    # An automatic `renew` call has no response yet.
    is_renewing: bool = False
    expiry_reason: str = "EXPIRED"
    # An event has reported this while the unlock was pending. It decides the result of
    # work, unless the response to the unlock says how the lock has ended.
    loss_before_unlock: LockLost | None = None
    # Until the grant: the other locks of the caller, the innermost first.
    enclosing: Sequence[Ticket] = ()
    chained: ChainMember | None = None

    def start_again(self) -> None:
        """Makes this a new request, which no server knows."""
        self.request.request_id = os.urandom(16)
        self.phase = WAITING
        self.token = 0
        self.previous_outcome = _NO_OUTCOME
        self.deadline = 0.0
        self.check_at = 0.0
        self.hold_end = math.inf
        self.may_exist = False
        self.was_in_queue = False
        self.was_free = False
        self.expiry_reason = "EXPIRED"
        self.request.ClearField("attach")
        # An acknowledgement that was not sent yet is dropped, and gets no response.
        self.is_renewing = False

    def is_awaited_cancel(self) -> bool:
        """True if a chain waits for the unlock, within the time limits of the request."""
        return self.phase is UNLOCKING and self.chained is not None

    def time_left(self, now: float) -> float:
        """Returns the time in which a renewal has to succeed."""
        return self.deadline - self.margin - now

    def name_enclosing(self, bytes_max: int) -> None:
        """Puts the innermost of the enclosing locks that are still held into the request.

        The earlier members of a chain count as held, because they are its condition.
        """
        keys = []
        size = 0
        for outer in self.enclosing:
            if outer.phase is HELD or outer.chained:
                size += len(outer.key.encode())
                if size > bytes_max:
                    break
                keys.append(outer.key)
        self.request.ClearField("enclosing")
        # An empty list would promise that all nested requests name this lock.
        if keys:
            self.request.enclosing.keys.extend(reversed(keys))

    def drop_enclosing(self) -> None:
        self.enclosing = ()
        self.request.ClearField("enclosing")

    def set_previous_outcome(self, wire: _messages.Outcome) -> None:
        name = _api.enum_name("OutcomeStatus", wire.status)
        self.previous_outcome = Outcome(name.removeprefix("OUTCOME_STATUS_"), wire.note)

    def depends_on_arrival(self) -> bool:
        """True if only its time of arrival says how new the request is.

        A second ticket could replace a request that is really newer.
        """
        return self.request.newest and not self.request.HasField("sequence")

    def has_missed_grant(self, reason: str, now: float) -> bool:
        """True if this loss only means that the grant has run out before the caller
        got it.
        """
        if self.phase not in (WAITING, GRANTED):
            return False
        # A free lock whose time is shorter than a round trip would be granted and
        # missed again and again.
        if reason in ("EXPIRED", "DISCONNECTED"):
            return not self.was_free or now < self.wait_end
        if reason == "MAX_HOLD":
            return not self.was_free
        return reason == "NOT_ACKED"

    def update_wait_details(self, wire: _messages.WaitDetails) -> bool:
        """Returns true if the details have changed."""
        freeze = _freeze(wire.freeze) if wire.HasField("freeze") else None
        promotion = _promotion(wire.promotion) if wire.HasField("promotion") else None
        earlier = self.wait_details
        self.wait_details = WaitDetails(freeze, promotion)
        return self.wait_details != earlier

    def loss(self, lost: _messages.Lost) -> LockLost:
        reason = _api.reason("LostReason", lost.reason)
        cause = f"revoked by {lost.by}: {lost.message}" if lost.by else None
        return self.lost(reason, cause)

    def lost(self, reason: str, cause: str | None = None) -> LockLost:
        """Returns the error for a loss. `cause` replaces the reason's usual text."""
        text = f"lock {self.key} was lost"
        if cause := cause or _LOSS_CAUSES.get(reason):
            text += f": {cause}"
        return LockLost(reason, text)

    def refusal(self, refused: _messages.Refused) -> NotAcquired:
        reason = _api.reason("RefusedReason", refused.reason)
        text = f"lock {self.key} was not acquired"
        if reason == "ALREADY_DONE":
            return AlreadyDone(
                reason,
                f"{text}: a job with this ID ({self.request.once}) "
                "has already succeeded",
            )
        if reason == "NOT_HELD":
            return NotAcquired(
                "DISCONNECTED", f"{text}: {_REFUSAL_CAUSES['DISCONNECTED']}"
            )
        if cause := _REFUSAL_CAUSES.get(reason):
            text += f": {cause}"
        kind = refused.obstacle.WhichOneof("kind")
        if refused.HasField("freeze"):
            text += because_of(_freeze(refused.freeze))
        elif kind == "holder":
            text += f": held by {refused.obstacle.holder.owner or 'another client'}"
        elif kind == "operator":
            operator = refused.obstacle.operator
            text += f": {operator.by}: {operator.message}"
        return NotAcquired(reason, text)

    def unlock_result(
        self, call: Call, response: _messages.UnlockResponse
    ) -> Error | None:
        """Returns the loss if the lock had ended before its unlock, and `Unavailable`
        if the success of a job is uncertain.
        """
        unlock = cast("_messages.UnlockRequest", call.body)
        if response.result == _api.RELEASED or not unlock.fencing_token:
            return None
        if response.ended_by:
            return self.lost(_api.reason("LostReason", response.ended_by))
        if response.released_by == _api.RELEASED_BY_OTHER:
            return self.unlocked_by_other()
        if response.result != _api.ALREADY_RELEASED:
            return self.forgotten(self.expiry_reason)
        if call.started >= self.deadline:
            loss = self.lost(self.expiry_reason)
            # Otherwise, an earlier attempt may have released it.
            loss._is_forgotten = call.attempts <= 1
            return loss
        if call.attempts <= 1 and response.released_by == _api.RELEASED_BY_UNKNOWN:
            return self.forgotten("DISCONNECTED")
        if call.attempts <= 1:
            # Servers up to version 0.4 do not say who has released a lock.
            return self.unlocked_by_other()
        is_job = self.request.record_run or self.request.mode == _api.EXCLUSIVE_JOB
        # The response to an earlier attempt may have been lost. But a server that has
        # forgotten a loss gives the same answer.
        if is_job and unlock.outcome.status == _api.OUTCOME_SUCCESS:
            return Unavailable(
                "UNAVAILABLE",
                f"lock {self.key} is no longer held, "
                "but no server acknowledged the job's success; the job may run again",
            )
        return None

    def unlocked_by_other(self) -> LockLost:
        return self.lost("UNLOCKED")

    def forgotten(self, reason: str) -> LockLost:
        loss = self.lost(reason, _LOSS_CAUSES["DISCONNECTED"])
        loss._is_forgotten = True
        return loss


@dataclass(eq=False, slots=True)
class Call:
    """A call that has no response yet."""

    # `lock`, `unlock`, `renew`, `probe`, or the name of a unary call.
    kind: str
    # The message. Its type depends on `kind`: `LockRequest`, `UnlockRequest` (also for
    # a probe), `RenewItem`, or the request of the unary call.
    body: _messages.Message
    # `None` for unary calls.
    ticket: Ticket | None = None
    # Set if a caller waits for an extension or a unary call.
    done: Notify | None = None
    started: float = 0.0
    # The time of the last attempt. A lease counts from it.
    sent: float = 0.0
    attempts: int = 0
    # The run time of the first failure.
    unserved_since: float | None = None
    # The run time since which the present stream has owed the response.
    owed_since: float = math.inf
    # The server has refused the outcome of an unlock. The caller gets this error after
    # the unlock without it.
    refusal: Error | None = None

    def is_obsolete(self) -> bool:
        if not self.ticket:
            return not self.done
        if self.kind == "unlock":
            return self.ticket.phase not in (UNLOCKING, GIVEN_UP)
        if self.kind == "renew":
            item = cast("_messages.RenewItem", self.body)
            return (
                self.ticket.phase not in (GRANTED, HELD)
                or item.fencing_token != self.ticket.token
            )
        return self.kind == "lock" and self.ticket.phase not in (WAITING, HELD)


def because_of(freeze: Freeze) -> str:
    """Returns the end of the message for a lock that was not acquired."""
    return (
        f": frozen until {freeze.until:%Y-%m-%dT%H:%M:%SZ} by {freeze.by}: "
        f"{freeze.reason}"
    )


def _freeze(wire: _messages.Freeze) -> Freeze:
    until = datetime.datetime.fromtimestamp(
        _api.seconds(wire.until), datetime.timezone.utc
    )
    return Freeze(wire.prefix, wire.is_exact, wire.by, wire.reason, until)


def _promotion(wire: _messages.Promotion) -> Promotion:
    return Promotion(wire.ticket, wire.owner, wire.by, wire.reason)
