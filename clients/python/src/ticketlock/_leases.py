"""The part of the state machine that knows when locks must be renewed, and when they
expire.

All locks are renewed together, in rounds. A round and a search for expired locks each
visit all locks, and nothing else does.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from ticketlock import _api, _margins
from ticketlock._ticket import Ticket

if TYPE_CHECKING:
    from ticketlock import _messages

# The clocks of client and server may differ by 1 %, so the client counts on a shorter
# lease.
LEASE_PART = 0.98
# The minimum time between two rounds, and between two searches.
_PAUSE_SECONDS = 0.05
# A round sends a `renew` call if less than this part of the lease is left.
_DUE_PART = 0.8


class Leases:
    def __init__(self) -> None:
        # The maximum time between two rounds, from `Welcome`.
        self.interval = 10.0
        self.round_at = math.inf
        self.expiry_at = math.inf
        self._held: set[Ticket] = set()
        # Locks that a heartbeat must not renew.
        self._excluded: set[Ticket] = set()

    def add(self, ticket: Ticket) -> None:
        self._held.add(ticket)
        if ticket.check_at < self.expiry_at:
            self.expiry_at = ticket.check_at
        if not ticket.auto_renew:
            self._excluded.add(ticket)

    def exclude(self, ticket: Ticket) -> None:
        """Leaves a lock to its lease, although it may still belong to the stream."""
        self._held.discard(ticket)
        self._excluded.add(ticket)

    def remove(self, ticket: Ticket) -> None:
        self._held.discard(ticket)
        self._excluded.discard(ticket)

    def confirm(self, ticket: Ticket, sent: float, length: float, now: float) -> None:
        """Records a lease that counts from `sent`."""
        ticket.deadline = max(ticket.deadline, sent + length * LEASE_PART)
        ticket.lease_end = max(ticket.lease_end, now + length)
        if length < ticket.ttl * LEASE_PART and ticket.request.HasField("max_hold"):
            ticket.expiry_reason = "MAX_HOLD"
        if ticket.needs_margin:
            _margins.start(ticket, _margins.of_lease(ticket, length, now))
            if ticket.check_at < self.expiry_at:
                self.expiry_at = ticket.check_at
        else:
            ticket.check_at = ticket.deadline

    def confirm_final_grant(
        self, ticket: Ticket, sent: float, length: float, now: float
    ) -> None:
        """Records no lease if the work would begin with too little of it: if its
        renewal is already due, or if the lock gets no renewals.
        """
        renew_at = sent + self._pause(length, _margins.of_lease(ticket, length, now))
        if now < renew_at and ticket.auto_renew:
            self.confirm(ticket, sent, length, now)
            self.round_at = min(self.round_at, renew_at)

    def plan_round(self, ticket: Ticket, now: float) -> None:
        """Makes sure that there is a round in time for a lease that has just begun."""
        if ticket.auto_renew:
            length = min(ticket.lease, ticket.deadline - now)
            self._renew_within(self._pause(length, ticket.margin), now)

    def plan_retry(self, ticket: Ticket, now: float) -> None:
        """Makes sure that there is a round after a third of the time that a lock has
        left.
        """
        if ticket.auto_renew:
            self._renew_within(min(ticket.lease, ticket.time_left(now)) / 3, now)

    def start_round(self, now: float) -> tuple[bool, list[Ticket]]:
        """Returns whether a heartbeat is allowed, and the locks that need a `renew`
        call.
        """
        allows_heartbeat = not any(ticket.call_id for ticket in self._excluded)
        renewed = [ticket for ticket in self._held if ticket.auto_renew]
        pauses = (self._pause(ticket.lease, ticket.margin) for ticket in renewed)
        self.round_at = math.inf
        self._renew_within(min([self.interval, *pauses]), now)
        due = []
        for ticket in renewed:
            # A heartbeat misses a lock whose `lock` call the server has refused on this
            # stream.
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
        """Returns a lock of the stream that may get a `renew` call now."""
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
                # Somebody has shortened the lease with `renew`. Near the end of
                # `max_hold`, more rounds would not help.
                if ticket.call_id in shorter and not ticket.request.HasField(
                    "max_hold"
                ):
                    self.plan_round(ticket, now)

    def expired(self, now: float) -> list[Ticket]:
        """Returns the locks that are lost, and plans a round for those in doubt."""
        if now < self.expiry_at:
            return []
        lost = []
        earliest = math.inf
        for ticket in self._held:
            if now >= ticket.check_at:
                if not _margins.waits_for_renewal(ticket, now):
                    lost.append(ticket)
                    continue
                self.round_at = now
            earliest = min(earliest, ticket.check_at)
        self.expiry_at = max(earliest, now + _PAUSE_SECONDS)
        return lost

    def _pause(self, length: float, margin: float) -> float:
        """Returns the time from the start of a lease to its renewal."""
        if not margin:
            return length / 3
        # The lock must survive the same outages as without its margin.
        pause = min(length / 3, self.interval)
        return pause - min(margin, pause / 2)

    def _renew_within(self, pause: float, now: float) -> None:
        if now + pause < self.round_at:
            self.round_at = min(self.round_at, now + max(_PAUSE_SECONDS, pause))
