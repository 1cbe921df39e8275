"""Runs a session on a stream, and replaces the stream if it fails or stays silent.

It knows nothing about the rules of locks.
"""

from __future__ import annotations

import functools
import math
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast
from urllib.parse import SplitResult

from ticketlock import _process, _sockets
from ticketlock._grpc import Channel
from ticketlock._loops import Loop, Task, Timer, Wire
from ticketlock._process import clock
from ticketlock._requests import RETRY_SECONDS
from ticketlock._servers import Servers
from ticketlock._session import STEP_SECONDS, Session
from ticketlock._settings import Settings
from ticketlock._threads import start_thread
from ticketlock.errors import Error, Unavailable

if TYPE_CHECKING:
    from ticketlock import _messages

# The run time that a server has for a connection, and for its next response.
_SILENCE_SECONDS = 2.0
# Without pings, a server that hangs and a broken network would go unnoticed between two
# heartbeats.
_PING_SECONDS = 3.0
# The minimum time between two reads of the token file.
_TOKEN_SECONDS = 1.0


@dataclass(slots=True)
class _Link:
    """An open connection: its gRPC calls, and the socket that carries them."""

    channel: Channel
    wire: Wire


class Connection:
    """Connects when its session has work.

    Call `wake` after each call of the session's `requests`.
    """

    def __init__(
        self,
        loop: Loop,
        settings: Settings,
        endpoints: Sequence[SplitResult],
        session: Session,
    ) -> None:
        self.session = session
        self.servers = Servers(settings, endpoints)
        # Called after each step.
        self.on_progress: Task | None = None
        self._loop = loop
        self._settings = settings
        self._process = _process.current()
        self._is_woken = False
        self._is_closed = False
        self._timer: Timer | None = None
        self._timer_at = math.inf
        # Identifies the attempt to connect, until its connection ends.
        self._attempt: object = None
        self._retry_at = 0.0
        self._link: _Link | None = None
        # The stream of the session, and the ids of the unary calls by their streams.
        self._stream = 0
        self._unary: dict[int, int] = {}
        self._headers: dict[str, str] = {}
        self._token_check_at = 0.0
        self._ping_at = 0.0
        # The run time since which the server has owed a response.
        self._silent_since: float | None = None

    def wake(self) -> None:
        """All calls of one turn of the loop share a message."""
        if not self._is_woken:
            self._is_woken = True
            self._loop.call_soon(self._on_woken)
        elif (
            self._link
            and self.session.renew_if_due(clock())
            and self._process == _process.current()
        ):
            # Thousands of tasks can make their calls in one turn, and no timer runs
            # until its end.
            self._send(self._link)

    def close(self, error: Exception) -> None:
        self._is_closed = True
        self._disconnect()
        self.session.requests.close(error)
        self._notify()
        if self._timer:
            self._timer.cancel()

    def on_data(self, data: bytes) -> None:
        if not self._link:
            return
        channel = self._link.channel
        now = clock()
        awaited_ping = channel.http.awaits_ping
        broken = None
        try:
            channel.receive(data)
        except Exception as error:
            # TLS, HTTP/2 and invalid messages all have their own types.
            broken = error
        if channel.responses or awaited_ping != channel.http.awaits_ping:
            self._silent_since = None
            self._ping_at = now + _PING_SECONDS
        while self._link and channel.responses:
            stream, response = channel.responses.popleft()
            self._on_response(stream, response, now)
        if self._link and self.session.requests.failure:
            self._fail(self.session.requests.failure)
        if self._link and broken:
            self._fail(self._unavailable(broken))
        self._step()

    def on_closed(self, error: Exception | None) -> None:
        self._fail(self._unavailable(error or "the connection was closed"))
        self._step()

    def _on_response(
        self, stream: int, response: _messages.Message | Error, now: float
    ) -> None:
        """The type of a message depends on its stream."""
        if stream != self._stream:
            if call_id := self._unary.pop(stream, None):
                self.session.on_unary_result(call_id, response, now)
        elif isinstance(response, Error):
            # If a proxy ends a stream that has worked, the address is probably still
            # the right one.
            is_from_proxy = response.reason in ("CANCELLED", "INTERNAL", "UNKNOWN")
            has_worked = self.session.requests.is_welcomed
            self._fail(response, keeps_server=has_worked and is_from_proxy)
        else:
            self.session.on_message(cast("_messages.SessionResponse", response), now)

    def _on_woken(self) -> None:
        self._is_woken = False
        self._step()

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        self.session.tick(clock())
        if (
            self._silent_since is not None
            and self.session.requests.run_time - self._silent_since > _SILENCE_SECONDS
        ):
            text = f"{self.servers.current().netloc} does not respond"
            self._fail(Unavailable("DEADLINE_EXCEEDED", text))
        self._step()

    def _step(self) -> None:
        """Does all that the session asks for."""
        # A forked child must not write to the connections of its parent.
        if self._is_closed or self._process != _process.current():
            return
        self._notify()
        if self._link:
            self._send(self._link)
            self._notify()
        if self.on_progress:
            self.on_progress()
        if self._is_closed:
            return
        now = clock()
        if not self._attempt and self.session.has_work() and now >= self._retry_at:
            self._connect(now)
        deadline = self.session.next_deadline(now)
        awaits_ping = self._link and self._link.channel.http.awaits_ping
        if self._attempt and (awaits_ping or self.session.expects_response()):
            if self._silent_since is None:
                self._silent_since = self.session.requests.run_time
            deadline = min(deadline, now + STEP_SECONDS)
        else:
            self._silent_since = None
            if self._link and self.session.requests.tickets:
                deadline = min(deadline, self._ping_at)
        # The timers of the loop do not count the sleep of the machine, so one that is
        # long overdue may not be about to fire.
        if deadline < self._timer_at or self._timer_at < now - _SILENCE_SECONDS:
            if self._timer:
                self._timer.cancel()
            self._timer = self._loop.call_later(deadline - now, self._on_timer)
            self._timer_at = deadline

    def _notify(self) -> None:
        notifications = self.session.notifications
        while notifications:
            notify, value = notifications.popleft()
            notify(value)

    def _send(self, link: _Link) -> None:
        channel = link.channel
        session = self.session
        now = clock()
        if now >= self._token_check_at and session.requests.is_welcomed:
            self._token_check_at = now + _TOKEN_SECONDS
            if self._settings.headers() != self._headers:
                return self._fail(
                    self._unavailable("the token has changed"), keeps_server=True
                )
        if channel.http.is_draining and session.has_unary():
            return self._fail(
                self._unavailable("the peer closes the connection"), keeps_server=True
            )
        try:
            while message := session.next_message(now):
                channel.send(self._stream, message)
            while session.has_unary() and channel.http.has_room():
                call_id, call = session.next_unary()
                stream = channel.start(call.kind, self._headers)
                self._unary[stream] = call_id
                channel.send(stream, call.body, is_last=True)
            if (
                now >= self._ping_at
                and session.requests.tickets
                and not session.expects_response()
                and not channel.http.awaits_ping
            ):
                channel.http.ping()
            data = channel.data_to_send()
        except Exception as error:
            return self._fail(self._unavailable(error))
        if data:
            link.wire.write(data)

    def _connect(self, now: float) -> None:
        attempt = object()
        self._attempt = attempt
        self._retry_at = now + RETRY_SECONDS
        endpoint = self.servers.current()
        tried = self.servers.tried

        def connect() -> None:
            try:
                tls = self._settings.tls() if endpoint.scheme == "https" else None
                connection = _sockets.connect(endpoint, tried)
            except Exception as error:
                self._loop.post(functools.partial(on_failed, error))
            else:
                if not self._loop.post(lambda: on_connected(connection, tls)):
                    connection.close()

        def on_failed(error: Exception) -> None:
            if self._attempt is attempt:
                self.on_closed(error)

        def on_connected(connection: socket.socket, tls: ssl.SSLContext | None) -> None:
            if self._attempt is attempt:
                self._open_stream(Channel(endpoint, tls), connection)
            else:
                connection.close()

        try:
            start_thread(connect, daemon=True)
        except RuntimeError as error:
            self._loop.call_soon(functools.partial(on_failed, error))

    def _open_stream(self, channel: Channel, connection: socket.socket) -> None:
        self._link = _Link(channel, self._loop.attach(connection, self))
        self._silent_since = None
        self._headers = self._settings.headers()
        self._token_check_at = clock() + _TOKEN_SECONDS
        self._stream = channel.start("Session", self._headers)
        self.session.on_stream_opened()
        self._step()

    def _fail(self, error: Error, *, keeps_server: bool = False) -> None:
        self._disconnect()
        if keeps_server:
            self.servers.keep()
        else:
            self.servers.fail_over(error, clock())
        self.session.on_stream_lost(error, clock())

    def _disconnect(self) -> None:
        if self._link:
            self._link.wire.close()
        self._link = None
        self._attempt = None
        self._silent_since = None
        self._unary.clear()

    def _unavailable(self, cause: object) -> Unavailable:
        return Unavailable("UNAVAILABLE", f"{self.servers.current().netloc}: {cause}")
