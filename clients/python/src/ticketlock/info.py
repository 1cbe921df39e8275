"""What the server reports about a key. Times are in seconds."""

from __future__ import annotations

import datetime
from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Holder:
    """Somebody who holds a key. `mode` is `EXCLUSIVE`, `SHARED` or `PERMITS`."""

    owner: str
    mode: str
    metadata: Mapping[str, str]
    fencing_token: int
    lease_left: float


@dataclass(frozen=True)
class Waiter:
    """Somebody who waits for a key."""

    owner: str
    mode: str
    metadata: Mapping[str, str]
    waited: float


@dataclass(frozen=True)
class LockInfo:
    """The holders of a key, and its first 100 waiters in the order of the queue."""

    holders: list[Holder]
    waiters: list[Waiter]
    waiters_total: int


@dataclass(frozen=True)
class Outcome:
    """How a holder's work has ended.

    `status` is `UNSPECIFIED`, `SUCCESS`, `FAILURE` or `LOST`.
    """

    status: str
    note: str


@dataclass(frozen=True)
class ReleaseRequest:
    """An operator asks for a lock.

    It is revoked unless it is released `within` this time.
    """

    by: str
    message: str
    within: float


@dataclass(frozen=True)
class Freeze:
    """An operator has stopped all grants for the keys with `prefix`, or only for that
    key if `is_exact`.

    `until` is in UTC.
    """

    prefix: str
    is_exact: bool
    by: str
    reason: str
    until: datetime.datetime


@dataclass(frozen=True)
class Promotion:
    """An operator has moved a ticket to the front of the queue.

    `owner` is empty if this client may not inspect the key.
    """

    ticket: int
    owner: str
    by: str
    reason: str


@dataclass(frozen=True)
class WaitDetails:
    """The freeze that keeps a request waiting, and the latest promotion in the queue
    since the request has joined it.
    """

    freeze: Freeze | None = None
    promotion: Promotion | None = None
