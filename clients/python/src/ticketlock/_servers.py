"""Chooses the address for each attempt to connect. It knows nothing about locks.

An address can be a load balancer, so a new connection to the same address can reach
another server.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Sequence
from urllib.parse import SplitResult

from ticketlock._settings import Settings
from ticketlock.errors import Error

# The address that a standby names may be unreachable from here. After a failure, it is
# ignored for this time.
_IGNORE_SECONDS = 5.0


class Servers:
    """One or more servers with the same store, of which one is active."""

    def __init__(self, settings: Settings, endpoints: Sequence[SplitResult]) -> None:
        self._settings = settings
        self._endpoints = endpoints
        self._index = 0
        # The active server according to a standby.
        self._advertised: SplitResult | None = None
        # The advertised address that has failed last.
        self._ignored: SplitResult | None = None
        self._ignored_until = 0.0
        # The IP addresses that have been tried since the last orderly end of a stream,
        # the latest one last.
        self.tried: dict[object, None] = {}

    def current(self) -> SplitResult:
        return self._advertised or self._endpoints[self._index]

    def branch(self) -> Servers:
        """Returns a copy for further connections, which begins with the same server."""
        branch = copy.copy(self)
        branch.tried = dict(self.tried)
        branch.keep()
        return branch

    def keep(self) -> None:
        """The next attempt goes to the same server."""
        if self.tried:
            self.tried = {address: None for address in list(self.tried)[:-1]}

    def fail_over(self, error: Error, now: float) -> None:
        if self._advertised:
            self._ignored = self._advertised
            self._ignored_until = now + _IGNORE_SECONDS
            self._advertised = None
            return
        source = self.current()
        self._index = (self._index + 1) % len(self._endpoints)
        named = error.metadata.get("active_server")
        if error.reason == "NOT_ACTIVE" and named:
            with contextlib.suppress(ValueError):
                endpoint = self._settings.parse_referral(named, source)
                if endpoint != self._ignored or now >= self._ignored_until:
                    self._advertised = endpoint
