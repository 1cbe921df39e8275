"""The safety margin: a callback is cancelled this long before its lock ends, so that it
can stop before the next holder starts.

`max_hold` and a revoke deadline are *known ends*. At their margin, the callback is
cancelled, but the lock stays held and renewed. At the margin of a lease whose renewals
go unconfirmed, the lock is given up.

Shortly before that, the client attempts a *last-chance renewal*. It gives up the lock
early only if that renewal is not confirmed either, so a process that was merely stalled
can still renew.
"""

from __future__ import annotations

import math

from ticketlock._ticket import KnownEnd, Ticket
from ticketlock.errors import LockLost

# Leases shorter than this have no margin.
_LEASE_MIN_SECONDS = 3.0
_MARGIN_MAX_SECONDS = 5.0
_LAST_CHANCE_TIMEOUT_MAX_SECONDS = 1.0
# If the timer for `check_at` fires more than this late, the process was stalled.
_LATE_SECONDS = 0.1
# A stall restarts the last-chance renewal only once. Otherwise, a callback that often
# blocks its event loop would use up the whole margin.
_LAST_CHANCE_RENEWALS_MAX = 2


def of_lease(ticket: Ticket, length: float, now: float) -> float:
    """Returns the margin for a lease that the server has just granted or renewed."""
    if not ticket.needs_margin or length < _LEASE_MIN_SECONDS:
        return 0.0
    # No renewal can extend the last lease, so the known end's margin applies instead.
    return 0.0 if _is_last_lease(ticket, length, now) else _of_limit(length)


def on_confirmed(ticket: Ticket, length: float, now: float) -> None:
    """Sets the margins for a lease that the server has just granted or renewed."""
    _start(ticket, of_lease(ticket, length, now))
    _plan_stop(ticket, _is_last_lease(ticket, length, now))


def on_known_end(ticket: Ticket, loss: LockLost, at: float, limit: float) -> None:
    """Records that the lock ends with `loss` at `at`, after a limit of `limit` seconds.

    The earliest stop time wins, so a request that the server repeats after a reconnect,
    with less time left, does not shorten the margin.
    """
    ticket.hold_end = min(ticket.hold_end, at)
    end = KnownEnd(loss, at, _of_limit(limit))
    earlier = ticket.known_end
    if not earlier or end.at - end.margin < earlier.at - earlier.margin:
        ticket.known_end = end

    is_last_lease = ticket.lease_end >= ticket.hold_end
    if is_last_lease:
        _start(ticket, 0.0)
    _plan_stop(ticket, is_last_lease)


def try_start_last_chance(ticket: Ticket, now: float) -> bool:
    """Starts a last-chance renewal, or returns false if the lock is lost.

    Call this at `check_at`. If it returns true, the caller must renew immediately.
    """
    if (
        now >= ticket.deadline
        or ticket.last_chance_renewals == _LAST_CHANCE_RENEWALS_MAX
    ):
        return False
    has_stalled = now - ticket.check_at > _LATE_SECONDS
    if ticket.last_chance_renewals and not has_stalled:
        return False

    ticket.last_chance_renewals += 1
    loss_at = max(
        ticket.deadline - ticket.margin, now + _last_chance_timeout(ticket.margin)
    )
    ticket.check_at = min(loss_at, ticket.deadline)
    return True


def _of_limit(limit: float) -> float:
    return min(limit / 6, _MARGIN_MAX_SECONDS)


def _is_last_lease(ticket: Ticket, length: float, now: float) -> bool:
    if ticket.hold_end == math.inf:
        return False
    # The tolerance is for the server's rounding to milliseconds.
    return now + length >= ticket.hold_end or length < ticket.ttl - 0.001


def _start(ticket: Ticket, margin: float) -> None:
    """Sets the lease's margin, ends any last-chance renewal, and schedules the next."""
    ticket.margin = margin
    ticket.last_chance_renewals = 0
    ticket.check_at = ticket.deadline - margin - _last_chance_timeout(margin)


def _plan_stop(ticket: Ticket, is_last_lease: bool) -> None:
    end = ticket.known_end
    if end and not ticket.is_near_end:
        # `end.at` is late if this process read the event late, or if its clock is slow.
        # The last lease corrects that, because the server cuts it off at the end.
        at = min(end.at, ticket.deadline) if is_last_lease else end.at
        ticket.stop_at = at - end.margin


def _last_chance_timeout(margin: float) -> float:
    return min(margin / 2, _LAST_CHANCE_TIMEOUT_MAX_SECONDS)
