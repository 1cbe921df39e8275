"""Detects servers that a session must not use: those that are too old, and independent
servers in one endpoint list, which would each grant a lock.

A server with a file or memory store cannot have standbys, so every other endpoint must
be another address of that server.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast
from urllib.parse import SplitResult

from ticketlock import _api
from ticketlock._link import Link
from ticketlock._loops import Loop
from ticketlock._servers import Servers
from ticketlock._settings import Settings
from ticketlock.errors import Error, Unavailable
lazy from ticketlock import _messages

# The other endpoints have 0.4 s to report their store ID, so a hung endpoint delays the
# first connection that long. Counting steps keeps a blocked event loop from using up
# this time.
_STEP_SECONDS = 0.05
_STEP_COUNT = 8


def endpoints_to_check(
    servers: Servers, welcome: _messages.Welcome
) -> list[SplitResult]:
    """Returns the endpoints to ask before the session may see `welcome`.

    There are none after the client's first connection.
    """
    if servers.store_id() or welcome.store not in ("file", "memory"):
        return []
    current = _host_and_port(servers.current())
    return [it for it in servers.endpoints if _host_and_port(it) != current]


class StoreCheck:
    """Compares the store IDs of other endpoints with that of the server at `current`.

    Endpoints that fail or respond too late are ignored.
    """

    def __init__(
        self,
        loop: Loop,
        current: SplitResult,
        store_id: bytes,
        headers: dict[str, str],
        on_done: Callable[[Error | None], None],
    ) -> None:
        self._loop = loop
        self._current = current
        self._store_id = store_id
        self._headers = headers
        self._on_done = on_done
        # The links that have not responded yet.
        self._links: list[Link] = []
        self._steps_left = _STEP_COUNT
        self._timer = loop.call_later(_STEP_SECONDS, self._on_timer)

    def ask(self, settings: Settings, endpoint: SplitResult) -> None:
        servers = Servers(settings, [endpoint])
        self._links.append(Link(self._loop, settings, servers, self))

    def cancel(self) -> None:
        """Closes all links. `on_done` is not called afterwards."""
        self._timer.cancel()
        while self._links:
            self._links.pop().close()

    def link_headers(self) -> dict[str, str]:
        return self._headers

    def on_link_progress(self, link: Link) -> None:
        channel = link.channel
        if not channel:
            return
        if channel.responses:
            _, response = channel.responses.popleft()
            self._on_response(link, response)
            return

        try:
            if not link.is_used and link.has_room():
                link.is_used = True
                stream = channel.start("GetServerInfo", self._headers)
                channel.send(stream, _api.GetServerInfoRequest(), is_last=True)
            link.flush()
        except Exception:
            self._drop(link)

    def on_link_broken(self, link: Link, _error: Unavailable) -> None:
        link.record_failure()
        self._drop(link)

    def _on_response(self, link: Link, response: _messages.Message | Error) -> None:
        info = cast("_messages.GetServerInfoResponse", response)
        if isinstance(response, Error) or info.store_id == self._store_id:
            self._drop(link)
        else:
            self._finish(_different_stores(self._current, link.endpoint))

    def _drop(self, link: Link) -> None:
        link.close()
        self._links.remove(link)
        if not self._links:
            self._finish(None)

    def _on_timer(self) -> None:
        self._steps_left -= 1
        if self._steps_left:
            self._timer = self._loop.call_later(_STEP_SECONDS, self._on_timer)
        else:
            self._finish(None)

    def _finish(self, error: Error | None) -> None:
        self.cancel()
        self._on_done(error)


def server_too_old(endpoint: SplitResult) -> Error:
    return Error(
        "SERVER_TOO_OLD",
        f"the server at {_host_and_port(endpoint)} is too old for this client; "
        "upgrade the server to 0.12.0 or later",
    )


def _different_stores(first: SplitResult, second: SplitResult) -> Error:
    return Error(
        "DIFFERENT_STORES",
        f"the servers at {_host_and_port(first)} and {_host_and_port(second)} use "
        "different stores, so both could grant the same lock; configure only one of "
        "these endpoints, or give the servers a shared PostgreSQL or etcd store",
    )


def _host_and_port(endpoint: SplitResult) -> str:
    """Returns the part that all spellings of a URL share, without any password."""
    return endpoint.netloc.rpartition("@")[2].lower()
