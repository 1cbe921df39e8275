"""The session state machine's data: `Ticket` for a lock request, `Call` for an RPC.

Times are in seconds.
"""

from __future__ import annotations

import datetime
import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, cast

from ticketlock import _api, _holders, _process
from ticketlock.errors import AlreadyDone, Error, LockLost, NotAcquired, Unavailable
from ticketlock.info import Freeze, Outcome, Promotion, ReleaseRequest, WaitDetails
lazy from ticketlock import _messages

# A completion callback, which receives an operation's result or exception.
type Done[T] = Callable[[T | Exception], object]
# A `Done` or a `Recipient` method with its argument type erased, so that one queue can
# hold them all.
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


class Recipient(Protocol):
    def on_queued(self, position: int, /) -> None: ...

    def on_wait_details(self, details: WaitDetails, /) -> None: ...

    def on_answer(self, error: Error | None, /) -> None:
        """The lock was acquired (`error` is `None`), or the request failed."""

    def on_overflow(self, _: None, /) -> None:
        """The session is at its ticket limit, and dropped the request unsent."""

    def on_contended(self, waiters: int, /) -> None: ...

    def on_release_requested(self, request: ReleaseRequest, /) -> None: ...

    def on_near_end(self, loss: LockLost, /) -> None:
        """The lock is still held, but will end with `loss` after one margin."""

    def on_lost(self, error: LockLost, /) -> None: ...

    def on_unlock_overdue(self, error: Error, /) -> None:
        """No server has acknowledged the unlock within the timeout.

        The session keeps retrying.
        """

    def on_unlocked(self, error: Error | None, /) -> None: ...


class ChainRecipient(Protocol):
    """A ticket's link to its chain, until the chain settles. See `_chain`."""

    # The preceding request. The server executes this request only if it grants
    # `previous` immediately.
    previous: Ticket | None

    def on_left_out(self, _: None, /) -> None:
        """The session dropped the request unsent, because `previous` had ended."""

    def on_interrupted(self, _: None, /) -> None:
        """The chain must cancel the ticket.

        Called where the session would resend or give up an unchained request, which it
        never does for a chained one.
        """


class Phase(enum.Enum):
    WAITING = enum.auto()
    # Granted, but the caller only gets the lock once the server has answered the
    # acknowledgment.
    GRANTED = enum.auto()
    HELD = enum.auto()
    UNLOCKING = enum.auto()
    # The client has reported the lock as lost and stopped renewing it. It still needs
    # an unlock, because a restarted server would restart its lease.
    GIVEN_UP = enum.auto()
    # The client no longer uses or renews the lock, but it is still attached to the
    # stream.
    DETACHED = enum.auto()
    ENDED = enum.auto()


# Module-level aliases are several times faster to look up than enum attributes.
WAITING = Phase.WAITING
GRANTED = Phase.GRANTED
HELD = Phase.HELD
UNLOCKING = Phase.UNLOCKING
GIVEN_UP = Phase.GIVEN_UP
DETACHED = Phase.DETACHED
ENDED = Phase.ENDED


class KnownEnd(NamedTuple):
    """The end of a lock by `max_hold` or a revoke deadline, which no renewal prevents."""

    loss: LockLost
    at: float
    margin: float


@dataclass(eq=False, slots=True)
class Ticket:
    """The state of one lock request, from the `lock` call until it has ended."""

    recipient: Recipient
    key: str
    request: _messages.LockRequest
    # The requested lease duration.
    ttl: float
    auto_renew: bool
    wait_timeout: float
    wait_end: float
    # True if the lock was first requested for a callback.
    is_for_work: bool = False
    # True if such a lock is renewed automatically, so that its lease has a margin.
    needs_margin: bool = False
    phase: Phase = WAITING
    # The ID of the `lock` call on the current stream. 0 before that call is sent and
    # after its last event.
    call_id: int = 0
    # True if the request was sent, so it may exist on a server.
    may_exist: bool = False
    # A server has answered the request at least once.
    was_served: bool = False
    # The `run_time` since which no server has been available for the request.
    unserved_since: float | None = None
    # The `run_time` at which the request was first found unanswered after its wait
    # timeout. Reset when the request is resent.
    unanswered_since: float = math.inf
    # A server has reported a queue position or a grant for this request ID.
    was_in_queue: bool = False
    # The latest `lock` call was a resend, and the server reported it as queued.
    has_resumed_wait: bool = False
    # The lock was granted immediately, without waiting.
    was_free: bool = False
    # A retry is scheduled after a delay, so a new stream must not resend the request
    # early.
    is_delayed: bool = False
    token: int = 0
    lowest_valid: int = 0
    previous_outcome: Outcome = _NO_OUTCOME
    slot: int | None = None
    members: tuple[str, ...] = ()
    # The details last reported to the recipient. The server resends them with every
    # queue position.
    wait_details: WaitDetails = WaitDetails()
    # The holder in the refusal, or else in the last queue update.
    blocker: _messages.Holder | None = None
    # The lock is guaranteed to be held until `deadline`. On the server, the lease
    # expires slightly later, by `lease_end` at the latest.
    deadline: float = 0.0
    lease_end: float = 0.0
    # When `max_hold` or a revocation ends the hold. Tracked only if `is_for_work`.
    hold_end: float = math.inf
    # The end whose margin starts first, and when it does. `stop_at` is infinite again
    # once the recipient has been told, which sets `is_near_end`.
    known_end: KnownEnd | None = None
    stop_at: float = math.inf
    is_near_end: bool = False
    # See `_margins`. Unless a renewal is confirmed by `check_at`, the client then
    # starts a last-chance renewal or gives up the lock. Without a margin, `check_at`
    # equals `deadline`. `last_chance_renewals` counts the last-chance renewals for the
    # current lease.
    margin: float = 0.0
    check_at: float = 0.0
    last_chance_renewals: int = 0
    # The lease duration that a renewal provides.
    lease: float = 0.0
    # The `as_of` message number of the grant. Only heartbeats with a higher number
    # renew the lock. Infinite until the lock is granted on the current stream.
    granted_as_of: float = math.inf
    # True if `extend` was given a TTL. Heartbeats only confirm the TTL of the grant, so
    # such a lock needs individual `renew` calls.
    has_new_ttl: bool = False
    # True while an automatic `renew` call is queued or in flight.
    is_renewing: bool = False
    expiry_reason: str = "EXPIRED"
    # A loss that the server reported while the unlock was pending. It decides the
    # callback's result, unless the unlock response says how the lock ended.
    loss_before_unlock: LockLost | None = None
    # The other locks that the caller holds, innermost first. Cleared once this one is
    # held.
    enclosing: Sequence[Ticket] = ()
    chained: ChainRecipient | None = None

    def start_again(self) -> None:
        """Resets the ticket to a new request with a fresh request ID."""
        self.request.request_id = _process.new_id()
        self.phase = WAITING
        self.token = 0
        self.previous_outcome = _NO_OUTCOME
        self.deadline = 0.0
        self.check_at = 0.0
        self.forget_known_end()
        self.may_exist = False
        self.was_in_queue = False
        self.was_free = False
        self.expiry_reason = "EXPIRED"
        self.request.ClearField("attach")
        # An unsent acknowledgment is dropped, so no response would clear this flag.
        self.is_renewing = False

    def forget_known_end(self) -> None:
        self.hold_end = math.inf
        self.known_end = None
        self.stop_at = math.inf
        self.is_near_end = False

    def is_awaited_cancel(self) -> bool:
        """True if a chain is waiting for this request to be cancelled.

        The request's own timeouts apply to that wait.
        """
        return self.phase is UNLOCKING and self.chained is not None

    def time_left(self, now: float) -> float:
        """Returns how much time is left for a renewal to succeed."""
        return self.deadline - self.margin - now

    def fill_enclosing(self, bytes_max: int) -> None:
        """Fills the request's `enclosing` list with the innermost locks still held.

        Earlier requests in the same chain count as held, because this request is
        conditional on their grants.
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
        # Leave the field unset if empty: setting it promises the server that every
        # nested request will list this lock.
        if keys:
            self.request.enclosing.keys.extend(reversed(keys))

    def drop_enclosing(self) -> None:
        self.enclosing = ()
        self.request.ClearField("enclosing")

    def set_previous_outcome(self, wire: _messages.Outcome) -> None:
        name = _api.enum_name("OutcomeStatus", wire.status)
        self.previous_outcome = Outcome(name.removeprefix("OUTCOME_STATUS_"), wire.note)

    def depends_on_arrival(self) -> bool:
        """True for a `newest` request without a sequence number.

        The server ranks such requests by arrival, so recreating the ticket could
        replace a request that is actually newer.
        """
        return self.request.newest and not self.request.HasField("sequence")

    def has_missed_grant(self, reason: str, now: float) -> bool:
        """True if the loss only means that the grant ended before the caller got it."""
        if self.phase not in (WAITING, GRANTED):
            return False
        # Limit the retries for an uncontended lock: if its lease or `max_hold` is
        # shorter than a round trip, it would be granted and missed forever.
        if reason in ("EXPIRED", "DISCONNECTED"):
            return not self.was_free or now < self.wait_end
        if reason == "MAX_HOLD":
            return not self.was_free
        return reason == "NOT_ACKED"

    def update_wait_details(self, wire: _messages.WaitDetails) -> bool:
        """Stores the details, and returns true if they changed."""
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
        """Builds a `LockLost`. `cause` overrides the default text for `reason`."""
        text = f"lock {self.key} was lost"
        if cause := cause or _LOSS_CAUSES.get(reason):
            text += f": {cause}"
        return LockLost(reason, text)

    def overdue_error(self) -> Error:
        """Returns the error for a request that is still open long after its wait
        timeout.

        The server does not count downtime toward a wait timeout, so after an outage,
        even a healthy server reports the timeout late.
        """
        if self.phase is WAITING and self.call_id and self.has_resumed_wait:
            cause = _REFUSAL_CAUSES["WAIT_TIMEOUT"]
            text = f"lock {self.key} was not acquired: {cause}"
            return self.timeout(text)
        return no_response()

    def timeout(self, text: str) -> NotAcquired:
        """Returns the error for a timeout without a current holder from the server. It
        names the holder in the last queue update instead.
        """
        if self.blocker is None or self.token:
            return NotAcquired("WAIT_TIMEOUT", text)
        suffix = " when the request was queued or last updated"
        return _held_by("WAIT_TIMEOUT", text, self.blocker, suffix)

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
        if kind == "holder":
            self.blocker = refused.obstacle.holder
        if refused.HasField("freeze"):
            text += freeze_suffix(_freeze(refused.freeze))
        elif kind == "holder":
            return _held_by(reason, text, refused.obstacle.holder)
        elif kind == "operator":
            operator = refused.obstacle.operator
            text += f": {operator.by}: {operator.message}"
        elif reason == "WAIT_TIMEOUT":
            return self.timeout(text)
        return NotAcquired(reason, text)

    def unlock_result(
        self, call: Call, response: _messages.UnlockResponse
    ) -> Error | None:
        """Returns the error that an unlock response implies, if any.

        That is `LockLost` if the lock had ended before the unlock, or `Unavailable` if
        a job's success may not have been recorded.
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
            # If the unlock was retried, an earlier attempt may have released the lock.
            loss._is_forgotten = call.attempts <= 1
            return loss
        if call.attempts <= 1:
            return self.forgotten("DISCONNECTED")
        request = self.request
        is_job = (
            request.record_run
            or request.HasField("once")
            or request.HasField("sequence")
        )
        # An earlier attempt may have succeeded and its response been lost. But a server
        # that no longer remembers a lost lock gives the same answer.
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
    """A call to the server that is queued or in flight."""

    # `lock`, `unlock`, `renew`, `keepalive` (a no-op), or the name of a unary call.
    kind: str
    # The message. Its type depends on `kind`: `LockRequest`, `UnlockRequest` (also for
    # a keepalive), `RenewItem`, or the request of the unary call.
    body: _messages.Message
    # `None` for unary calls.
    ticket: Ticket | None = None
    # The completion callback, if a caller is waiting for `extend` or a unary call.
    done: Notify | None = None
    started: float = 0.0
    # When the latest attempt was sent. The resulting lease is measured from this time.
    sent: float = 0.0
    attempts: int = 0
    # The `run_time` since which the call has been failing or without a server.
    unserved_since: float | None = None
    # The `run_time` from which `fail_overdue` measures the call's timeout.
    unanswered_since: float = math.inf
    # The error with which the server rejected an unlock's outcome. The caller gets it
    # after the unlock has been retried without the outcome.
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


def freeze_suffix(freeze: Freeze) -> str:
    """Returns the suffix for an error message that blames a freeze."""
    return (
        f": frozen until {freeze.until:%Y-%m-%dT%H:%M:%SZ} by {freeze.by}: "
        f"{freeze.reason}"
    )


def _held_by(
    reason: str, text: str, wire: _messages.Holder, suffix: str = ""
) -> NotAcquired:
    holder = _holders.to_holder(wire)
    error = NotAcquired(reason, f"{text}: {_holders.describe(holder)}{suffix}")
    error.holder = holder
    return error


def _freeze(wire: _messages.Freeze) -> Freeze:
    until = datetime.datetime.fromtimestamp(_api.seconds(wire.until), datetime.UTC)
    return Freeze(wire.prefix, wire.is_exact, wire.by, wire.reason, until)


def _promotion(wire: _messages.Promotion) -> Promotion:
    return Promotion(wire.ticket, wire.owner, wire.by, wire.reason)


def no_response() -> Unavailable:
    return Unavailable("DEADLINE_EXCEEDED", "the server is not responding")
