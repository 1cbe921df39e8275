"""The part of the state machine that knows when locks must be renewed, and when they
expire.

All locks are renewed together, in rounds. A round and a search for expired locks each
visit all locks, and nothing else does.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from ticketlock import _api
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
        self.expiry_at = min(self.expiry_at, ticket.deadline)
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

    def confirm_final_grant(
        self, ticket: Ticket, sent: float, length: float, now: float
    ) -> None:
        """Records no lease if the work would begin with too little of it: if its
        renewal is already due, or if the lock gets no renewals.
        """
        renew_at = sent + length / 3
        if now < renew_at and ticket.auto_renew:
            self.confirm(ticket, sent, length, now)
            self.round_at = min(self.round_at, renew_at)

    def plan_round(self, ticket: Ticket, now: float) -> None:
        """Makes sure that there is a round after a third of the time that a lock has
        left.
        """
        if ticket.auto_renew:
            time_left = min(ticket.lease, ticket.deadline - now)
            pause = max(_PAUSE_SECONDS, time_left / 3)
            self.round_at = min(self.round_at, now + pause)

    def start_round(self, now: float) -> tuple[bool, list[Ticket]]:
        """Returns whether a heartbeat is allowed, and the locks that need a `renew`
        call.
        """
        allows_heartbeat = not any(ticket.call_id for ticket in self._excluded)
        renewed = [ticket for ticket in self._held if ticket.auto_renew]
        shortest = min((ticket.lease for ticket in renewed), default=math.inf)
        self.round_at = now + max(_PAUSE_SECONDS, min(self.interval, shortest / 3))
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
            if ticket.deadline - now < ticket.lease * _DUE_PART:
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
                self.plan_round(ticket, now)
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
        if now < self.expiry_at:
            return []
        earliest = min(
            (ticket.deadline for ticket in self._held if ticket.deadline > now),
            default=math.inf,
        )
        self.expiry_at = max(earliest, now + _PAUSE_SECONDS)
        return [ticket for ticket in self._held if ticket.deadline <= now]
