"""The margin by which work learns of an unconfirmed lease before its end, so that it can
stop before the next holder begins.

Shortly before the margin, a *doubt* begins, and the client tries a renewal. The lock is
only lost early if that stays unconfirmed, so a program that has stalled can still renew.
"""

from __future__ import annotations

import math

from ticketlock._ticket import Ticket

# A shorter lease has no margin.
_LEASE_MIN_SECONDS = 3.0
_MARGIN_MAX_SECONDS = 5.0
_PATIENCE_MAX_SECONDS = 1.0
# If the timer for the loss is later than this, the program has stalled.
_LATE_SECONDS = 0.1
# A stall only restarts a doubt once, or work that often blocks its event loop would use
# up the whole margin.
_DOUBTS_MAX = 2


def of_lease(ticket: Ticket, length: float, now: float) -> float:
    """Returns the margin of a lease that the server has just granted or renewed."""
    if not ticket.needs_margin or length < _LEASE_MIN_SECONDS:
        return 0.0
    if ticket.hold_end < math.inf:
        # No renewal can extend the last lease. The server rounds to milliseconds.
        if now + length >= ticket.hold_end or length < ticket.ttl - 0.001:
            return 0.0
    return min(length / 6, _MARGIN_MAX_SECONDS)


def start(ticket: Ticket, margin: float) -> None:
    """Ends a doubt, and plans the next one."""
    ticket.margin = margin
    ticket.doubts = 0
    ticket.check_at = ticket.deadline - margin - _patience(margin)


def on_hold_end(ticket: Ticket, at: float) -> None:
    """The server has announced that the lock ends at this time."""
    ticket.hold_end = min(ticket.hold_end, at)
    if ticket.lease_end >= at:
        start(ticket, 0.0)


def waits_for_renewal(ticket: Ticket, now: float) -> bool:
    """Call this at `check_at`. Returns false if the lock is lost.

    Otherwise, a doubt begins, and the caller has to try a renewal at once.
    """
    if now >= ticket.deadline or ticket.doubts == _DOUBTS_MAX:
        return False
    has_stalled = now - ticket.check_at > _LATE_SECONDS
    if ticket.doubts and not has_stalled:
        return False

    ticket.doubts += 1
    loss_at = max(ticket.deadline - ticket.margin, now + _patience(ticket.margin))
    ticket.check_at = min(loss_at, ticket.deadline)
    return True


def _patience(margin: float) -> float:
    """Returns the time that the renewal of a doubt gets."""
    return min(margin / 2, _PATIENCE_MAX_SECONDS)
