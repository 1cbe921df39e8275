"""The part of the session state machine that schedules lease renewals and detects
expiry.

All locks are renewed together, in *rounds*. Only a renewal round and the scan for
expired locks iterate over all locks.
"""

from __future__ import annotations

import math

from ticketlock import _api, _margins
from ticketlock._ticket import Ticket
lazy from ticketlock import _messages

# The fraction of a lease that the client relies on, because the client's and the
# server's clock rates may differ by 1%.
LEASE_PART = 0.98
# The minimum interval between renewal rounds, and between expiry scans.
_INTERVAL_MIN_SECONDS = 0.05
# A lock that heartbeats do not renew gets a `renew` call once less than this fraction
# of its lease remains.
_DUE_PART = 0.8


class Leases:
    def __init__(self) -> None:
        # The maximum interval between renewal rounds, from `Welcome`.
        self.interval = 10.0
        self.round_at = math.inf
        self.expiry_at = math.inf
        self._held: set[Ticket] = set()
        # Locks that a heartbeat must not renew.
        self._excluded: set[Ticket] = set()

    def add(self, ticket: Ticket) -> None:
        self._held.add(ticket)
        self.watch(ticket)
        if not ticket.auto_renew:
            self._excluded.add(ticket)

    def watch(self, ticket: Ticket) -> None:
        """Schedules the next scan in time for this lock."""
        self.expiry_at = min(self.expiry_at, ticket.check_at, ticket.stop_at)

    def exclude(self, ticket: Ticket) -> None:
        """Stops renewing a lock, although it may still be attached to the stream."""
        self._held.discard(ticket)
        self._excluded.add(ticket)

    def remove(self, ticket: Ticket) -> None:
        self._held.discard(ticket)
        self._excluded.discard(ticket)

    def confirm(self, ticket: Ticket, sent: float, length: float, now: float) -> None:
        """Records a confirmed lease, measured from `sent`, the request's send time."""
        ticket.deadline = max(ticket.deadline, sent + length * LEASE_PART)
        ticket.lease_end = max(ticket.lease_end, now + length)
        if length < ticket.ttl * LEASE_PART and ticket.request.HasField("max_hold"):
            ticket.expiry_reason = "MAX_HOLD"
        if ticket.is_for_work:
            _margins.on_confirmed(ticket, length, now)
            self.watch(ticket)
        else:
            ticket.check_at = ticket.deadline

    def confirm_final_grant(
        self, ticket: Ticket, sent: float, length: float, now: float
    ) -> None:
        """Records a final grant's lease, unless too little of it would be left for the
        critical section: if its renewal is already due, or automatic renewal is off.
        """
        renew_at = sent + self._renewal_delay(
            length, _margins.of_lease(ticket, length, now)
        )
        if now < renew_at and ticket.auto_renew:
            self.confirm(ticket, sent, length, now)
            self.round_at = min(self.round_at, renew_at)

    def plan_round(self, ticket: Ticket, now: float) -> None:
        """Schedules a renewal round in time for a lease that has just started."""
        if ticket.auto_renew:
            length = min(ticket.lease, ticket.deadline - now)
            self._renew_within(self._renewal_delay(length, ticket.margin), now)

    def plan_retry(self, ticket: Ticket, now: float) -> None:
        """Schedules a renewal round within a third of the lock's remaining time."""
        if ticket.auto_renew:
            self._renew_within(min(ticket.lease, ticket.time_left(now)) / 3, now)

    def start_round(self, now: float) -> tuple[bool, list[Ticket]]:
        """Starts a renewal round and schedules the next. Returns whether a heartbeat is
        allowed, and the locks that need their own `renew` call.
        """
        allows_heartbeat = not any(ticket.call_id for ticket in self._excluded)
        renewed = [ticket for ticket in self._held if ticket.auto_renew]
        delays = (
            self._renewal_delay(ticket.lease, ticket.margin) for ticket in renewed
        )
        self.round_at = math.inf
        self._renew_within(min([self.interval, *delays]), now)
        due = []
        for ticket in renewed:
            # A heartbeat does not renew a lock whose `lock` call the server rejected on
            # this stream.
            needs_call = (
                ticket.has_new_ttl
                or ticket.granted_as_of == math.inf
                or not allows_heartbeat
            )
            if not needs_call or ticket.is_renewing:
                continue
            if ticket.time_left(now) < ticket.lease * _DUE_PART:
                due.append(ticket)
        return allows_heartbeat, due

    def any_renewable(self) -> Ticket | None:
        """Returns any lock on the current stream that is eligible for `renew` now."""
        for ticket in self._held:
            is_on_stream = ticket.granted_as_of < math.inf
            if is_on_stream and ticket.auto_renew and not ticket.is_renewing:
                return ticket
        return None

    def on_heartbeat(
        self, done: _messages.HeartbeatDone, sent: float, now: float
    ) -> None:
        as_of = done.as_of
        not_renewed = set(done.not_renewed)
        shorter = {lease.id: _api.seconds(lease.lease_left) for lease in done.shorter}
        for ticket in self._held:
            if ticket.call_id in not_renewed:
                self.plan_retry(ticket, now)
            elif (
                ticket.granted_as_of < as_of
                and ticket.auto_renew
                and not ticket.has_new_ttl
            ):
                length = shorter.get(ticket.call_id, ticket.lease)
                self.confirm(ticket, sent, length, now)
                # Someone shortened the lease with `renew`, so renew it sooner. With
                # `max_hold`, skip this: near that limit, more rounds would not help.
                if ticket.call_id in shorter and not ticket.request.HasField(
                    "max_hold"
                ):
                    self.plan_round(ticket, now)

    def near_end(self, now: float) -> list[Ticket]:
        """Returns the locks that have reached the margin of their known end. Call this
        before `expired`, which schedules the next scan.
        """
        if now < self.expiry_at:
            return []
        return [ticket for ticket in self._held if now >= ticket.stop_at]

    def expired(self, now: float) -> list[Ticket]:
        """Returns the locks that are lost, and schedules an immediate round if any lock
        needs a last-chance renewal.
        """
        if now < self.expiry_at:
            return []
        lost = []
        earliest = math.inf
        for ticket in self._held:
            if now >= ticket.check_at:
                if not _margins.try_start_last_chance(ticket, now):
                    lost.append(ticket)
                    continue
                self.round_at = now
            earliest = min(earliest, ticket.check_at, ticket.stop_at)
        self.expiry_at = max(earliest, now + _INTERVAL_MIN_SECONDS)
        return lost

    def _renewal_delay(self, length: float, margin: float) -> float:
        """Returns how long after its start a lease should be renewed."""
        if not margin:
            return length / 3
        # Renew earlier, so that the lock survives the same outages as without a margin.
        delay = min(length / 3, self.interval)
        return delay - min(margin, delay / 2)

    def _renew_within(self, delay: float, now: float) -> None:
        if now + delay < self.round_at:
            self.round_at = min(self.round_at, now + max(_INTERVAL_MIN_SECONDS, delay))
