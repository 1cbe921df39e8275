"""The part of the session state machine that tracks each ticket and call.

It updates them in response to the application's calls, server events and failures.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import cast

from ticketlock import _api, _margins
from ticketlock._leases import Leases
from ticketlock._outbox import Outbox
from ticketlock._ticket import (
    DETACHED,
    ENDED,
    GIVEN_UP,
    GRANTED,
    HELD,
    UNLOCKING,
    WAITING,
    Call,
    ChainRecipient,
    Done,
    Notify,
    Ticket,
    no_response,
)
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable, _from_status
from ticketlock.info import ReleaseRequest
lazy from ticketlock import _messages

RETRY_SECONDS = 0.2
# How long a new request waits for its first response while no server is reachable.
_CONNECT_SECONDS = 5.0
# While no server is reachable, a request fails this long after its wait timeout. That
# leaves enough time to try a second server.
_EXTRA_SECONDS = 3.0
# While the stream is alive, a request fails if the server has still not answered it
# this long after its wait timeout. Other calls also get at least this long, so that a
# short client `timeout` cannot fail calls to a healthy server.
_OVERDUE_SECONDS = 5.0
# Slow DNS resolution suspends `_CONNECT_SECONDS` and `_EXTRA_SECONDS` until a request
# has been without a server for this long. Resolving a standby and the active server
# that it names can take 5 s each.
_LOOKUP_SECONDS = 11.5
# The size limit for a request's list of enclosing locks (keys the caller already
# holds).
_ENCLOSING_BYTES_MAX = 6 * 1024
# Unlike the default generator, `SystemRandom` is unaffected by the application's seed.
_random = random.SystemRandom()
# Pending calls to the layer above the session, as (function, argument) pairs.
Notifications = deque[tuple[Notify, object]]


class Requests:
    def __init__(
        self,
        outbox: Outbox,
        leases: Leases,
        notifications: Notifications,
        timeout: float,
    ) -> None:
        # The clock that measures how long the client has waited for a server.
        # `Session.tick` advances it during such waits, and it excludes time during
        # which the client was stalled.
        self.run_time = 0.0
        # The latest `run_time` at which reconnecting was waiting for a slow DNS lookup.
        self.awaited_lookup_at = -math.inf
        # True once the server has sent `Welcome` on the current stream.
        self.is_welcomed = False
        # Why the last stream failed, if its error was `Unavailable`. Cleared by
        # `Welcome`.
        self.outage: Unavailable | None = None
        # An error that requires `Connection` to replace the stream.
        self.failure: Error | None = None
        # True if a call has been answered since the last `fail_overdue`. Renewals on
        # the session stream do not count.
        self.has_progress = False
        # True if the last `fail_overdue` found a request that is past its wait timeout.
        self.has_late_request = False
        # The server's limit on tickets per session, from `Welcome`.
        self.tickets_max = math.inf
        # An ordered set: tickets appear in the order in which they were requested.
        self.tickets: dict[Ticket, None] = {}
        self._enclosing_bytes_max = _ENCLOSING_BYTES_MAX
        self._timeout = timeout
        self._outbox = outbox
        self._leases = leases
        self._notifications = notifications
        # The tickets attached to the current stream, keyed by the ID of their `lock`
        # call.
        self._attached: dict[int, Ticket] = {}
        # The likely reason why renewals are failing, for the `LockLost` message.
        self._problem = "no server responded in time"

    def lock(self, ticket: Ticket) -> None:
        self.tickets[ticket] = None
        ticket.unserved_since = None if self.is_welcomed else self.run_time
        if self.is_welcomed:
            self._outbox.add(self._lock_call(ticket))

    def room_for_chain(self) -> int:
        """Returns how many tickets `lock_chain` can currently accept."""
        if not self.is_welcomed:
            return 0
        return int(self.tickets_max) - len(self.tickets)

    def lock_chain(self, tickets: Iterable[Ticket]) -> list[Ticket]:
        """Requests the leading tickets that fit into one message, and returns them."""
        calls = self._outbox.add_chain(map(self._lock_call, tickets))
        requested = [call.ticket for call in calls if call.ticket]
        for ticket in requested:
            self.tickets[ticket] = None
        return requested

    def cancel_chained(self, ticket: Ticket, now: float) -> None:
        """Cancels a chained request by its request ID.

        The caller has never seen a grant for it, so the result is never a lost lock.
        """
        ticket.token = 0
        ticket.deadline = 0.0
        ticket.unanswered_since = math.inf
        self.unlock(ticket, None, now)

    def unlock(
        self, ticket: Ticket, outcome: _messages.Outcome | None, now: float
    ) -> None:
        """Releases a lock, or cancels a request.

        From here on, only the unlock response decides whether the lock was lost.
        """
        if ticket.phase not in (WAITING, GRANTED, HELD):
            return
        if not ticket.may_exist:
            return self._end(ticket, ticket.recipient.on_unlocked, None)
        token = ticket.token if ticket.phase is HELD else 0
        ticket.phase = UNLOCKING
        self._leases.remove(ticket)
        body: _messages.UnlockRequest = _api.UnlockRequest(
            key=ticket.key,
            fencing_token=token,
            request_id=ticket.request.request_id,
            outcome=outcome,
        )
        is_stopped = ticket.is_near_end and body.outcome.status != _api.OUTCOME_SUCCESS
        if is_stopped and ticket.known_end:
            body.max_hold_reached = ticket.known_end.loss.reason == "MAX_HOLD"
            body.stopped_by_revoke = not body.max_hold_reached
        self._add(Call("unlock", body, ticket, started=now))

    def extend(self, ticket: Ticket, ttl: float | None, done: Done[None]) -> None:
        """Renews a lock on demand, optionally with a new TTL.

        `done` gets `None` on success, and also if the lock ends before the response.
        """
        if ttl is not None:
            ticket.has_new_ttl = True
        item = _api.RenewItem(
            key=ticket.key, fencing_token=ticket.token, ttl=_api.duration(ttl)
        )
        self._add(Call("renew", item, ticket, done))

    def detach(self, ticket: Ticket) -> None:
        if ticket.call_id:
            ticket.phase = DETACHED
            self._leases.exclude(ticket)
        else:
            self._remove(ticket)

    def abandon(self, ticket: Ticket) -> None:
        """Unlocks a lock that was given up, without waiting for its lease to expire."""
        if ticket.phase is GIVEN_UP:
            self._outbox.add(_abandoning_call(ticket))

    def call(
        self, name: str, request: _messages.Message, done: Done[_messages.Message]
    ) -> None:
        """Sends a unary call, and retries it until a server answers or it times out.

        Unlike calls on the session stream, it can target the locks of any owner.
        """
        self._add(Call(name, request, done=done))

    def close(self, error: Exception) -> None:
        """Fails all remaining calls with `error`."""
        calls = self._outbox.take_all() + self._outbox.take_rest()
        for call in calls:
            if call.done:
                self._notifications.append((call.done, error))
        for ticket in self.tickets:
            if ticket.phase is UNLOCKING:
                self._notifications.append((ticket.recipient.on_unlocked, error))

    # The methods below are internal to the session, except that `Hold` also calls
    # `give_up`.

    def admit(self, call: Call, call_id: int, now: float) -> bool:
        """Prepares a call for sending. Returns false to drop it."""
        if self._is_dropped(call):
            return False
        ticket = call.ticket
        if call.kind != "lock" or not ticket:
            return True
        if not ticket.may_exist and len(self._attached) >= self.tickets_max:
            self._end(ticket, ticket.recipient.on_overflow, None)
            return False
        if ticket.chained and (previous := ticket.chained.previous):
            if not previous.call_id:
                self._end(ticket, ticket.chained.on_left_out, None)
                return False
            ticket.request.if_granted = previous.call_id
        if 0 < ticket.wait_timeout < math.inf:
            # Never send 0: the server would reject with `WOULD_WAIT`, not
            # `WAIT_TIMEOUT`.
            time_left = max(0.001, ticket.wait_end - now)
            ticket.request.wait_timeout.CopyFrom(_api.duration(time_left))
        if ticket.phase is HELD or (
            ticket.was_in_queue and ticket.depends_on_arrival()
        ):
            ticket.request.attach.mode = _api.ATTACH_ONLY
        # The outbox increments `attempts` next, so it becomes 1 if and only if no
        # server can have seen this request before.
        call.attempts = int(ticket.may_exist)
        self._attached[call_id] = ticket
        ticket.call_id = call_id
        ticket.may_exist = True
        ticket.has_resumed_wait = False
        ticket.unanswered_since = math.inf
        return True

    def renew(self, ticket: Ticket) -> None:
        ticket.is_renewing = True
        item = _api.RenewItem(key=ticket.key, fencing_token=ticket.token)
        self._outbox.add(Call("renew", item, ticket))

    def announce_end(self, ticket: Ticket) -> None:
        assert ticket.known_end
        ticket.is_near_end = True
        ticket.stop_at = math.inf
        self._notifications.append(
            (ticket.recipient.on_near_end, ticket.known_end.loss)
        )

    def give_up(self, ticket: Ticket) -> None:
        """Reports a lock as lost because its local lease deadline or margin was
        reached.
        """
        if ticket.chained:
            self._leases.remove(ticket)
            return self._interrupt(ticket.chained)
        if ticket.expiry_reason == "MAX_HOLD":
            problem = "its maximum hold time was reached"
        elif ticket.auto_renew:
            problem = f"the lease could not be renewed in time: {self._problem}"
        else:
            problem = "the lease expired, and automatic renewal is off"
        loss = ticket.lost(ticket.expiry_reason, problem)
        self._notifications.append((ticket.recipient.on_lost, loss))
        ticket.phase = GIVEN_UP
        self._leases.exclude(ticket)
        self._outbox.add_later(_abandoning_call(ticket), ticket.lease_end)

    def on_welcome(self, welcome: _messages.Welcome, is_new_store: bool) -> None:
        """Resends the requests for waiting and held tickets on the new stream.

        Skips those with a retry already scheduled. If the store has changed, granted
        locks are lost instead.
        """
        self.is_welcomed = True
        self.outage = None
        self._problem = "no server responded in time"
        self.tickets_max = max(1, min(welcome.locks_max, welcome.waiters_max))
        for ticket in list(self.tickets):
            ticket.is_renewing = False
            if is_new_store and ticket.token:
                self._lose(ticket, ticket.lost("STORE_CHANGED"))
            elif ticket.phase in (WAITING, HELD) and not ticket.is_delayed:
                self._outbox.add(self._lock_call(ticket))

    def on_events(self, events: Sequence[_messages.SessionEvent], now: float) -> None:
        for event in events:
            kind = event.WhichOneof("event")
            if not kind:
                continue
            call_id = event.id
            call = self._outbox.in_flight.pop(call_id, None)
            if call and call.kind != "renew":
                self.has_progress = True
            if ticket := self._attached.get(call_id):
                self._on_lock_event(ticket, call, kind, event, now)
            elif call and call.ticket:
                self._on_response(call.ticket, call, kind, event, now)

    def on_call_error(self, call: Call, error: Error, now: float) -> None:
        ticket = call.ticket
        is_unavailable = isinstance(error, Unavailable)
        if ticket and call.kind == "renew" and not call.done:
            self._problem = str(error)
            if ticket.phase is HELD:
                self._leases.plan_retry(ticket, now)
            elif is_unavailable and not self._has_timed_out(ticket, now):
                self._outbox.add_later(call, now + RETRY_SECONDS)
            else:
                self._fail_request(ticket, error, now)
        elif not is_unavailable and not (ticket and error.retry_after):
            self._fail_call(call, error)
        elif self._should_retry(call, error):
            if ticket and call.kind == "unlock":
                self._leases.exclude(ticket)
                if is_unavailable:
                    self._limit_cancel(ticket, error, now)
            self._outbox.add_later(call, now + RETRY_SECONDS)

    def on_stream_lost(self, error: Error, now: float) -> None:
        """Keeps each ticket and call for the next stream, or fails it.

        Requests time out in three places: here, in `fail_overdue`, and when the server
        answers them with an error.
        """
        # If the stream had been welcomed, reconnect whatever the error, because there
        # may be a new access token.
        is_final = not self.is_welcomed and not isinstance(error, Unavailable)
        too_large = None
        if error.reason == "MESSAGE_TOO_LARGE":
            too_large = self._on_too_large()
            # The server is responsive, even if it takes several streams to find its
            # message size limit. So `_CONNECT_SECONDS` must not apply.
            for ticket in self.tickets:
                ticket.was_served = True
        self.is_welcomed = False
        self.failure = None
        self.outage = error if isinstance(error, Unavailable) else None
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
        # Keep unlocks and calls that a caller is waiting for. Lock requests and
        # automatic renewals are recreated after the next `Welcome`.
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
            elif self._should_retry(call, error):
                self._outbox.add(call)
                if call.ticket:
                    self._limit_cancel(call.ticket, error, now)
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
            if is_final or self._has_timed_out(ticket, now):
                self._fail_request(ticket, error, now)
            elif ticket.chained:
                # Order: the chain cancels its requests before the next `Welcome`.
                self._interrupt(ticket.chained)

    def fail_overdue(self, now: float) -> None:
        """Times out requests and calls that the server has left unanswered.

        A server with a hung disk still answers renewals, so the stream itself does not
        fail. Time spent in the outbox does not count while the server is answering
        other calls.
        """
        self.has_late_request = False
        if not self.is_welcomed:
            return

        late = [
            ticket
            for ticket in self.tickets
            if now >= ticket.wait_end
            and (ticket.phase in (WAITING, GRANTED) or ticket.is_awaited_cancel())
        ]
        self.has_late_request = bool(late)
        for ticket in late:
            is_unsent = not ticket.call_id and ticket.phase is not UNLOCKING
            if self.has_progress and is_unsent:
                ticket.unanswered_since = math.inf
            elif self._is_unanswered_for(ticket, _OVERDUE_SECONDS):
                self._fail_request(ticket, ticket.overdue_error(), now)

        for call in self._outbox.sent():
            self._check_timeout(call)
        for call in self._outbox.unsent():
            if self.has_progress:
                call.unanswered_since = math.inf
            else:
                self._check_timeout(call)
        self._outbox.drop_obsolete_unary()
        self.has_progress = False

    def _lock_call(self, ticket: Ticket) -> Call:
        if ticket.enclosing:
            ticket.fill_enclosing(self._enclosing_bytes_max)
        return Call("lock", ticket.request, ticket)

    def _on_too_large(self) -> Call | None:
        """Handles `MESSAGE_TOO_LARGE`, and returns the call that must fail, if any.

        A request that lists enclosing locks does not fail, but is resent without the
        list.
        """
        call = self._outbox.on_too_large()
        if call and call.kind == "lock" and call.ticket and call.ticket.enclosing:
            room = call.body.ByteSize() // 2
            self._enclosing_bytes_max = min(self._enclosing_bytes_max, room)
            call.ticket.drop_enclosing()
            return None
        return call

    def _check_timeout(self, call: Call) -> None:
        # Enforce a minimum, so that a short `timeout` cannot fail calls to a healthy
        # server.
        if not self._is_unanswered_for(call, max(self._timeout, _OVERDUE_SECONDS)):
            return
        call.unanswered_since = self.run_time
        if call.done:
            self._notifications.append((call.done, no_response()))
            call.done = None
        elif call.ticket and call.kind == "unlock":
            notify = call.ticket.recipient.on_unlock_overdue
            self._notifications.append((notify, no_response()))

    def _is_unanswered_for(self, waiting: Ticket | Call, seconds: float) -> bool:
        waiting.unanswered_since = min(waiting.unanswered_since, self.run_time)
        return self.run_time - waiting.unanswered_since >= seconds

    def _add(self, call: Call) -> None:
        call.unserved_since = None if self.is_welcomed else self.run_time
        self._outbox.add(call)

    def _is_dropped(self, call: Call) -> bool:
        """Returns true if the call is obsolete, and then completes it with `None`."""
        is_obsolete = call.is_obsolete()
        if is_obsolete and call.done:
            self._notifications.append((call.done, None))
        return is_obsolete

    def _on_lock_event(
        self,
        ticket: Ticket,
        call: Call | None,
        kind: str,
        event: _messages.SessionEvent,
        now: float,
    ) -> None:
        """Handles an event for a ticket's `lock` call.

        `call` is set only for the ticket's first event on a stream.
        """
        if kind in ("unlocked", "lost", "refused", "error"):
            del self._attached[ticket.call_id]
            ticket.call_id = 0
            ticket.granted_as_of = math.inf
            if ticket.phase is not UNLOCKING:
                self._on_last_event(ticket, call, kind, event, now)
            elif kind == "lost":
                ticket.loss_before_unlock = ticket.loss(event.lost)
            elif kind == "refused":
                ticket.loss_before_unlock = ticket.forgotten("DISCONNECTED")
        elif ticket.phase not in (WAITING, GRANTED, HELD):
            return
        elif kind == "granted":
            self._on_granted(ticket, call, event, now)
        elif kind == "queued":
            ticket.was_served = True
            ticket.unserved_since = None
            ticket.was_in_queue = True
            if call and call.attempts > 1:
                ticket.has_resumed_wait = True
            queued = event.queued
            ticket.blocker = queued.holder if queued.HasField("holder") else None
            self._notifications.append((ticket.recipient.on_queued, queued.position))
            if ticket.update_wait_details(event.wait_details):
                self._notifications.append(
                    (ticket.recipient.on_wait_details, ticket.wait_details)
                )
        elif kind == "contended":
            self._notifications.append(
                (ticket.recipient.on_contended, event.contended.waiters)
            )
        elif kind == "revoke_requested":
            asked = event.revoke_requested
            request = ReleaseRequest(
                asked.by, asked.reason, _api.seconds(asked.time_left)
            )
            if ticket.is_for_work and not ticket.is_near_end:
                text = f"lock {ticket.key} is about to be revoked by {asked.by}"
                loss = LockLost("REVOKED", f"{text}: {asked.reason}")
                _margins.on_known_end(
                    ticket, loss, now + request.within, request.within
                )
                if ticket.phase is HELD:
                    self._leases.watch(ticket)
            self._notifications.append((ticket.recipient.on_release_requested, request))

    def _on_granted(
        self,
        ticket: Ticket,
        call: Call | None,
        event: _messages.SessionEvent,
        now: float,
    ) -> None:
        granted = event.granted
        length = _api.seconds(granted.ttl)
        ticket.was_served = True
        ticket.unserved_since = None
        ticket.granted_as_of = event.as_of
        ticket.was_in_queue = True
        if not ticket.has_new_ttl:
            ticket.lease = length
        if ticket.phase is HELD:
            # Resending the request for a held lock also renews its lease.
            if call and ticket.auto_renew:
                self._leases.confirm(ticket, call.sent, length, now)
                self._leases.plan_round(ticket, now)
            return
        if ticket.is_for_work and granted.HasField("max_hold_left"):
            # The server may have withdrawn an earlier grant, along with its end.
            ticket.forget_known_end()
            text = f"lock {ticket.key} is about to reach its maximum hold time"
            left = _api.seconds(granted.max_hold_left)
            limit = _api.seconds(ticket.request.max_hold) or left
            _margins.on_known_end(ticket, LockLost("MAX_HOLD", text), now + left, limit)
        ticket.phase = GRANTED
        ticket.token = granted.fencing_token
        ticket.lowest_valid = granted.lowest_valid
        if granted.HasField("previous_outcome"):
            ticket.set_previous_outcome(granted.previous_outcome)
        ticket.slot = granted.slot if granted.HasField("slot") else None
        ticket.members = tuple(granted.members)
        # A grant needs an acknowledgment unless it is final, or is the immediate
        # response to the first attempt.
        if event.is_final_grant:
            sent = self._outbox.sent_at(event.as_of)
            if sent is not None:
                self._leases.confirm_final_grant(ticket, sent, length, now)
        elif call and call.attempts == 1:
            ticket.was_free = True
            self._leases.confirm(ticket, call.sent, length, now)
        self._deliver_grant(ticket, now)

    def _deliver_grant(self, ticket: Ticket, now: float) -> None:
        """Passes a grant to the caller if its lease is confirmed and `check_at` has not
        passed.

        Otherwise, sends a renewal first, which also acknowledges the grant.
        """
        if ticket.check_at <= now:
            return self.renew(ticket)
        ticket.phase = HELD
        if ticket.enclosing:
            ticket.drop_enclosing()
        self._leases.add(ticket)
        self._leases.plan_round(ticket, now)
        self._notifications.append((ticket.recipient.on_answer, None))

    def _on_last_event(
        self,
        ticket: Ticket,
        call: Call | None,
        kind: str,
        event: _messages.SessionEvent,
        now: float,
    ) -> None:
        if kind == "error" and ticket.phase in (WAITING, GRANTED, HELD):
            was_new = call is not None and call.attempts == 1
            self._on_lock_error(ticket, was_new, self._error(event), now)
        elif kind == "error" and ticket.phase is GIVEN_UP:
            return
        elif kind == "lost":
            self._lose_or_queue_again(ticket, ticket.loss(event.lost), now)
        elif kind == "unlocked":
            self._lose(ticket, ticket.unlocked_by_other())
        elif ticket.phase is WAITING:
            reason = _api.reason("RefusedReason", event.refused.reason)
            if reason == "DISCONNECTED" and ticket.request.queues_again:
                self._queue_again(ticket)
            else:
                refusal = ticket.refusal(event.refused)
                self._end(ticket, ticket.recipient.on_answer, refusal)
        else:
            cause = "the lock was no longer held when the client reconnected"
            loss = ticket.lost("EXPIRED", cause)
            loss._is_forgotten = True
            self._lose(ticket, loss)

    def _on_lock_error(
        self, ticket: Ticket, was_new: bool, error: Error, now: float
    ) -> None:
        if ticket.phase is GRANTED:
            ticket.phase = WAITING
            ticket.token = 0
        if ticket.chained and (error._is_retryable() or ticket.phase is HELD):
            return self._interrupt(ticket.chained)
        was_rejected = was_new and not isinstance(error, Unavailable)
        # A key moves to another partition only when it has no tickets, so no server
        # still has this request.
        has_moved = error.reason == "WRONG_PARTITION" and ticket.phase is WAITING
        if was_rejected or has_moved:
            ticket.may_exist = False
        delay = RETRY_SECONDS
        if ticket.phase is HELD:
            # Whatever the error, the lock stays held until its lease runs out.
            self._problem = str(error)
            self._leases.plan_retry(ticket, now)
        elif isinstance(error, Unavailable):
            if self._has_timed_out(ticket, now):
                return self._fail_request(ticket, error, now)
        else:
            # Add jitter so that clients do not all retry at the same moment.
            delay = (error.retry_after or 0) * _random.uniform(1, 1.5)
            if error.retry_after is None or now + delay >= ticket.wait_end:
                return self._fail_request(ticket, error, now)
            ticket.was_served = True
            ticket.unserved_since = None
        ticket.is_delayed = True
        self._outbox.add_later(self._lock_call(ticket), now + delay)

    def _on_response(
        self,
        ticket: Ticket,
        call: Call,
        kind: str,
        event: _messages.SessionEvent,
        now: float,
    ) -> None:
        if call.kind == "renew" and not call.done:
            ticket.is_renewing = False
        if call.kind == "keepalive" or self._is_dropped(call):
            return
        if kind == "error":
            self.on_call_error(call, self._error(event), now)
        elif kind == "unlock":
            response = event.unlock
            if response.ended_by or response.released_by == _api.RELEASED_BY_OTHER:
                ticket.loss_before_unlock = None
            error = call.refusal or ticket.unlock_result(call, response)
            self._end(ticket, ticket.recipient.on_unlocked, error)
        elif kind == "renew":
            self._on_renewed(ticket, call, event.renew, now)

    def _on_renewed(
        self, ticket: Ticket, call: Call, result: _messages.RenewResult, now: float
    ) -> None:
        item = cast("_messages.RenewItem", call.body)
        error = None
        if result.status == _api.INVALID_TTL:
            error = invalid_ttl(_api.seconds(item.ttl))
        elif result.status != _api.RENEWED:
            # If the lock was lost for any other reason, an earlier event would have
            # reported it.
            loss = ticket.lost(ticket.expiry_reason)
            self._lose_or_queue_again(ticket, loss, now)
        else:
            if item.HasField("ttl"):
                ticket.ttl = _api.seconds(item.ttl)
                ticket.lease = ticket.ttl
            self._leases.confirm(ticket, call.sent, _api.seconds(result.ttl), now)
            if ticket.phase is GRANTED:
                self._deliver_grant(ticket, now)
            elif call.done:
                self._leases.plan_round(ticket, now)
        if call.done:
            self._notifications.append((call.done, error))

    def _should_retry(self, call: Call, error: Error) -> bool:
        """Handles a failed attempt, and returns true if the call should be retried.

        After the timeout, the caller gets the error and only unlocks are still retried.
        """
        if self._is_dropped(call):
            return False
        if call.unserved_since is None:
            call.unserved_since = self.run_time
        elif self.run_time - call.unserved_since >= self._timeout:
            if call.done:
                self._notifications.append((call.done, error))
                return False
            if call.ticket:
                call.unserved_since = self.run_time
                self._notifications.append(
                    (call.ticket.recipient.on_unlock_overdue, error)
                )
        return True

    def _fail_call(self, call: Call, error: Error) -> None:
        ticket = call.ticket
        if call.done:
            self._notifications.append((call.done, error))
        elif not ticket or call.is_obsolete():
            return
        elif ticket.phase is UNLOCKING and call.body.HasField("outcome"):
            # Retry without the outcome, so that an overlong note cannot keep the lock
            # held.
            call.body.ClearField("outcome")
            call.refusal = error
            self._outbox.add(call)
        else:
            self.detach(ticket)
            self._notifications.append((ticket.recipient.on_unlocked, error))

    def _has_timed_out(self, ticket: Ticket, now: float) -> bool:
        if ticket.unserved_since is None:
            ticket.unserved_since = self.run_time
            return False
        unserved = self.run_time - ticket.unserved_since
        if unserved >= self._timeout:
            return True

        if unserved < _LOOKUP_SECONDS:
            unserved = min(unserved, self.run_time - self.awaited_lookup_at)
        if now >= ticket.wait_end + _EXTRA_SECONDS and unserved >= _EXTRA_SECONDS:
            return True
        return not ticket.was_served and unserved >= _CONNECT_SECONDS

    def _limit_cancel(self, ticket: Ticket, error: Error, now: float) -> None:
        """Times out a chain that is waiting for a server to acknowledge a cancellation.

        The cancellation itself is still retried.
        """
        if ticket.is_awaited_cancel() and self._has_timed_out(ticket, now):
            self._fail_request(ticket, error, now)

    def _interrupt(self, member: ChainRecipient) -> None:
        self._notifications.append((member.on_interrupted, None))

    def _fail_request(self, ticket: Ticket, error: Error, now: float) -> None:
        if ticket.may_exist:
            self._notifications.append((ticket.recipient.on_answer, error))
            self.unlock(ticket, None, now)
        else:
            self._end(ticket, ticket.recipient.on_answer, error)

    def _lose(self, ticket: Ticket, error: LockLost) -> None:
        """Ends a ticket that the server no longer has, and notifies its recipient."""
        if ticket.phase is HELD:
            self._end(ticket, ticket.recipient.on_lost, error)
        elif ticket.phase is UNLOCKING:
            self._end(ticket, ticket.recipient.on_unlocked, error)
        elif ticket.phase not in (WAITING, GRANTED):
            self._remove(ticket)
        else:
            self._end(ticket, ticket.recipient.on_answer, error)

    def _lose_or_queue_again(self, ticket: Ticket, error: LockLost, now: float) -> None:
        if not ticket.has_missed_grant(error.reason, now):
            self._lose(ticket, error)
        elif ticket.depends_on_arrival():
            text = (
                f"lock {ticket.key} was not acquired: "
                "this process was stalled when the lock was granted"
            )
            self._end(
                ticket, ticket.recipient.on_answer, NotAcquired("NOT_ACKED", text)
            )
        else:
            self._queue_again(ticket)

    def _queue_again(self, ticket: Ticket) -> None:
        if ticket.chained:
            return self._interrupt(ticket.chained)
        # Ignore the old `lock` call, which can still get an event after a rejected
        # renewal.
        self._attached.pop(ticket.call_id, None)
        ticket.call_id = 0
        ticket.granted_as_of = math.inf
        ticket.start_again()
        # Otherwise, the server could drop a slow client's request again after every
        # requeue.
        ticket.request.queues_again = False
        self._outbox.add(self._lock_call(ticket))

    def _error(self, event: _messages.SessionEvent) -> Error:
        wire = event.error
        retry_after = None
        if wire.HasField("retry_after"):
            retry_after = _api.seconds(wire.retry_after)
        details = _api.ErrorDetails(wire.reason, dict(wire.metadata), retry_after)
        error = _from_status(wire.code, wire.message, details)
        if error.reason == "NOT_ACTIVE":
            self.failure = error
        return error

    def _end[T](self, ticket: Ticket, notify: Callable[[T], object], value: T) -> None:
        self._remove(ticket)
        self._notifications.append((notify, value))

    def _remove(self, ticket: Ticket) -> None:
        self._attached.pop(ticket.call_id, None)
        ticket.phase = ENDED
        ticket.call_id = 0
        self.tickets.pop(ticket, None)
        self._leases.remove(ticket)


def _abandoning_call(ticket: Ticket) -> Call:
    body: _messages.UnlockRequest = _api.UnlockRequest(
        key=ticket.key,
        fencing_token=ticket.token,
        request_id=ticket.request.request_id,
        abandoned=True,
    )
    return Call("unlock", body, ticket)


def invalid_ttl(ttl: float | None) -> Error:
    return Error(
        "INVALID_TTL",
        f"ttl: {ttl} s is out of range; by default, the server allows 100 ms to 24 h",
    )
