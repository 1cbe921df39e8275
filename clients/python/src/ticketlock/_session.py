"""The state machine of one session: its requests, its locks, and its calls.

It has no I/O, clock, task or thread.

The layer above calls `lock`, `unlock`, `extend`, `detach` and `call`, which are in
`_requests`. It reports `on_stream_opened`, `on_message`, `on_unary_result` and
`on_stream_lost`, and calls `tick` at `next_deadline`. After each of these, it runs the
`notifications`, and sends what `next_message` and `next_unary` return. docs/grpc.md of
the server explains the rules, and session.proto the protocol.

Leases count in real time. The patience with a server counts in `run_time`, which stands
still while the client cannot run.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from ticketlock import _api
from ticketlock._requests import Requests
from ticketlock._ticket import (
    DETACHED,
    GIVEN_UP,
    GRANTED,
    HELD,
    UNLOCKING,
    WAITING,
    Call,
)
from ticketlock.errors import Error, LockLost, Unavailable

if TYPE_CHECKING:
    from ticketlock import _messages

# While the client waits for a server, it ticks at this interval. A tick that is more
# than a little late adds no more run time.
STEP_SECONDS = 0.1
_STEP_MAX_SECONDS = 0.12
# The time for which a grant may wait for a paused client. After that, the server would
# close the connection anyway.
_ACK_PATIENCE_SECONDS = 15.0


class Session(Requests):
    def __init__(self, owner: str, timeout: float) -> None:
        super().__init__(timeout)
        self._owner = owner
        self._store_id = b""
        self._streams = 0
        self._last_sent = 0
        self._last_received = 0
        self._needs_hello = False
        self._needs_heartbeat = False
        # The time of the heartbeat that has no response yet.
        self._heartbeat_sent: float | None = None
        self._last_tick = -math.inf

    def has_work(self) -> bool:
        return bool(self.tickets) or not self._outbox.is_empty()

    def has_unlocks(self) -> bool:
        return any(ticket.phase in (UNLOCKING, GIVEN_UP) for ticket in self.tickets)

    def has_unary(self) -> bool:
        return self.is_welcomed and self._outbox.has_unary()

    def expects_response(self) -> bool:
        return (
            not self.is_welcomed
            or bool(self._outbox.in_flight)
            or self._heartbeat_sent is not None
        )

    def next_deadline(self, now: float) -> float:
        next_retry = self._outbox.next_retry()
        deadline = min(self._leases.expiry_at, next_retry)
        if next_retry < math.inf or (self.has_work() and self.expects_response()):
            deadline = min(deadline, now + STEP_SECONDS)
        if self.is_welcomed:
            deadline = min(deadline, self._leases.round_at)
        return deadline

    def tick(self, now: float) -> None:
        self.run_time += min(now - self._last_tick, _STEP_MAX_SECONDS)
        self._last_tick = now
        for ticket in self._leases.expired(now):
            self._give_up(ticket)
        while call := self._outbox.pop_retry(now):
            if call.ticket and call.kind == "lock":
                call.ticket.is_delayed = False
            if self.is_welcomed or call.kind != "lock":
                self._outbox.add(call)
        self.renew_if_due(now)

    def renew_if_due(self, now: float) -> bool:
        """The part of `tick` that needs no messages to be read first.

        Returns true if a round has started.
        """
        is_due = self.is_welcomed and now >= self._leases.round_at
        if is_due:
            self._start_round(now)
        return is_due

    def next_message(self, now: float) -> _messages.SessionRequest | None:
        has_content = self.is_welcomed and (
            self._needs_heartbeat or self._outbox.has_batch()
        )
        if not self._needs_hello and not has_content:
            return None
        self._last_sent += 1
        message: _messages.SessionRequest = _api.SessionRequest(
            number=self._last_sent, seen=self._last_received
        )
        if self._needs_hello:
            self._needs_hello = False
            hello = _api.Hello(
                owner=self._owner,
                attach=self._streams,
                ack_patience=_api.duration(_ACK_PATIENCE_SECONDS),
            )
            message.hello.CopyFrom(hello)
            return message
        if self._needs_heartbeat:
            message.heartbeat = True
            self._needs_heartbeat = False
            self._heartbeat_sent = now
        self._outbox.fill(message, now, self._admit)
        if self.tickets:
            latest = now + self._leases.interval
            self._leases.round_at = min(self._leases.round_at, latest)
        else:
            self._leases.round_at = math.inf
        return message

    def next_unary(self) -> tuple[int, Call]:
        """Returns a call and its id, if `has_unary`."""
        return self._outbox.next_unary()

    def on_stream_opened(self) -> None:
        self._streams += 1
        self._last_sent = 0
        self._last_received = 0
        self._needs_hello = True

    def on_message(self, message: _messages.SessionResponse, now: float) -> None:
        self._last_received = message.number
        if not self.is_welcomed and message.HasField("welcome"):
            self._on_welcome(message.welcome)
        for event in message.events:
            kind = event.WhichOneof("event")
            if not kind:
                continue
            call_id = event.id
            call = self._outbox.in_flight.pop(call_id, None)
            if ticket := self._attached.get(call_id):
                self._on_lock_event(ticket, call, kind, event, now)
            elif call and call.ticket:
                self._on_response(call.ticket, call, kind, event, now)
        if self._heartbeat_sent is not None and message.HasField("heartbeat"):
            self._leases.on_heartbeat(message.heartbeat, self._heartbeat_sent, now)
            self._heartbeat_sent = None

    def on_unary_result(
        self, call_id: int, result: _messages.Message | Error, now: float
    ) -> None:
        call = self._outbox.pop_unary(call_id)
        if isinstance(result, Error):
            self._on_call_error(call, result, now)
        elif call.done:
            self.notifications.append((call.done, result))

    def on_stream_lost(self, error: Error, now: float) -> None:
        """Also reports a failed attempt to open a stream.

        Requests only run out of patience here, or after an error of their own.
        """
        # A stream that has worked is opened again in any case, because there may be a
        # new token.
        is_final = not self.is_welcomed and not isinstance(error, Unavailable)
        too_large = None
        if error.reason == "MESSAGE_TOO_LARGE":
            too_large = self._outbox.on_too_large()
        self.is_welcomed = False
        self._needs_hello = False
        self._needs_heartbeat = False
        self.failure = None
        self._heartbeat_sent = None
        self._problem = str(error)
        attached = self._attached
        self._attached = {}
        for ticket in attached.values():
            ticket.call_id = 0
            ticket.granted_as_of = math.inf
            if ticket.phase is GRANTED:
                ticket.phase = WAITING
                ticket.token = 0
            elif ticket.phase is DETACHED:
                self._remove(ticket)
        # The others are created again after the next `Welcome`.
        calls = [
            call
            for call in self._outbox.take_all()
            if call.done or call.kind == "unlock"
        ]
        if not (is_final or too_large or isinstance(error, Unavailable)):
            error = Unavailable(error.reason, error._message)
        for call in calls:
            if call is too_large or is_final:
                self._fail_call(call, error)
            elif self._keeps_trying(call, error):
                self._outbox.add(call)
        if (
            too_large
            and too_large.ticket
            and too_large.kind == "lock"
            and too_large.ticket.phase is WAITING
        ):
            too_large.ticket.may_exist = False
            self._fail_request(too_large.ticket, error, now)
        waiting = [ticket for ticket in self.tickets if ticket.phase is WAITING]
        for ticket in waiting:
            if is_final or self._is_out_of_patience(ticket, now):
                self._fail_request(ticket, error, now)

    def _start_round(self, now: float) -> None:
        if not self.tickets:
            self._leases.round_at = math.inf
            return
        allows_heartbeat, due = self._leases.start_round(now)
        self._needs_heartbeat = allows_heartbeat and self._heartbeat_sent is None
        for ticket in due:
            self._renew(ticket)
        if not allows_heartbeat and not due and not self.expects_response():
            # Proxies end a stream without messages, and only a response shows that the
            # server is alive. The probe cancels a request that does not exist. Unlike
            # `get`, that needs no further permission.
            ticket = next(iter(self.tickets))
            probe = _api.UnlockRequest(key=ticket.key, request_id=bytes(range(16)))
            self._outbox.add(Call("probe", probe, ticket))

    def _on_welcome(self, welcome: _messages.Welcome) -> None:
        is_new_store = self._store_id not in (b"", welcome.store_id)
        self.is_welcomed = True
        self._store_id = welcome.store_id
        self._problem = "no server has responded in time"
        self.tickets_max = max(1, min(welcome.locks_max, welcome.waiters_max))
        self._outbox.calls_max = max(1, welcome.calls_max)
        self._leases.interval = _api.seconds(welcome.heartbeat)
        for ticket in list(self.tickets):
            ticket.is_renewing = False
            if is_new_store and ticket.token:
                text = f"the server does not know the lock {ticket.key} any more"
                self._lose(ticket, LockLost("STORE_CHANGED", text))
            elif ticket.phase in (WAITING, HELD) and not ticket.is_delayed:
                self._outbox.add(Call("lock", ticket.request, ticket))
