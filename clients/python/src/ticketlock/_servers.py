"""Chooses the address and the connection for each call. It knows nothing about locks.

An address can be a load balancer, so a new connection to the same address can reach another server.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import SplitResult, urlsplit

import grpc

from ticketlock import _api

CALL_SECONDS = 2.0
_CHANNEL_OPTIONS = [
    # Without pings, a server that hangs and a broken network would go unnoticed.
    ("grpc.keepalive_time_ms", 3_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    ("grpc.http2.max_pings_without_data", 0),
    # A closed channel keeps trying to connect until its calls are garbage-collected, or it has been without calls for this time.
    ("grpc.client_idle_timeout_ms", 10_000),
    # Otherwise, a new channel would share the connection of an old one.
    ("grpc.use_local_subchannel_pool", 1),
]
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
        # The number of calls in progress on each channel.
        self.calls: dict[grpc.aio.Channel, int] = {}
        # Set after a failure: the address of the route that replaces this one.
        self.next_endpoint: SplitResult | None = None


class Servers:
    """The connections to one or more servers with the same store, of which one is active."""

    def __init__(self, urls: Sequence[str], metadata: list[tuple[str, str]], ca: bytes | None) -> None:
        self._metadata, self._ca = metadata, ca
        self._endpoints = list(dict.fromkeys(map(self._parse, urls)))
        self._route = Route(self._endpoints[0])
        # The active server according to a standby. It may be unreachable, so calls only go there after a successful probe.
        self._advertised: SplitResult | None = None
        # Addresses that are being probed, or were probed a moment ago.
        self._probes: dict[SplitResult, asyncio.Task[None]] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def route(self) -> Route:
        """Returns the route for the next call."""
        if self._route.next_endpoint and time.monotonic() >= self._route.created + _ROUTE_SECONDS:
            self._switch(Route(self._route.next_endpoint))
        return self._route

    @contextlib.contextmanager
    def method(self, route: Route, name: str) -> Iterator[Any]:
        """Provides a method for one call. Its connection stays open until the end of the block, even if the route is replaced."""
        channel = next((it for it, calls in route.calls.items() if calls < _CALLS_MAX), None) or self._connect(route.endpoint)
        route.calls[channel] = route.calls.get(channel, 0) + 1
        try:
            yield _api.method(channel, name)
        finally:
            route.calls[channel] -= 1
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
        self._is_closed = True
        for probe in self._probes.values():
            probe.cancel()
        await asyncio.gather(*self._probes.values(), return_exceptions=True)
        self._close_unused(self._route)
        await asyncio.gather(*self._closing)

    def _start_probe(self, endpoint: SplitResult | None) -> None:
        if endpoint and endpoint not in self._probes and not self._is_closed:
            self._probes[endpoint] = asyncio.create_task(self._probe(endpoint))

    async def _probe(self, endpoint: SplitResult) -> None:
        """Switches to this address if the active server responds there. If a standby does, probes the address that it names."""
        route = Route(endpoint)
        with contextlib.suppress(grpc.aio.AioRpcError, ValueError), self.method(route, "GetServerInfo") as method:
            info = await method(_api.GetServerInfoRequest(), timeout=CALL_SECONDS, metadata=self._metadata)
            if info and info.active:
                self._switch(route)
            elif info and info.active_server:
                self._advertised = self._parse(info.active_server)
                self._start_probe(self._advertised)
        await asyncio.sleep(_PROBE_SECONDS)
        del self._probes[endpoint]

    def _switch(self, route: Route) -> None:
        old, self._route = self._route, route
        self._close_unused(old)

    def _close_unused(self, route: Route) -> None:
        if route is self._route and not self._is_closed:
            return
        for channel in [it for it, calls in route.calls.items() if calls == 0]:
            del route.calls[channel]
            task = asyncio.create_task(channel.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def _connect(self, endpoint: SplitResult) -> grpc.aio.Channel:
        if endpoint.scheme == "https":
            return grpc.aio.secure_channel(endpoint.netloc, grpc.ssl_channel_credentials(self._ca), _CHANNEL_OPTIONS)
        return grpc.aio.insecure_channel(endpoint.netloc, _CHANNEL_OPTIONS)

    def _parse(self, url: str) -> SplitResult:
        endpoint = urlsplit(url if "://" in url else f"http://{url}")
        if endpoint.scheme not in ("http", "https") or not endpoint.hostname or not endpoint.port:
            raise ValueError(f"endpoint {url!r}: expected http://HOST:PORT or https://HOST:PORT")
        if self._metadata and endpoint.scheme == "http" and endpoint.hostname not in ("127.0.0.1", "::1", "localhost"):
            raise ValueError(f"endpoint {url!r}: the token would be sent without encryption; use https")
        return endpoint
