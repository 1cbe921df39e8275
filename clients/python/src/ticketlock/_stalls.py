"""Measures for how long the client could not run, from the delays of a timer.

A stall can begin before the timer is due, so the times are lower bounds.
"""

from __future__ import annotations

import math
from collections import deque

from ticketlock._leases import LEASE_PART
from ticketlock._ticket import Ticket
from ticketlock.errors import LockLost

# Shorter delays cannot explain the end of the shortest lease.
_STALL_MIN_SECONDS = 0.03
_STALLS_MAX = 32
# A stall explains a loss if it has taken this part of the last lease.
_CAUSE_PART = 1 / 3


class Stalls:
    def __init__(self) -> None:
        # The time at which the client should run next.
        self._due_at = math.inf
        # The start and the end of the latest stalls.
        self._stalls: deque[tuple[float, float]] = deque(maxlen=_STALLS_MAX)

    def expect_turn(self, at: float, now: float) -> None:
        """Records how late the previous turn is, and when the next one is due."""
        if now - self._due_at >= _STALL_MIN_SECONDS:
            self._stalls.append((self._due_at, now))
        self._due_at = max(at, now)

    def explain(self, ticket: Ticket, loss: LockLost, now: float) -> LockLost:
        """Returns the loss, with another message if a stall has caused it."""
        if loss.reason not in ("EXPIRED", "DISCONNECTED") or not ticket.auto_renew:
            return loss
        lease_start = ticket.deadline - ticket.lease * LEASE_PART
        # After a stall, the loop reads the server's events before it runs the timer.
        stalls = [*self._stalls, (self._due_at, now)]
        seconds = max(end - max(start, lease_start) for start, end in stalls)
        if seconds < ticket.lease * _CAUSE_PART:
            return loss
        # Drop the last connection error, which would blame the server for the stall.
        start, cause, _ = loss._message.partition("could not be renewed in time")
        explained = LockLost(
            loss.reason,
            f"{start}{cause} (this process stalled for at least {seconds:.2f} s)",
        )
        explained._is_forgotten = loss._is_forgotten
        return explained
