"""Static types for the API's Protobuf messages, for readers and type checkers.

`_api` creates the real classes at run time, so a type checker cannot see them. These
protocols have the same names as the messages in proto/ticketlock/v1, but only the
fields that the client uses. A test compares them with the API descriptor. Enum values
are integers.

Import this module with `lazy`, because only annotations refer to it.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, MutableSequence, Sequence
from typing import Protocol


class Message(Protocol):
    """The methods common to all Protobuf messages."""

    def ByteSize(self) -> int: ...

    def ClearField(self, field_name: str) -> None: ...

    def CopyFrom[SelfT](self: SelfT, other: SelfT) -> None: ...

    def HasField(self, field_name: str) -> bool: ...

    def SerializeToString(self) -> bytes: ...

    def WhichOneof(self, oneof_group: str) -> str | None: ...


class Parser(Protocol):
    """A message class, used to parse serialized messages."""

    def FromString(self, data: bytes) -> Message: ...


class Repeated[ItemT](Protocol):
    """A repeated field that the client appends to."""

    def add(self) -> ItemT: ...


class Duration(Message, Protocol):
    seconds: int
    nanos: int


class Timestamp(Message, Protocol):
    seconds: int
    nanos: int


# What the client sends.


class SessionRequest(Message, Protocol):
    hello: Hello
    heartbeat: bool
    calls: Repeated[SessionCall]


class Hello(Message, Protocol):
    owner: str
    attach: int
    ack_patience: Duration
    accepts_final_grants: bool
    accepts_turn_notices: bool


class SessionCall(Message, Protocol):
    id: int
    lock: LockRequest
    unlock: UnlockRequest
    renew: RenewItem


class LockRequest(Message, Protocol):
    key: str
    request_id: bytes
    attach: Attach
    mode: int
    wait_timeout: Duration
    max_hold: Duration
    lock_delay: Duration
    metadata: MutableMapping[str, str]
    events: EventOptions
    newest: bool
    once: str
    record_run: bool
    enclosing: EnclosingLocks
    queues_again: bool
    if_granted: int


class EnclosingLocks(Message, Protocol):
    keys: MutableSequence[str]


class Attach(Message, Protocol):
    mode: int


class EventOptions(Message, Protocol):
    queue_updates: bool
    contended: bool


class UnlockRequest(Message, Protocol):
    fencing_token: int
    outcome: Outcome
    max_hold_reached: bool
    stopped_by_revoke: bool


class Outcome(Message, Protocol):
    status: int
    note: str


class RenewItem(Message, Protocol):
    fencing_token: int
    ttl: Duration


# What the server sends in a session.


class SessionResponse(Message, Protocol):
    number: int
    welcome: Welcome
    heartbeat: HeartbeatDone
    events: Sequence[SessionEvent]
    turn_notice: bool


class Welcome(Message, Protocol):
    store_id: bytes
    heartbeat: Duration
    locks_max: int
    waiters_max: int
    calls_max: int
    store: str


class HeartbeatDone(Message, Protocol):
    as_of: int
    not_renewed: Sequence[int]
    shorter: Sequence[ShorterLease]


class ShorterLease(Message, Protocol):
    id: int
    lease_left: Duration


class SessionEvent(Message, Protocol):
    id: int
    as_of: int
    queued: Queued
    granted: Granted
    contended: Contended
    revoke_requested: RevokeRequested
    lost: Lost
    refused: Refused
    unlock: UnlockResponse
    renew: RenewResult
    error: SessionError
    wait_details: WaitDetails
    is_final_grant: bool


class Queued(Message, Protocol):
    position: int
    holder: Holder


class Granted(Message, Protocol):
    fencing_token: int
    ttl: Duration
    max_hold_left: Duration
    lowest_valid: int
    previous_outcome: Outcome
    slot: int
    members: Sequence[str]


class Contended(Message, Protocol):
    waiters: int


class RevokeRequested(Message, Protocol):
    by: str
    reason: str
    time_left: Duration


class Lost(Message, Protocol):
    reason: int
    by: str
    message: str


class Refused(Message, Protocol):
    reason: int
    obstacle: Obstacle
    freeze: Freeze


class Obstacle(Message, Protocol):
    holder: Holder
    operator: Operator


class Operator(Message, Protocol):
    by: str
    message: str


class UnlockResponse(Message, Protocol):
    result: int
    ended_by: int
    released_by: int
    outcome_was_required: bool


class RenewResult(Message, Protocol):
    status: int
    ttl: Duration


class SessionError(Message, Protocol):
    code: int
    reason: str
    message: str
    metadata: Mapping[str, str]
    retry_after: Duration


class WaitDetails(Message, Protocol):
    freeze: Freeze
    promotion: Promotion


class Freeze(Message, Protocol):
    prefix: str
    is_exact: bool
    by: str
    reason: str
    until: Timestamp


class Promotion(Message, Protocol):
    ticket: int
    owner: str
    by: str
    reason: str


# The responses to unary calls.


class RenewResponse(Message, Protocol):
    results: Sequence[RenewResult]


class GetServerInfoResponse(Message, Protocol):
    store_id: bytes


class GetLockResponse(Message, Protocol):
    lock: LockInfo


class LockInfo(Message, Protocol):
    holders: Sequence[Holder]
    waiters: Sequence[Waiter]
    waiters_total: int


class Holder(Message, Protocol):
    owner: str
    fencing_token: int
    mode: int
    held: Duration
    lease_left: Duration
    metadata: Mapping[str, str]


class Waiter(Message, Protocol):
    owner: str
    mode: int
    waited: Duration
    metadata: Mapping[str, str]
