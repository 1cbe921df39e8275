"""Data classes that describe a key's state. Durations are in seconds."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Holder:
    """A current holder of a key. `mode` is `EXCLUSIVE`, `SHARED` or `PERMITS`.

    `held` is the time since the grant.
    """

    owner: str
    mode: str
    metadata: Mapping[str, str]
    fencing_token: int
    lease_left: float
    held: float = 0.0


@dataclass(frozen=True)
class Waiter:
    """A request that is waiting in a key's queue."""

    owner: str
    mode: str
    metadata: Mapping[str, str]
    waited: float


@dataclass(frozen=True)
class LockInfo:
    """A key's current holders and its first 100 waiters, in queue order."""

    holders: list[Holder]
    waiters: list[Waiter]
    waiters_total: int


@dataclass(frozen=True)
class Outcome:
    """The result that a holder reported when it unlocked.

    `status` is `SUCCESS`, `FAILURE`, `UNSPECIFIED` (nothing was reported) or `LOST`
    (the holder lost the lock instead of releasing it).
    """

    status: str
    note: str


@dataclass(frozen=True)
class ReleaseRequest:
    """An operator's request that the holder release its lock.

    The lock is revoked if it is still held after `within` seconds.
    """

    by: str
    message: str
    within: float


@dataclass(frozen=True)
class Freeze:
    """An operator's temporary block on acquiring locks, such as a deployment freeze.

    It covers all keys that start with `prefix`. If `is_exact` is true, it covers only
    the key that equals `prefix`. Current holders keep their locks. The freeze expires
    at `until`, which is in UTC.
    """

    prefix: str
    is_exact: bool
    by: str
    reason: str
    until: datetime.datetime


@dataclass(frozen=True)
class Promotion:
    """A notice that an operator moved a request to the front of the queue.

    `ticket` is the number that the server assigned to that request. `owner` is empty if
    this client lacks permission to inspect the key.
    """

    ticket: int
    owner: str
    by: str
    reason: str


@dataclass(frozen=True)
class WaitDetails:
    """Tells a waiting request whether an operator has frozen or reordered its queue.

    Passed to the `on_wait_details` callback. `freeze` is set while an operator's freeze
    blocks your request. `promotion` is set if an operator moved a request to the front
    of the queue while you were waiting, and describes the latest move.
    """

    freeze: Freeze | None = None
    promotion: Promotion | None = None


@dataclass(frozen=True)
class Observation:
    """One event in the life of a lock request, as passed to the client's `observer`.

    Each request reports `waiting`, then either `granted` or `refused`. A granted lock
    later reports `released` or `lost`, once your code unlocks it or its block or
    callback exits. A lock that you detach reports neither.

    Attributes:
        kind: `waiting`, `granted`, `refused`, `released` or `lost`.
        fencing_token: 0 if the lock has not been granted.
        waited: The time from the start of the call until the grant or refusal. 0 for
            `waiting`.
        held: For `released` and `lost`, the time from the grant until the unlock call
            or the loss. Otherwise 0.
        result: A short constant that is suitable as a metric label. For `refused`, the
            error's `reason`, such as `WAIT_TIMEOUT`, or `CANCELLED` for a cancelled
            task. For `released`, `SUCCESS`, `FAILURE`, or `UNSPECIFIED` for an unlock
            without an outcome. For `lost`, the reason for the loss. Otherwise empty.
        blocker: For `granted` and `refused`, the holder that the request waited for, if
            any, as last reported by the server. Its owner and metadata are empty if
            this client lacks permission to inspect the key.
        metadata: Initially empty. For `waiting`, the entries that you add become part
            of the request's metadata, so you can use this as an OpenTelemetry carrier.
            The call's own `metadata` takes precedence. The client drops all your
            entries if one is not a string, or if the total exceeds 1 KiB or the
            server's limit.
    """

    kind: str
    key: str
    fencing_token: int = 0
    waited: float = 0.0
    held: float = 0.0
    result: str = ""
    blocker: Holder | None = None
    metadata: dict[str, str] = field(default_factory=dict)
