"""The options of a request for a lock, which `ticketlock.aio.Client.lock` describes."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Mapping
from typing import Any

from ticketlock import _api
from ticketlock.errors import LockLost
from ticketlock.info import ReleaseRequest


@dataclasses.dataclass
class Options:
    key: str
    wait_timeout: float | None
    newest: bool
    ttl: float
    auto_renew: bool
    shared: bool
    permits: int | None
    capacity: int | None
    min_hold: float
    max_hold: float | None
    lock_delay: float
    metadata: Mapping[str, str] | None
    on_queued: Callable[[int], object] | None
    on_lost: Callable[[LockLost], object] | None
    on_contended: Callable[[int], object] | None
    on_release_requested: Callable[[ReleaseRequest], object] | None

    def to_request(self, owner: str) -> Any:
        has_permits = self.permits is not None or self.capacity is not None
        if self.shared and has_permits:
            raise ValueError("shared: a shared lock has no permits; remove `shared`, or `permits` and `capacity`")
        return _api.LockRequest(
            key=self.key,
            owner=owner,
            request_id=os.urandom(16),
            on_disconnect="ON_DISCONNECT_GRACE",
            client_renews=True,
            mode="LOCK_MODE_PERMITS" if has_permits else "LOCK_MODE_SHARED" if self.shared else "LOCK_MODE_EXCLUSIVE",
            permits=int(has_permits) if self.permits is None else self.permits,
            capacity=self.capacity,
            ttl=_api.duration(self.ttl),
            wait_timeout=_api.duration(self.wait_timeout),
            min_hold=_api.duration(self.min_hold),
            max_hold=_api.duration(self.max_hold),
            lock_delay=_api.duration(self.lock_delay),
            newest=self.newest,
            metadata=self.metadata,
            events={"queue_updates": self.on_queued is not None, "contended": self.on_contended is not None},
        )


def arguments(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the options among the `locals()` of a method, to pass them on."""
    return {field.name: variables[field.name] for field in dataclasses.fields(Options) if field.name in variables}
