"""The state machine of one session: its requests, its locks, and its calls. It has no I/O, clock, task or thread.

The layer above calls `lock`, `unlock`, `extend`, `detach` and `call`. It reports `on_stream_opened`, `on_message`, `on_unary_result` and
`on_stream_lost`, and calls `tick` at `next_deadline`. After each of these, it runs the `notifications`, and sends what `next_message` and
`next_unary` return. docs/clients.md of the server explains the rules, and session.proto the protocol.

Leases count in real time. The patience with a server counts in `run_time`, which stands still while the client cannot run.
"""

from __future__ import annotations

import math
import random
from collections import deque
from typing import Any

from ticketlock import _api
from ticketlock._leases import Leases
from ticketlock._outbox import Outbox
from ticketlock._ticket import Call, Done, Phase, Ticket
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable, _from_status
from ticketlock.info import ReleaseRequest

RETRY_SECONDS = 0.2
# While the client waits for a server, it ticks at this interval. A tick that is more than a little late adds no more run time.
STEP_SECONDS, _STEP_MAX_SECONDS = 0.1, 0.12
# The maximum time until the first server responds to a request.
_CONNECT_SECONDS = 5.0
# Without a server, a request with a wait timeout fails this long after its timeout. This is enough to try a second server.
_EXTRA_SECONDS = 3.0
# The time for which a grant may wait for a paused client. After that, the server would close the connection anyway.
_ACK_PATIENCE_SECONDS = 15.0
# Unlike the default generator, this one does not depend on a seed of the application.
_random = random.SystemRandom()


class Session:
    def __init__(self, owner: str, timeout: float, tickets_max: float = math.inf) -> None:
        # Functions of the layer above with their arguments.
        self.notifications: deque[tuple[Done, Any]] = deque()
        self.run_time = 0.0
        self.is_welcomed = False
        # Set if the stream must be replaced.
        self.failure: Error | None = None
        # From `Welcome`.
        self.tickets_max = tickets_max
        # In the order of their requests.
        self.tickets: dict[Ticket, None] = {}
        self._owner, self._timeout = owner, timeout
        self._outbox, self._leases = Outbox(), Leases()
        # The tickets that belong to the stream, by the ids of their `lock` calls.
        self._attached: dict[int, Ticket] = {}
        self._store_id = b""
        self._streams = self._last_sent = self._last_received = 0
        self._needs_hello = self._needs_heartbeat = False
        # The time of the heartbeat that has no response yet.
        self._heartbeat_sent: float | None = None
        self._last_tick = -math.inf
        # Why there is no stream, for the message of a loss.
        self._problem = "no server has responded in time"

    def has_work(self) -> bool:
        return bool(self.tickets) or not self._outbox.is_empty()

    def has_unlocks(self) -> bool:
        return any(ticket.phase in (Phase.UNLOCKING, Phase.GIVEN_UP) for ticket in self.tickets)

    def has_unary(self) -> bool:
        return self.is_welcomed and self._outbox.has_unary()

    def expects_response(self) -> bool:
        return not self.is_welcomed or bool(self._outbox.in_flight) or self._heartbeat_sent is not None

    def lock(self, ticket: Ticket) -> None:
        self.tickets[ticket] = None
        ticket.unserved_since = None if self.is_welcomed else self.run_time
        if self.is_welcomed:
            self._outbox.add(Call("lock", ticket.request, ticket))

    def unlock(self, ticket: Ticket, outcome: Any, now: float) -> None:
        """Releases a lock, or cancels a request. From now on, only the response tells whether the lock was lost."""
        if ticket.phase not in (Phase.WAITING, Phase.GRANTED, Phase.HELD):
            return
        if not ticket.may_exist:
            return self._end(ticket, ticket.observer.on_unlocked, None)
        token = ticket.token if ticket.phase is Phase.HELD else 0
        ticket.phase = Phase.UNLOCKING
        self._leases.remove(ticket)
        body = _api.UnlockRequest(key=ticket.key, fencing_token=token, request_id=ticket.request.request_id, outcome=outcome)
        self._add(Call("unlock", body, ticket, started=now))

    def extend(self, ticket: Ticket, ttl: float | None, done: Done) -> None:
        """`done` also gets `None` if the lock ends before the response."""
        ticket.has_new_ttl |= ttl is not None
        self._add(Call("renew", _api.RenewItem(key=ticket.key, fencing_token=ticket.token, ttl=_api.duration(ttl)), ticket, done))

    def detach(self, ticket: Ticket) -> None:
        if ticket.call_id:
            ticket.phase = Phase.DETACHED
            self._leases.exclude(ticket)
        else:
            self._remove(ticket)

    def call(self, name: str, request: Any, done: Done) -> None:
        """Repeats a unary call until a server answers. Unlike the calls of a session, it can concern the locks of any owner."""
        self._add(Call(name, request, None, done))

    def close(self, error: Exception) -> None:
        """Fails the calls that are left."""
        calls = self._outbox.take_all() + self._outbox.take_delayed()
        self.notifications.extend((call.done, error) for call in calls if call.done)
        self.notifications.extend((it.observer.on_unlocked, error) for it in self.tickets if it.phase is Phase.UNLOCKING)

    def next_deadline(self, now: float) -> float:
        is_waiting = self._outbox.next_retry() < math.inf or (self.has_work() and self.expects_response())
        deadline = min(self._leases.expiry_at, self._outbox.next_retry(), now + STEP_SECONDS if is_waiting else math.inf)
        return min(deadline, self._leases.round_at) if self.is_welcomed else deadline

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
        if self.is_welcomed and now >= self._leases.round_at:
            self._start_round(now)

    def next_message(self, now: float) -> Any:
        """Returns the next `SessionRequest`, or `None`."""
        if not (self._needs_hello or (self.is_welcomed and (self._needs_heartbeat or self._outbox.has_batch()))):
            return None
        self._last_sent += 1
        message = _api.SessionRequest(number=self._last_sent, seen=self._last_received)
        if self._needs_hello:
            self._needs_hello = False
            message.hello.CopyFrom(_api.Hello(owner=self._owner, attach=self._streams))  #ACK
            return message
        if self._needs_heartbeat:
            message.heartbeat, self._needs_heartbeat, self._heartbeat_sent = True, False, now
        self._outbox.fill(message, now, self._admit)
        self._leases.round_at = min(self._leases.round_at, now + self._leases.interval) if self.tickets else math.inf
        return message

    def next_unary(self) -> tuple[int, Call]:
        """Returns a call and its id, if `has_unary`."""
        return self._outbox.next_unary()

    def on_stream_opened(self) -> None:
        self._streams += 1
        self._last_sent = self._last_received = 0
        self._needs_hello = True

    def on_message(self, message: Any, now: float) -> None:
        self._last_received = message.number
        if not self.is_welcomed and message.HasField("welcome"):
            self._on_welcome(message.welcome)
        for event in message.events:
            if not (kind := event.WhichOneof("event")):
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

    def on_unary_result(self, call_id: int, result: Any, now: float) -> None:
        call = self._outbox.pop_unary(call_id)
        if isinstance(result, Error):
            self._on_call_error(call, result, now)
        elif call.done:
            self.notifications.append((call.done, result))

    def on_stream_lost(self, error: Error, now: float) -> None:
        """Also reports a failed attempt to open a stream. Requests only run out of patience here, or after an error of their own."""
        # A stream that has worked is opened again in any case, because there may be a new token.
        is_final = not self.is_welcomed and not isinstance(error, Unavailable)
        too_large = self._outbox.on_too_large() if error.reason == "MESSAGE_TOO_LARGE" else None
        self.is_welcomed = self._needs_hello = self._needs_heartbeat = False
        self.failure, self._heartbeat_sent, self._problem = None, None, str(error)
        attached, self._attached = self._attached, {}
        for ticket in attached.values():
            ticket.call_id, ticket.granted_as_of = 0, math.inf
            if ticket.phase is Phase.GRANTED:
                ticket.phase, ticket.token = Phase.WAITING, 0
            elif ticket.phase is Phase.DETACHED:
                self._remove(ticket)
        # The others are created again after the next `Welcome`.
        calls = [call for call in self._outbox.take_all() if call.done or call.kind == "unlock"]
        error = error if is_final or too_large or isinstance(error, Unavailable) else Unavailable(error.reason, error._message)
        for call in calls:
            if call is too_large or is_final:
                self._fail_call(call, error)
            elif self._keeps_trying(call, error):
                self._outbox.add(call)
        if too_large and too_large.ticket and too_large.kind == "lock" and too_large.ticket.phase is Phase.WAITING:
            too_large.ticket.may_exist = False
            self._fail_request(too_large.ticket, error, now)
        for ticket in [it for it in self.tickets if it.phase is Phase.WAITING]:
            if is_final or self._is_out_of_patience(ticket, now):
                self._fail_request(ticket, error, now)

    def _add(self, call: Call) -> None:
        call.unserved_since = None if self.is_welcomed else self.run_time
        self._outbox.add(call)

    def _admit(self, call: Call, call_id: int, now: float) -> bool:
        """Prepares a call for sending. Returns false to drop it."""
        if call.is_obsolete():
            if call.done:
                self.notifications.append((call.done, None))
            return False
        if call.kind != "lock" or not (ticket := call.ticket):
            return True
        if not ticket.may_exist and len(self._attached) >= self.tickets_max:
            self._end(ticket, ticket.observer.on_overflow, None)
            return False
        if 0 < ticket.wait_timeout < math.inf:
            # With a timeout of 0, the reason of a refusal would be another one.
            ticket.request.wait_timeout.CopyFrom(_api.duration(max(0.001, ticket.wait_end - now)))
        if ticket.phase is Phase.HELD:
            ticket.request.attach.mode = _api.ATTACH_ONLY
        # The outbox counts this attempt. So the number is 1 if, and only if, no server can know the request yet.
        call.attempts = int(ticket.may_exist)
        self._attached[call_id], ticket.call_id, ticket.may_exist = ticket, call_id, True
        return True

    def _start_round(self, now: float) -> None:
        if not self.tickets:
            self._leases.round_at = math.inf
            return
        allows_heartbeat, due = self._leases.start_round(now)
        self._needs_heartbeat = allows_heartbeat and self._heartbeat_sent is None
        for ticket in due:
            self._renew(ticket)
        if not allows_heartbeat and not due and not self.expects_response():
            # Proxies end a stream without messages, and only a response shows that the server is alive. The probe cancels a request that
            # does not exist. Unlike `get`, that needs no further permission.
            ticket = next(iter(self.tickets))
            self._outbox.add(Call("probe", _api.UnlockRequest(key=ticket.key, request_id=bytes(range(16))), ticket))

    def _renew(self, ticket: Ticket) -> None:
        ticket.is_renewing = True
        self._outbox.add(Call("renew", _api.RenewItem(key=ticket.key, fencing_token=ticket.token), ticket))

    def _on_welcome(self, welcome: Any) -> None:
        is_new_store = self._store_id not in (b"", welcome.store_id)
        self.is_welcomed, self._store_id, self._problem = True, welcome.store_id, "no server has responded in time"
        self.tickets_max = max(1, min(welcome.locks_max, welcome.waiters_max))
        self._outbox.calls_max = max(1, welcome.calls_max)
        self._leases.interval = _api.seconds(welcome.heartbeat)
        for ticket in list(self.tickets):
            ticket.is_renewing = False
            if is_new_store and ticket.token:
                self._lose(ticket, LockLost("STORE_CHANGED", f"the server does not know the lock {ticket.key} any more"))
            elif ticket.phase in (Phase.WAITING, Phase.HELD) and not ticket.is_delayed:
                self._outbox.add(Call("lock", ticket.request, ticket))

    def _on_lock_event(self, ticket: Ticket, call: Call | None, kind: str, event: Any, now: float) -> None:
        """`call` is only set for the first event on a stream."""
        if kind in ("unlocked", "lost", "refused", "error"):
            del self._attached[ticket.call_id]
            ticket.call_id, ticket.granted_as_of = 0, math.inf
            if ticket.phase is not Phase.UNLOCKING:
                self._on_last_event(ticket, call, kind, event, now)
        elif ticket.phase not in (Phase.WAITING, Phase.GRANTED, Phase.HELD):
            return
        elif kind == "granted":
            self._on_granted(ticket, call, event, now)
        elif kind == "queued":
            ticket.was_served, ticket.unserved_since = True, None
            self.notifications.append((ticket.observer.on_queued, event.queued.position))
        elif kind == "contended":
            self.notifications.append((ticket.observer.on_contended, event.contended.waiters))
        elif kind == "revoke_requested":
            asked = event.revoke_requested
            request = ReleaseRequest(asked.by, asked.reason, _api.seconds(asked.time_left))
            self.notifications.append((ticket.observer.on_release_requested, request))

    def _on_granted(self, ticket: Ticket, call: Call | None, event: Any, now: float) -> None:
        granted = event.granted
        length = _api.seconds(granted.ttl)
        ticket.was_served, ticket.unserved_since, ticket.granted_as_of = True, None, event.as_of
        if not ticket.has_new_ttl:
            ticket.lease = length
        if ticket.phase is Phase.HELD:
            # A repeated request renews the lock.
            if call and ticket.auto_renew:
                self._leases.confirm(ticket, call.sent, length, now)
                self._leases.plan_round(ticket, now)
            return
        ticket.phase, ticket.token = Phase.GRANTED, granted.fencing_token
        ticket.slot = granted.slot if granted.HasField("slot") else None
        # Only a grant that answers the first attempt needs no acknowledgement.
        if call and call.attempts == 1:
            self._leases.confirm(ticket, call.sent, length, now)
        self._hand_over(ticket, now)

    def _hand_over(self, ticket: Ticket, now: float) -> None:
        """Gives a grant to the caller if its lease is certain. Otherwise, asks for a lease, which also acknowledges the grant."""
        if ticket.deadline <= now:
            return self._renew(ticket)
        ticket.phase = Phase.HELD
        self._leases.add(ticket)
        self._leases.plan_round(ticket, now)
        self.notifications.append((ticket.observer.on_answer, None))

    def _on_last_event(self, ticket: Ticket, call: Call | None, kind: str, event: Any, now: float) -> None:
        if kind == "error" and ticket.phase in (Phase.WAITING, Phase.GRANTED, Phase.HELD):
            self._on_lock_error(ticket, call is not None and call.attempts == 1, self._error(event), now)
        elif kind == "error" and ticket.phase is Phase.GIVEN_UP:
            return
        elif kind == "lost":
            self._lose(ticket, ticket.loss(event.lost))
        elif kind == "unlocked":
            self._lose(ticket, ticket.unlocked_by_other())
        elif ticket.phase is Phase.WAITING:
            self._end(ticket, ticket.observer.on_answer, ticket.refusal(event.refused))
        else:
            self._lose(ticket, LockLost("EXPIRED", f"the lock {ticket.key} has ended while the connection was lost"))

    def _on_lock_error(self, ticket: Ticket, was_new: bool, error: Error, now: float) -> None:
        if ticket.phase is Phase.GRANTED:
            ticket.phase, ticket.token = Phase.WAITING, 0
        # A key only moves to another partition when it has no tickets.
        if (was_new and not isinstance(error, Unavailable)) or (error.reason == "WRONG_PARTITION" and ticket.phase is Phase.WAITING):
            ticket.may_exist = False
        pause = RETRY_SECONDS
        if ticket.phase is Phase.HELD:
            # The lease continues, whatever the error.
            self._problem = str(error)
        elif isinstance(error, Unavailable):
            if self._is_out_of_patience(ticket, now):
                return self._fail_request(ticket, error, now)
        else:
            # The random part keeps the clients from coming back together.
            pause = (error.retry_after or 0) * _random.uniform(1, 1.5)
            if error.retry_after is None or now + pause >= ticket.wait_end:
                return self._fail_request(ticket, error, now)
            ticket.was_served, ticket.unserved_since = True, None
        ticket.is_delayed = True
        self._outbox.add_later(Call("lock", ticket.request, ticket), now + pause)

    def _on_response(self, ticket: Ticket, call: Call, kind: str, event: Any, now: float) -> None:
        if call.kind == "renew" and not call.done:
            ticket.is_renewing = False
        if call.kind == "probe":
            return
        if call.is_obsolete():
            if call.done:
                self.notifications.append((call.done, None))
        elif kind == "error":
            self._on_call_error(call, self._error(event), now)
        elif kind == "unlock":
            self._end(ticket, ticket.observer.on_unlocked, call.refusal or ticket.unlock_result(call, event.unlock))
        elif kind == "renew":
            self._on_renewed(ticket, call, event.renew, now)

    def _on_renewed(self, ticket: Ticket, call: Call, result: Any, now: float) -> None:
        error = None
        if result.status == _api.INVALID_TTL:
            error = invalid_ttl(_api.seconds(call.body.ttl))
        elif result.status != _api.RENEWED:
            # If there is another reason, it has arrived before as an event.
            self._lose(ticket, LockLost(ticket.expiry_reason, f"the lock {ticket.key} has ended"))
        else:
            if call.body.HasField("ttl"):
                ticket.ttl = ticket.lease = _api.seconds(call.body.ttl)
            self._leases.confirm(ticket, call.sent, _api.seconds(result.ttl), now)
            if ticket.phase is Phase.GRANTED:
                self._hand_over(ticket, now)
            elif call.done:
                self._leases.plan_round(ticket, now)
        if call.done:
            self.notifications.append((call.done, error))

    def _on_call_error(self, call: Call, error: Error, now: float) -> None:
        if call.ticket and call.kind == "renew" and not call.done:
            self._problem = str(error)
            if call.ticket.phase is Phase.HELD:
                self._leases.plan_round(call.ticket, now)
            elif isinstance(error, Unavailable) and not self._is_out_of_patience(call.ticket, now):
                self._outbox.add_later(call, now + RETRY_SECONDS)
            else:
                self._fail_request(call.ticket, error, now)
        elif not isinstance(error, Unavailable) and not (call.ticket and error.retry_after):
            self._fail_call(call, error)
        elif self._keeps_trying(call, error):
            if call.ticket and call.kind == "unlock":
                self._leases.exclude(call.ticket)
            self._outbox.add_later(call, now + RETRY_SECONDS)

    def _keeps_trying(self, call: Call, error: Error) -> bool:
        """Handles a failed attempt. After the timeout, the caller gets the error, and only an unlock continues."""
        if call.done and call.is_obsolete():
            self.notifications.append((call.done, None))
            return False
        if call.unserved_since is None:
            call.unserved_since = self.run_time
        elif self.run_time - call.unserved_since >= self._timeout:
            if call.done:
                self.notifications.append((call.done, error))
                return False
            if call.ticket:
                call.unserved_since = self.run_time
                self.notifications.append((call.ticket.observer.on_unlock_overdue, error))
        return True

    def _fail_call(self, call: Call, error: Error) -> None:
        if call.done:
            self.notifications.append((call.done, error))
        elif not (ticket := call.ticket) or call.is_obsolete():
            return
        elif ticket.phase is Phase.UNLOCKING and call.body.HasField("outcome"):
            # The lock must not stay held because of a note that is too long.
            call.body.ClearField("outcome")
            call.refusal = error
            self._outbox.add(call)
        else:
            self.detach(ticket)
            self.notifications.append((ticket.observer.on_unlocked, error))

    def _is_out_of_patience(self, ticket: Ticket, now: float) -> bool:
        if ticket.unserved_since is None:
            ticket.unserved_since = self.run_time
            return False
        unserved = self.run_time - ticket.unserved_since
        is_over = now >= ticket.wait_end + _EXTRA_SECONDS and unserved >= _EXTRA_SECONDS
        return is_over or unserved >= (self._timeout if ticket.was_served else min(self._timeout, _CONNECT_SECONDS))

    def _fail_request(self, ticket: Ticket, error: Error, now: float) -> None:
        if ticket.may_exist:
            self.notifications.append((ticket.observer.on_answer, error))
            self.unlock(ticket, None, now)
        else:
            self._end(ticket, ticket.observer.on_answer, error)

    def _lose(self, ticket: Ticket, error: LockLost) -> None:
        """Handles the end of a lock on the server."""
        if ticket.phase is Phase.HELD:
            self._end(ticket, ticket.observer.on_lost, error)
        elif ticket.phase is Phase.UNLOCKING:
            self._end(ticket, ticket.observer.on_unlocked, error)
        elif ticket.phase not in (Phase.WAITING, Phase.GRANTED):
            self._remove(ticket)
        elif error.reason != "NOT_ACKED":
            self._end(ticket, ticket.observer.on_answer, error)
        elif ticket.request.newest:
            # A new request could replace one that is really newer.
            self._end(ticket, ticket.observer.on_answer, NotAcquired("NOT_ACKED", f"the program was paused when {ticket.key} was granted"))
        else:
            ticket.start_again()
            self._outbox.add(Call("lock", ticket.request, ticket))

    def _give_up(self, ticket: Ticket) -> None:
        problem = f"could not be renewed: {self._problem}" if ticket.auto_renew else "was not extended in time"
        self.notifications.append((ticket.observer.on_lost, LockLost(ticket.expiry_reason, f"the lock {ticket.key} {problem}")))
        ticket.phase = Phase.GIVEN_UP
        self._leases.exclude(ticket)
        body = _api.UnlockRequest(key=ticket.key, fencing_token=ticket.token, request_id=ticket.request.request_id, abandoned=True)
        if _api.seconds(ticket.request.lock_delay):
            # Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
            body.outcome.status = _api.OUTCOME_LOST
        self._outbox.add_later(Call("unlock", body, ticket), ticket.lease_end)

    def _error(self, event: Any) -> Error:
        wire = event.error
        retry_after = _api.seconds(wire.retry_after) if wire.HasField("retry_after") else None
        error = _from_status(wire.code, wire.message, _api.ErrorDetails(wire.reason, dict(wire.metadata), retry_after))
        if error.reason == "NOT_ACTIVE":
            self.failure = error
        return error

    def _end(self, ticket: Ticket, notify: Done, value: Any) -> None:
        self._remove(ticket)
        self.notifications.append((notify, value))

    def _remove(self, ticket: Ticket) -> None:
        self._attached.pop(ticket.call_id, None)
        ticket.phase, ticket.call_id = Phase.ENDED, 0
        self.tickets.pop(ticket, None)
        self._leases.remove(ticket)


def invalid_ttl(ttl: float | None) -> Error:
    return Error("INVALID_TTL", f"ttl: {ttl} s is out of range; by default, the server allows 0.1 s to 24 h")
