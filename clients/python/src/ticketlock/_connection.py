"""Drives a session over a gRPC stream, and reconnects if the stream fails or the server
is unresponsive.

This module knows nothing about the locking rules.

Usually, one link (a TCP connection) carries both the session and the unary calls. If a
proxy accepts no more streams on that link, the session stays there and unary calls use
a spare link. A replaced link stays open until its unary calls are answered, because a
retried unlock may be unable to tell whether the first attempt released the lock.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import cast
from urllib.parse import SplitResult

from ticketlock import _api, _process
from ticketlock._grpc import Channel, Displaced
from ticketlock._link import OTHER_STORE, Link
from ticketlock._loops import Loop, Task, Timer
from ticketlock._names import unfinished_text
from ticketlock._process import clock
from ticketlock._requests import RETRY_SECONDS
from ticketlock._servers import Failure, Servers
from ticketlock._session import STEP_SECONDS, Session
from ticketlock._settings import Settings
from ticketlock._stalls import Stalls
from ticketlock._store_check import StoreCheck, endpoints_to_check, server_too_old
from ticketlock._tokens import LATE_TOKEN, TokenSource
from ticketlock.errors import Error, Unavailable
lazy from ticketlock import _messages

# The timeout for connecting and for a server's next response. It is measured in
# `run_time`, which excludes the client's own stalls.
_RESPONSE_TIMEOUT_SECONDS = 2.0
# The idle time before an HTTP/2 ping. Without pings, a hung server or a broken network
# would go unnoticed between heartbeats.
_PING_SECONDS = 3.0
# The start of an `authorization` header that contains a JWT.
_JWT_PREFIX = "Bearer eyJ"
# The entry in `Link.calls` for the call that checks a new JWT.
_JWT_CHECK_ID = -1


class Connection:
    """Connects one session to a server, whenever the session has tickets or calls.

    Call `wake` after every call to a method of `session.requests`.
    """

    def __init__(
        self,
        loop: Loop,
        settings: Settings,
        endpoints: Sequence[SplitResult],
        session: Session,
        timeout: float,
    ) -> None:
        self.session = session
        self.servers = Servers(settings, endpoints)
        self.stalls = Stalls()
        # Called after each step.
        self.on_progress: Task | None = None
        self._loop = loop
        self._settings = settings
        self._process = _process.current()
        self._is_woken = False
        self._is_closed = False
        self._timer: Timer | None = None
        self._timer_at = math.inf
        self._retry_at = 0.0
        # All links that are open or connecting. A tuple, so that it can be replaced
        # while a `for` loop iterates over it.
        self._links: tuple[Link, ...] = ()
        # The session's link, and its stream ID, which is 0 until the stream starts.
        self._main: Link | None = None
        self._stream = 0
        # Set while the client's first `Welcome` is held back from the session.
        self._store_check: StoreCheck | None = None
        self._spare: Link | None = None
        # Spare links select their server independently, because a proxy that is
        # shutting down keeps serving the session but rejects new connections.
        self._spare_servers = self.servers.branch()
        self._tokens = TokenSource(loop, settings, timeout, self._on_token_result)
        # The headers for unary calls, with the latest access token.
        self._headers: dict[str, str] = {}
        # The headers that the session's stream was opened with.
        self._stream_headers: dict[str, str] = {}
        # Why that stream had to be opened with an older access token, if it was.
        self._token_problem: str | None = None
        # Set while waiting to reconnect with a new access token: the `run_time` at
        # which to stop waiting. Meanwhile, nothing more is sent on the old stream.
        self._replace_at: float | None = None
        # True until the server has accepted or rejected a new JWT. Meanwhile, nothing is
        # sent on the old stream, whose own JWT may have expired.
        self._is_checking_jwt = False
        self._is_jwt_check_sent = False
        self._ping_at = 0.0

    def wake(self) -> None:
        """Schedules a step, so that the calls of one event loop iteration are batched
        into one message.
        """
        if not self._is_woken:
            self._is_woken = True
            self._loop.call_soon(self._on_woken)
        elif (
            self._stream
            and self.session.renew_if_due(clock())
            and self._process == _process.current()
        ):
            # Send due renewals now. Thousands of tasks can make calls in one event loop
            # iteration, and no timer fires until it ends.
            self._send()

    def close(self, error: Exception) -> None:
        self._is_closed = True
        self._cancel_store_check()
        for link in self._links:
            self._close_link(link)
        self._main = None
        self._stream = 0
        self.session.requests.close(error)
        self._notify()
        if self._timer:
            self._timer.cancel()

    def with_dns_status(self, text: str) -> str:
        """Extends an error message if connecting is waiting for DNS resolution.

        Callable from any thread.
        """
        host = self.servers.resolver.unfinished()
        if not host or self.session.requests.is_welcomed:
            return text
        addition = unfinished_text(host)
        return text if addition in text else f"{text}; {addition}"

    def link_headers(self) -> dict[str, str]:
        self._tokens.reload_file_for_stream(clock())
        return self._settings.headers()

    def on_link_progress(self, link: Link) -> None:
        self._read_responses(link)
        self._step()

    def on_link_broken(self, link: Link, error: Unavailable) -> None:
        self._read_responses(link)
        self._fail_link(link, error)
        self._step()

    def _read_responses(self, link: Link) -> None:
        """Dispatches the link's responses by stream, which determines their type."""
        now = clock()
        while link.channel and link.channel.responses:
            stream, response = link.channel.responses.popleft()
            if isinstance(response, Error):
                response = self._explain(response)
            if link is self._main and stream == self._stream:
                self._on_session_response(link, response, now)
            elif call_id := link.calls.pop(stream, None):
                self._on_unary_response(link, call_id, response, now)
        if self._main and self.session.requests.failure:
            self._fail_session(self.session.requests.failure)

    def _explain(self, error: Error) -> Error:
        """Makes the rejection of an older access token retryable, because the token
        function or a slow token file may still supply a valid one.
        """
        problem = (
            self._tokens.problem or self._token_problem or self._tokens.file_problem
        )
        if problem and error.reason == "UNAUTHENTICATED":
            text = f"{problem}, and the server rejected the previous token"
            return Unavailable("UNAVAILABLE", text)
        return error

    def _on_session_response(
        self, link: Link, response: _messages.Message | Error, now: float
    ) -> None:
        if isinstance(response, Error):
            # If a proxy terminates a stream that was working, the server's address is
            # probably still correct.
            is_from_proxy = response.reason in ("CANCELLED", "INTERNAL", "UNKNOWN")
            has_worked = self.session.requests.is_welcomed
            self._fail_session(response, keeps_server=has_worked and is_from_proxy)
            return

        message = cast("_messages.SessionResponse", response)
        if not self.session.requests.is_welcomed and message.HasField("welcome"):
            # Check the store ID again: a proxy may route the session to a different
            # server than the link's `GetServerInfo` call.
            if not link.accepts_store(message.welcome.store_id):
                return self._fail_session(link.error(OTHER_STORE))
            # A server that omits `store` may ignore options such as `permits`.
            if not message.welcome.store:
                error = server_too_old(link.endpoint)
                return self._fail_session(error, keeps_server=True)
            # Order: compare the stores before the session sees the `Welcome`, which
            # makes it send its lock requests.
            if others := endpoints_to_check(self.servers, message.welcome):
                return self._start_store_check(message, others)
            self.servers.set_store_id(message.welcome.store_id)
        self._ping_at = now + _PING_SECONDS
        self.session.on_message(message, now)

    def _start_store_check(
        self, message: _messages.SessionResponse, others: Sequence[SplitResult]
    ) -> None:
        self._store_check = StoreCheck(
            self._loop,
            self.servers.current(),
            message.welcome.store_id,
            self._stream_headers,
            functools.partial(self._on_store_checked, message),
        )
        for endpoint in others:
            self._store_check.ask(self._settings, endpoint)

    def _on_store_checked(
        self, message: _messages.SessionResponse, error: Error | None
    ) -> None:
        self._store_check = None
        if error:
            self._fail_session(error, keeps_server=True)
        elif self._main:
            self.servers.set_store_id(message.welcome.store_id)
            self._main.awaiting_since = None
            self._on_session_response(self._main, message, clock())
        self._step()

    def _cancel_store_check(self) -> None:
        if self._store_check:
            self._store_check.cancel()
            self._store_check = None

    def _on_unary_response(
        self, link: Link, call_id: int, response: _messages.Message | Error, now: float
    ) -> None:
        if isinstance(response, Displaced) and call_id != _JWT_CHECK_ID:
            return self.session.on_unary_displaced(call_id)
        if link is self._spare and isinstance(response, Unavailable):
            # A load balancer may have routed this link to a standby.
            self._spare = None
            self._spare_servers.fail_over(response, now)
        self._on_unary_result(call_id, response, now)

    def _on_unary_result(
        self, call_id: int, response: _messages.Message | Error, now: float
    ) -> None:
        if call_id != _JWT_CHECK_ID:
            return self.session.on_unary_result(call_id, response, now)
        if self._is_checking_jwt and not isinstance(response, Error):
            self._plan_reconnect()
        self._end_jwt_check()

    def _on_token_result(self) -> None:
        self._notice_new_token(clock())
        self._step()

    def _on_woken(self) -> None:
        self._is_woken = False
        self._step()

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        now = clock()
        # Start measuring from now, to also detect a stall during this step, which sets
        # the next timer.
        self.stalls.expect_turn(now, now)
        self.session.tick(now)
        requests = self.session.requests
        if not requests.is_welcomed and self.servers.resolver.has_slow_lookup():
            requests.awaited_lookup_at = requests.run_time
        for link in self._links:
            if link.is_looking_up():
                link.awaiting_since = None
            elif (
                link.awaiting_since is not None
                and requests.run_time - link.awaiting_since > _RESPONSE_TIMEOUT_SECONDS
            ):
                self._on_unresponsive(link)
        if self._main and self._main.awaiting_since is not None:
            self.session.probe_server(self._main.awaiting_since)
        self._step()
        self.stalls.expect_turn(self._timer_at, clock())

    def _on_unresponsive(self, link: Link) -> None:
        text = f"{link.endpoint.netloc} is not responding"
        if link is self._main and not self._stream and link.has_room():
            text = LATE_TOKEN
        else:
            link.record_timeout()
        self._fail_link(link, Unavailable("DEADLINE_EXCEEDED", text))

    def _step(self) -> None:
        """Runs the session's notifications, sends its messages, connects if needed, and
        sets the timer.
        """
        # A forked child must not write to the connections of its parent.
        if self._is_closed or self._process != _process.current():
            return
        self._notify()
        self._send()
        # Sending can end a request or a call, which queues more notifications.
        if self.session.notifications:
            self._notify()
        if self.on_progress:
            self.on_progress()
        if self._is_closed:
            return
        now = clock()
        if not self._main and self.session.has_work() and now >= self._retry_at:
            self._retry_at = now + RETRY_SECONDS
            self._tokens.prepare_stream(now)
            self._main = self._open_link(self.servers)
        self._set_timer(now)

    def _set_timer(self, now: float) -> None:
        deadline = self.session.next_deadline(now)
        for link in self._links:
            if self._expects_response(link):
                if link.awaiting_since is None:
                    link.awaiting_since = self.session.requests.run_time
                deadline = min(deadline, now + STEP_SECONDS)
            else:
                link.awaiting_since = None
                if link is self._main and self.session.requests.tickets:
                    deadline = min(deadline, self._ping_at)
        # Also reset a timer that is long overdue. The event loop's timers do not
        # advance while the machine is suspended, so it may not be about to fire.
        if (
            deadline < self._timer_at
            or self._timer_at < now - _RESPONSE_TIMEOUT_SECONDS
        ):
            if self._timer:
                self._timer.cancel()
            self._timer = self._loop.call_later(deadline - now, self._on_timer)
            self._timer_at = deadline
            self.stalls.expect_turn(deadline, now)

    def _expects_response(self, link: Link) -> bool:
        if link.calls or (link.channel and link.channel.http.awaits_ping):
            return True
        if link is self._main:
            return self.session.expects_response()
        return not link.has_room()

    def _notify(self) -> None:
        notifications = self.session.notifications
        while notifications:
            notify, value = notifications.popleft()
            notify(value)

    def _send(self) -> None:
        now = clock()
        if now >= self._tokens.check_at and self.session.requests.is_welcomed:
            self._tokens.check(now)
            self._tokens.reload_file()
            self._notice_new_token(now)
        self._reconnect_for_new_token(now)
        if self._spare and self._spare.is_draining():
            self._spare = None
            self._spare_servers.keep()
        has_unary = self.session.has_unary() or self._is_checking_jwt
        if has_unary and not self._spare and self._needs_spare():
            self._spare = self._open_link(self._spare_servers)
        for link in self._links:
            if link is not self._main and link is not self._spare and not link.calls:
                self._close_link(link)
            elif link.channel:
                try:
                    if link is self._main:
                        self._send_session(link, link.channel, now)
                    if has_unary and link in (self._main, self._spare):
                        self._send_unary(link, link.channel)
                    link.flush()
                except Exception as error:
                    self._fail_link(link, link.error(error))

    def _notice_new_token(self, now: float) -> None:
        self._headers = self._settings.headers()
        if not self._main or not self._stream or self._headers == self._stream_headers:
            return
        if self._replace_at is not None or not self._tokens.allows_change(now):
            return
        # The server may be unable to fetch a new JWT's signing key, whereas the open
        # stream keeps its locks even after its own JWT has expired.
        is_jwt = self._headers.get("authorization", "").startswith(_JWT_PREFIX)
        if is_jwt and self.session.requests.is_welcomed:
            self._is_checking_jwt = True
        else:
            self._plan_reconnect()

    def _plan_reconnect(self) -> None:
        self._replace_at = self.session.requests.run_time + _RESPONSE_TIMEOUT_SECONDS

    def _end_jwt_check(self) -> None:
        if self._is_checking_jwt:
            self._tokens.postpone_check(clock())
        self._is_checking_jwt = False
        self._is_jwt_check_sent = False

    def _reconnect_for_new_token(self, now: float) -> None:
        """Reconnects if the access token has changed. First waits for the responses in
        flight, because only they can acknowledge a job's success.
        """
        if not self._main or self._replace_at is None:
            return
        is_overdue = self.session.requests.run_time >= self._replace_at
        if is_overdue or not self.session.has_in_flight():
            self._tokens.on_change(now)
            error = self._main.error("reconnecting because the access token changed")
            self._fail_session(error, keeps_server=True)

    def _needs_spare(self) -> bool:
        if not self._main or not self._main.channel:
            return False
        http = self._main.channel.http
        return http.is_draining or http.streams_max <= 1

    def _send_unary(self, link: Link, channel: Channel) -> None:
        if self._is_checking_jwt and not self._is_jwt_check_sent and link.has_room():
            self._is_jwt_check_sent = True
            stream = channel.start("GetServerInfo", self._headers)
            link.is_used = True
            link.calls[stream] = _JWT_CHECK_ID
            channel.send(stream, _api.GetServerInfoRequest(), is_last=True)
        while self.session.has_unary() and link.has_room():
            call_id, call = self.session.next_unary()
            stream = channel.start(call.kind, self._headers)
            link.is_used = True
            link.calls[stream] = call_id
            channel.send(stream, call.body, is_last=True)

    def _send_session(self, link: Link, channel: Channel, now: float) -> None:
        session = self.session
        if self._replace_at is not None or self._is_checking_jwt:
            return
        if not self._stream:
            if not link.has_room() or self._tokens.delays_stream(now):
                return
            self._token_problem = self._tokens.stream_problem()
            if self._token_problem and not self._settings.token_of_function:
                raise ConnectionError(self._token_problem)
            self._headers = self.link_headers()
            self._stream_headers = self._headers
            self._stream = channel.start("Session", self._headers)
            link.is_used = True
            # Time spent waiting for the access token does not count towards the
            # server's response timeout.
            link.awaiting_since = None
            self._spare_servers = self.servers.branch()
            session.on_stream_opened()
        while message := session.next_message(now):
            channel.send(self._stream, message)
        if (
            now >= self._ping_at
            and session.requests.tickets
            and not self._expects_response(link)
        ):
            self._ping_at = now + _PING_SECONDS
            channel.http.ping()

    def _open_link(self, servers: Servers) -> Link:
        link = Link(self._loop, self._settings, servers, self)
        self._links += (link,)
        return link

    def _close_link(self, link: Link) -> None:
        link.close()
        self._links = tuple(other for other in self._links if other is not link)

    def _fail_link(self, link: Link, error: Unavailable) -> None:
        now = clock()
        link.record_failure()
        self._close_link(link)
        for call_id in link.calls.values():
            self._on_unary_result(call_id, error, now)
        if link is self._main:
            self._fail_session(error)
        elif link is self._spare:
            self._spare = None
            self._spare_servers.fail_over(error, now, link.failure())
            self._end_jwt_check()
            # Fail this attempt of the calls that were waiting for the link, so that
            # they retry after a delay and eventually time out.
            while not link.is_used and self.session.has_unary():
                call_id, _ = self.session.next_unary()
                self.session.on_unary_result(call_id, error, now)

    def _fail_session(self, error: Error, *, keeps_server: bool = False) -> None:
        """Abandons the session's stream and selects the server for the next attempt.

        The next step closes the links that have no unary calls in flight.
        """
        self._cancel_store_check()
        failure = self._main.failure() if self._main else Failure.ERROR
        if self._main and self._main.channel:
            self._main.channel.http.cancel(self._stream)
        self._main = None
        self._stream = 0
        self._replace_at = None
        self._end_jwt_check()
        self._spare = None
        if keeps_server:
            self.servers.keep()
        else:
            self.servers.fail_over(error, clock(), failure)

        if self.session.requests.is_welcomed:
            self.servers.begin_search()
        elif isinstance(error, Unavailable):
            error = error._with_message(self.with_dns_status(error._message))
        self.session.on_stream_lost(error, clock())
