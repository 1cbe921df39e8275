"""The sans-I/O state machine of one session: its requests, locks and calls.

It has no clock, task or thread of its own. The layer above drives it as follows:

- It submits operations through `requests`: `lock`, `unlock`, `extend`, `detach`, `call`
  and `close`.
- It reports I/O through `on_stream_opened`, `on_message`, `on_stream_lost` and
  `on_unary_result`, and calls `tick` at `next_deadline`.
- After each of these calls, it runs the `notifications`, and sends whatever
  `next_message` and `next_unary` return.

See proto/writing-a-client.md for the rules, and session.proto for the protocol.

`Session` handles the stream and the timers, and owns three components that never call
back into it. `Requests` tracks each ticket and call. It shares the other two, `Outbox`
and `Leases`, with the session.

Leases are measured in real time. Server timeouts are measured in `Requests.run_time`,
which does not advance while the client is stalled.
"""

from __future__ import annotations

import math
from collections import deque

from ticketlock import _api
from ticketlock._leases import Leases
from ticketlock._outbox import Outbox
from ticketlock._requests import Notifications, Requests
from ticketlock._ticket import GIVEN_UP, UNLOCKING, Call
from ticketlock.errors import Error
lazy from ticketlock import _messages

# The tick interval while the client waits for a server. However late a tick is, it adds
# at most `_STEP_MAX_SECONDS` to `run_time`.
STEP_SECONDS = 0.1
_STEP_MAX_SECONDS = 0.12
# The extra time that the server should give a stalled client to acknowledge a grant.
# After this long, the server would close the connection anyway.
_ACK_PATIENCE_SECONDS = 15.0
# How much `run_time` passes without a response before each `probe_server` renewal.
_PROBE_SECONDS = 0.5
# The minimum interval between two scans for overdue calls.
_OVERDUE_SCAN_SECONDS = 0.5


class Session:
    def __init__(self, owner: str, timeout: float) -> None:
        # The layer above runs these after the state machine has finished a step.
        self.notifications: Notifications = deque()
        self._outbox = Outbox()
        self._leases = Leases()
        self.requests = Requests(
            self._outbox, self._leases, self.notifications, timeout
        )
        # Set by the layer above when the client begins to close.
        self.is_closing = False
        self._owner = owner
        self._store_id = b""
        self._streams = 0
        self._last_received = 0
        self._needs_hello = False
        self._needs_heartbeat = False
        # True if a turn notice has arrived since the client last sent a message.
        self._has_turn_notice = False
        # When the heartbeat in flight was sent, if there is one.
        self._heartbeat_sent: float | None = None
        self._last_tick = -math.inf
        self._overdue_scan_at = 0.0
        # The `run_time` at which `probe_server` last probed the server.
        self._probed_at = 0.0

    def has_work(self) -> bool:
        return bool(self.requests.tickets) or not self._outbox.is_empty()

    def has_unlocks(self) -> bool:
        return any(
            ticket.phase in (UNLOCKING, GIVEN_UP) for ticket in self.requests.tickets
        )

    def has_unary(self) -> bool:
        return self.requests.is_welcomed and self._outbox.has_unary()

    def has_in_flight(self) -> bool:
        """Returns true if a call on the stream has no response yet."""
        return bool(self._outbox.in_flight)

    def expects_response(self) -> bool:
        """True if the stream has a response outstanding. Ignores unary calls."""
        return (
            not self.requests.is_welcomed
            or bool(self._outbox.in_flight)
            or self._heartbeat_sent is not None
        )

    def next_deadline(self, now: float) -> float:
        next_retry = self._outbox.next_retry()
        deadline = min(self._leases.expiry_at, next_retry)
        is_waiting = next_retry < math.inf or self.requests.has_late_request
        if is_waiting or (self.expects_response() and self.has_work()):
            deadline = min(deadline, now + STEP_SECONDS)
        if self.requests.is_welcomed:
            deadline = min(deadline, self._leases.round_at)
        return deadline

    def tick(self, now: float) -> None:
        self.requests.run_time += min(now - self._last_tick, _STEP_MAX_SECONDS)
        self._last_tick = now
        for ticket in self._leases.near_end(now):
            self.requests.announce_end(ticket)
        for ticket in self._leases.expired(now):
            self.requests.give_up(ticket)
        while call := self._outbox.pop_retry(now):
            if call.ticket and call.kind == "lock":
                call.ticket.is_delayed = False
            if self.requests.is_welcomed or call.kind != "lock":
                self._outbox.add(call)
        if now >= self._overdue_scan_at:
            self._overdue_scan_at = now + _OVERDUE_SCAN_SECONDS
            self.requests.fail_overdue(now)
        self.renew_if_due(now)

    def probe_server(self, awaiting_since: float) -> None:
        """Probes an unresponsive server by renewing one lock early.

        A server with a hung disk still answers the renewal, so the client keeps the
        stream. Resuming the locks on a new stream would need the disk.
        """
        run_time = self.requests.run_time
        if run_time - max(awaiting_since, self._probed_at) >= _PROBE_SECONDS:
            self._probed_at = run_time
            if ticket := self._leases.any_renewable():
                self.requests.renew(ticket)

    def renew_if_due(self, now: float) -> bool:
        """Starts a renewal round if one is due, and returns true if it did.

        Unlike the rest of `tick`, this is safe to call before reading pending messages.
        """
        is_due = self.requests.is_welcomed and now >= self._leases.round_at
        if is_due:
            self._start_round(now)
        return is_due

    def next_message(self, now: float) -> _messages.SessionRequest | None:
        # A turn notice needs a message, even an empty one. A closing client does not
        # answer, because a final grant would block the key if the process exits.
        needs_answer = self._has_turn_notice and not self.is_closing
        has_content = self.requests.is_welcomed and (
            self._needs_heartbeat or needs_answer or self._outbox.has_batch()
        )
        if not self._needs_hello and not has_content:
            return None
        self._has_turn_notice = False
        self._outbox.last_sent += 1
        self._outbox.sent_times.append(now)
        message: _messages.SessionRequest = _api.SessionRequest(
            number=self._outbox.last_sent, seen=self._last_received
        )
        if self._needs_hello:
            self._needs_hello = False
            hello = _api.Hello(
                owner=self._owner,
                attach=self._streams,
                ack_patience=_api.duration(_ACK_PATIENCE_SECONDS),
                accepts_final_grants=True,
                accepts_turn_notices=True,
            )
            message.hello.CopyFrom(hello)
            return message
        if self._needs_heartbeat:
            message.heartbeat = True
            self._needs_heartbeat = False
            self._heartbeat_sent = now
        self._outbox.fill(message, now, self.requests.admit)
        if self.requests.tickets:
            latest = now + self._leases.interval
            self._leases.round_at = min(self._leases.round_at, latest)
        else:
            self._leases.round_at = math.inf
        return message

    def next_unary(self) -> tuple[int, Call]:
        """Returns the next unary call and its ID. Requires `has_unary`."""
        return self._outbox.next_unary()

    def on_stream_opened(self) -> None:
        self._streams += 1
        self._outbox.sent_times.clear()
        self._outbox.last_sent = 0
        self._last_received = 0
        self._needs_hello = True

    def on_message(self, message: _messages.SessionResponse, now: float) -> None:
        self._last_received = message.number
        if message.turn_notice:
            self._has_turn_notice = True
        if not self.requests.is_welcomed and message.HasField("welcome"):
            self._on_welcome(message.welcome)
        self.requests.on_events(message.events, now)
        if self._heartbeat_sent is not None and message.HasField("heartbeat"):
            self._leases.on_heartbeat(message.heartbeat, self._heartbeat_sent, now)
            self._heartbeat_sent = None

    def on_unary_result(
        self, call_id: int, result: _messages.Message | Error, now: float
    ) -> None:
        call = self._outbox.pop_unary(call_id)
        self.requests.has_progress = True
        if isinstance(result, Error):
            self.requests.on_call_error(call, result, now)
        elif call.done:
            self.notifications.append((call.done, result))

    def on_unary_displaced(self, call_id: int) -> None:
        """Resends a unary call immediately, because no server has seen it."""
        self._outbox.resend_unary(call_id)

    def on_stream_lost(self, error: Error, now: float) -> None:
        """Handles a broken stream, or a failed attempt to open one."""
        self._needs_hello = False
        self._needs_heartbeat = False
        self._heartbeat_sent = None
        self.requests.on_stream_lost(error, now)

    def _start_round(self, now: float) -> None:
        if not self.requests.tickets:
            self._leases.round_at = math.inf
            return
        allows_heartbeat, due = self._leases.start_round(now)
        self._needs_heartbeat = allows_heartbeat and self._heartbeat_sent is None
        for ticket in due:
            self.requests.renew(ticket)
        if not allows_heartbeat and not due and not self.expects_response():
            # This round sends no heartbeat or renewal, but proxies close idle streams,
            # and only a response proves that the server is alive. As a keepalive,
            # cancel a nonexistent request. Unlike `get`, that needs no additional
            # permission.
            ticket = next(iter(self.requests.tickets))
            body = _api.UnlockRequest(key=ticket.key, request_id=bytes(range(16)))
            self._outbox.add(Call("keepalive", body, ticket))

    def _on_welcome(self, welcome: _messages.Welcome) -> None:
        is_new_store = self._store_id not in (b"", welcome.store_id)
        self._store_id = welcome.store_id
        self._outbox.calls_max = max(1, welcome.calls_max)
        self._leases.interval = _api.seconds(welcome.heartbeat)
        self.requests.on_welcome(welcome, is_new_store)
