"""Selects the server for each connection attempt. Contains no locking logic.

An endpoint can be a load balancer, so reconnecting to it may reach a different server.
"""

from __future__ import annotations

import contextlib
import copy
import enum
from collections.abc import Sequence
from urllib.parse import SplitResult

from ticketlock._names import Resolver
from ticketlock._settings import Settings
from ticketlock.errors import Error

# A standby may name an active server that this client cannot reach. After a connection
# to that address fails, the client ignores it for this long.
_IGNORE_SECONDS = 5.0


class Failure(enum.Enum):
    """How a connection attempt failed."""

    ERROR = enum.auto()
    TIMEOUT = enum.auto()
    UNFINISHED_LOOKUP = enum.auto()


class Servers:
    """One or more servers that share a store, one of which is active."""

    def __init__(self, settings: Settings, endpoints: Sequence[SplitResult]) -> None:
        self._settings = settings
        self.endpoints = tuple(endpoints)
        self._index = 0
        # The active server according to a standby.
        self._advertised: SplitResult | None = None
        # The advertised address that failed most recently.
        self._ignored: SplitResult | None = None
        self._ignored_until = 0.0
        # The socket addresses tried so far, most recent last. `keep` removes the last
        # one.
        self.tried: dict[object, None] = {}
        self.resolver = Resolver(settings.names)

    def current(self) -> SplitResult:
        return self._advertised or self.endpoints[self._index]

    def store_id(self) -> bytes:
        """Returns the store ID from the client's latest `Welcome` from these servers.

        It is empty if there has been none.
        """
        return self._settings.store_ids.get(self.endpoints, b"")

    def set_store_id(self, store_id: bytes) -> None:
        self._settings.store_ids[self.endpoints] = store_id

    def begin_search(self) -> None:
        """Starts a new server search, in which earlier DNS results count as cached."""
        self.resolver = Resolver(self._settings.names)

    def branch(self) -> Servers:
        """Returns a copy for additional connections that starts at the same server."""
        branch = copy.copy(self)
        branch.tried = dict(self.tried)
        branch.keep()
        branch.begin_search()
        return branch

    def keep(self) -> None:
        """Makes the next attempt try the same server again."""
        if self.tried:
            self.tried = {address: None for address in list(self.tried)[:-1]}

    def fail_over(
        self, error: Error, now: float, failure: Failure = Failure.ERROR
    ) -> None:
        if self._advertised:
            if failure is not Failure.UNFINISHED_LOOKUP:
                self._ignored = self._advertised
                self._ignored_until = now + _IGNORE_SECONDS
            if failure is Failure.TIMEOUT:
                # The next endpoint may be the server that just timed out, so go back to
                # the standby first.
                self._index = (self._index - 1) % len(self.endpoints)
            self._advertised = None
            return
        source = self.current()
        self._index = (self._index + 1) % len(self.endpoints)
        named = error.metadata.get("active_server")
        if error.reason == "NOT_ACTIVE" and named:
            with contextlib.suppress(ValueError):
                endpoint = self._settings.parse_referral(named, source)
                if endpoint != self._ignored or now >= self._ignored_until:
                    self._advertised = endpoint
