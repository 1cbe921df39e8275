"""A link: one TCP connection and its gRPC calls, from connecting until it is closed."""

from __future__ import annotations

import functools
import socket
import ssl
from typing import Protocol, cast

from ticketlock import _api, _remedies, _sockets
from ticketlock._grpc import Channel
from ticketlock._loops import Loop, Wire
from ticketlock._servers import Failure, Servers
from ticketlock._settings import Settings
from ticketlock._workers import start_or_borrow_thread
from ticketlock.errors import Error, Unavailable
lazy from ticketlock import _messages

OTHER_STORE = "the server at the cached address uses a different store"


class LinkOwner(Protocol):
    def link_headers(self) -> dict[str, str]:
        """Returns the headers for a link's first call, with the latest access token."""

    def on_link_progress(self, link: Link, /) -> None:
        """Called when the link has connected or received data."""

    def on_link_broken(self, link: Link, error: Unavailable, /) -> None: ...


class Link:
    """A connection to `servers.current()`. The constructor starts connecting.

    On a cached (remembered) address, `has_room` is false until the server has reported
    the known store ID. The link asks for it with `GetServerInfo`, which a standby also
    answers.
    """

    def __init__(
        self, loop: Loop, settings: Settings, servers: Servers, owner: LinkOwner
    ) -> None:
        self.endpoint = servers.current()
        # `None` until the socket is connected.
        self.channel: Channel | None = None
        # Maps stream IDs to the IDs of the unary calls in flight.
        self.calls: dict[int, int] = {}
        # Whether a session or unary call has been started on this link.
        self.is_used = False
        # The `run_time` since which a response from the peer has been outstanding.
        self.awaiting_since: float | None = None
        self._loop = loop
        self._settings = settings
        self._attempt = _sockets.Attempt(servers, settings.prefers_proxy)
        self._needs_store_id = False
        self._has_asked_store_id = False
        self._has_timed_out = False
        # Whether the peer has completed the HTTP/2 handshake by sending its SETTINGS.
        self._has_worked = False
        self._owner = owner
        self._wire: Wire | None = None
        self._is_closed = False
        try:
            start_or_borrow_thread(self._connect)
        except RuntimeError as error:
            loop.call_soon(functools.partial(self.on_closed, error))

    def has_room(self) -> bool:
        if not self.channel or self._needs_store_id:
            return False
        return self.channel.http.has_room()

    def accepts_store(self, store_id: bytes) -> bool:
        return self._attempt.required_store_id in (b"", store_id)

    def is_looking_up(self) -> bool:
        return self._attempt.is_looking_up

    def is_draining(self) -> bool:
        return self.channel is not None and self.channel.http.is_draining

    def flush(self) -> None:
        """Writes the pending output. Any exception means a broken connection."""
        if self.channel and self._wire and (data := self.channel.data_to_send()):
            self._wire.write(data)

    def close(self) -> None:
        """Closes the connection. The owner gets no more calls."""
        self._is_closed = True
        if self._wire:
            self._wire.close()

    def record_failure(self) -> None:
        if not self._has_worked:
            self._attempt.record(has_worked=False)

    def record_timeout(self) -> None:
        self._has_timed_out = True

    def failure(self) -> Failure:
        if self._has_timed_out:
            return Failure.TIMEOUT
        if self._attempt.lacks_address and not self.channel:
            return Failure.UNFINISHED_LOOKUP
        return Failure.ERROR

    def error(self, cause: object) -> Unavailable:
        text = f"{self.endpoint.netloc}: {cause}"
        if self.channel and self.channel.http.goaway:
            text += f" ({self.channel.http.goaway})"
        elif remedy := self._remedy(cause):
            text += f"; {remedy}"
        return Unavailable("UNAVAILABLE", text)

    def on_data(self, data: bytes) -> None:
        if self._is_closed or not self.channel:
            return
        channel = self.channel
        awaited_ping = channel.http.awaits_ping
        try:
            channel.receive(data)
        except Exception as error:
            # Catch everything: TLS, HTTP/2 and Protobuf errors have different types.
            return self.on_closed(error)
        if not self._has_worked and channel.http.streams_max:
            self._has_worked = True
            self._attempt.record(has_worked=True)
        if channel.responses or awaited_ping != channel.http.awaits_ping:
            self.awaiting_since = None
        if channel.http.is_draining and not self.is_used:
            return self.on_closed(None)
        if self._needs_store_id and (problem := self._check_store(channel)):
            return self.on_closed(ConnectionError(problem))
        self._owner.on_link_progress(self)

    def on_closed(self, error: Exception | None) -> None:
        if not self._is_closed:
            if isinstance(error, TimeoutError):
                self.record_timeout()
            cause = error or "the connection was closed"
            self._owner.on_link_broken(self, self.error(cause))

    def _check_store(self, channel: Channel) -> str | None:
        """Advances the store ID check. Returns an error message if it has failed."""
        if not self._has_asked_store_id and channel.http.has_room():
            self._has_asked_store_id = True
            stream = channel.start("GetServerInfo", self._owner.link_headers())
            channel.send(stream, _api.GetServerInfoRequest(), is_last=True)
        if not channel.responses:
            return None

        _, response = channel.responses.popleft()
        if isinstance(response, Error):
            return (
                "the server at the cached address did not report its store ID: "
                f"{response}"
            )
        info = cast("_messages.GetServerInfoResponse", response)
        if not self.accepts_store(info.store_id):
            return OTHER_STORE
        self._needs_store_id = False
        return None

    def _remedy(self, cause: object) -> str | None:
        """Returns a troubleshooting hint if the peer was reached but never spoke
        HTTP/2.
        """
        if not self.channel or self._has_worked:
            return None
        if self.channel.has_tls_handshake and not self._has_timed_out:
            return _remedies.SEE_SERVER_LOG
        if isinstance(cause, ssl.SSLError):
            return _remedies.for_handshake(cause)
        return _remedies.USE_HTTPS if self.endpoint.scheme == "http" else None

    def _connect(self) -> None:
        """Resolves the hostname and connects. Blocks, so it runs in its own thread."""
        try:
            tls = self._settings.tls() if self.endpoint.scheme == "https" else None
            connection = self._attempt.connect(
                lambda: self._loop.post(self._on_next_route)
            )
        except Exception as error:
            self._loop.post(functools.partial(self.on_closed, error))
        else:
            if not self._loop.post(lambda: self._on_connected(connection, tls)):
                connection.close()

    def _on_next_route(self) -> None:
        """Restarts the connect timeout for the next route (proxied or direct)."""
        self.awaiting_since = None

    def _on_connected(
        self, connection: socket.socket, tls: ssl.SSLContext | None
    ) -> None:
        if self._is_closed:
            return connection.close()
        self._needs_store_id = bool(self._attempt.required_store_id)
        self._wire = self._loop.attach(connection, self)
        try:
            self.channel = Channel(self.endpoint, tls)
        except Exception as error:
            return self.on_closed(error)
        self.awaiting_since = None
        self._owner.on_link_progress(self)
