"""Chooses the address and the connection for each call. It knows nothing about locks.

An address can be a load balancer, so a new connection to the same address can reach another server.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from urllib.parse import SplitResult

from ticketlock import _api
from ticketlock._connection import CALL_SECONDS, Connection
from ticketlock._settings import Settings
from ticketlock.errors import Error

# Proxies allow about 100 concurrent calls per connection. Further calls would wait until a lock ends.
_CALLS_MAX = 90
# A route is used for at least this time, so that many failing calls do not open a connection each.
_ROUTE_SECONDS = 0.1
# The minimum time between two probes of an address. With a probe before each retry, a round-robin balancer could send all probes to the
# active server, and all retries to the standby.
_PROBE_SECONDS = 1.0


class Route:
    """Connections to one address, which are replaced together after a failure."""

    def __init__(self, endpoint: SplitResult) -> None:
        self.endpoint = endpoint
        self.created = time.monotonic()
        # The number of calls in progress on each connection.
        self.calls: dict[Connection, int] = {}
        # Set after a failure: the address of the route that replaces this one.
        self.next_endpoint: SplitResult | None = None


class Servers:
    """The connections to one or more servers with the same store, of which one is active."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._endpoints = settings, settings.endpoints
        self._route = Route(self._endpoints[0])
        # The active server according to a standby. It may be unreachable, so calls only go there after a successful probe.
        self._advertised: SplitResult | None = None
        # Addresses that are being probed, or were probed a moment ago.
        self._probes: dict[SplitResult, asyncio.Task[None]] = {}
        self.is_closed = False

    def route(self) -> Route:
        """Returns the route for the next call."""
        if self._route.next_endpoint and time.monotonic() >= self._route.created + _ROUTE_SECONDS:
            self._switch(Route(self._route.next_endpoint))
        return self._route

    @contextlib.contextmanager
    def connection(self, route: Route) -> Iterator[Connection]:
        """Provides a connection for one call. It stays open until the end of the block, even if the route is replaced."""
        available = (it for it, calls in route.calls.items() if calls < _CALLS_MAX and not it.is_draining)
        connection = next(available, None) or Connection(route.endpoint, self._settings)
        route.calls[connection] = route.calls.get(connection, 0) + 1
        try:
            yield connection
        finally:
            route.calls[connection] -= 1
            self._close_unused(route)

    def fail_over(self, failed: Route, reason: str, *, keep_address: bool = False) -> None:
        """Makes further calls use a new connection, unless another request has already done so, and looks for the active server."""
        if failed is not self._route or failed.next_endpoint:
            return
        if keep_address:
            failed.next_endpoint = failed.endpoint
            return
        index = self._endpoints.index(failed.endpoint) + 1 if failed.endpoint in self._endpoints else 0
        failed.next_endpoint = self._endpoints[index % len(self._endpoints)]
        self._start_probe(failed.endpoint if reason == "NOT_ACTIVE" else self._advertised)

    async def close(self) -> None:
        self.is_closed = True
        for probe in self._probes.values():
            probe.cancel()
        await asyncio.gather(*self._probes.values(), return_exceptions=True)
        self._close_unused(self._route)

    def _start_probe(self, endpoint: SplitResult | None) -> None:
        if endpoint and endpoint not in self._probes and not self.is_closed:
            self._probes[endpoint] = asyncio.create_task(self._probe(endpoint))

    async def _probe(self, endpoint: SplitResult) -> None:
        """Switches to this address if the active server responds there. If a standby does, probes the address that it names."""
        route = Route(endpoint)
        with contextlib.suppress(Error, OSError, ValueError), self.connection(route) as connection:
            info = await connection.call("GetServerInfo", _api.GetServerInfoRequest(), CALL_SECONDS)
            if info.active:
                self._switch(route)
            elif info.active_server:
                self._advertised = self._settings.parse(info.active_server)
                self._start_probe(self._advertised)
        await asyncio.sleep(_PROBE_SECONDS)
        del self._probes[endpoint]

    def _switch(self, route: Route) -> None:
        old, self._route = self._route, route
        self._close_unused(old)

    def _close_unused(self, route: Route) -> None:
        is_obsolete = route is not self._route or self.is_closed
        for connection in [it for it, calls in route.calls.items() if calls == 0 and (is_obsolete or it.is_draining)]:
            del route.calls[connection]
            connection.close()
