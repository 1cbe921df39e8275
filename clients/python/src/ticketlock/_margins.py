"""The margin by which work learns of an unconfirmed lease before its end, so that it can
stop before the next holder begins.

Shortly before the margin, a *doubt* begins, and the client tries a renewal. The lock is
only lost early if that stays unconfirmed, so a program that has stalled can still renew.
"""

from __future__ import annotations

import math

# A shorter lease has no margin.
_LEASE_MIN_SECONDS = 3.0
_MARGIN_MAX_SECONDS = 5.0
_PATIENCE_MAX_SECONDS = 1.0
# If the timer for the loss is later than this, the program has stalled.
_LATE_SECONDS = 0.1


class Margin:
    """Belongs to one lock. `deadline` is always the certain end of its lease."""

    __slots__ = ("seconds", "_hold_end", "_loss_at", "_has_restarted")

    def __init__(self) -> None:
        self.seconds = 0.0
        # The end of `max_hold` or the deadline of a revoke, which no renewal can pass.
        self._hold_end = math.inf
        # Set during a doubt.
        self._loss_at: float | None = None
        # The present doubt has begun a second time, because of a stall.
        self._has_restarted = False

    def on_lease(self, length: float, ttl: float, now: float) -> None:
        """The server has granted or renewed a lease, which ends a doubt."""
        # The server rounds to milliseconds.
        is_cut = self._hold_end < math.inf and length < ttl - 0.001
        is_last = is_cut or now + length >= self._hold_end
        if is_last or length < _LEASE_MIN_SECONDS:
            self.seconds = 0.0
        else:
            self.seconds = min(length / 6, _MARGIN_MAX_SECONDS)
        self._loss_at = None
        self._has_restarted = False

    def on_hold_end(self, at: float, lease_end: float) -> None:
        """The server has announced that the lock ends at this time."""
        self._hold_end = min(self._hold_end, at)
        if lease_end >= at:
            self.seconds = 0.0
            self._loss_at = None

    def shorten(self, pause: float) -> float:
        """Brings a renewal forward, so that the margin shortens no outage that the lock
        survives.
        """
        return pause - min(self.seconds, pause / 2)

    def next_check(self, deadline: float) -> float:
        """Returns when the doubt begins, or when it ends with the loss."""
        if self._loss_at is not None:
            return self._loss_at
        return deadline - self.seconds - self._patience()

    def waits_for_renewal(self, deadline: float, now: float) -> bool:
        """Call this from `next_check` on. Returns false if the lock is lost.

        Otherwise, the caller has to try a renewal at once.
        """
        if now >= deadline:
            return False
        if self._loss_at is not None:
            # Work that always blocks its event loop must not use up the whole margin.
            if self._has_restarted or now - self._loss_at <= _LATE_SECONDS:
                return False
            self._has_restarted = True

        loss_at = max(deadline - self.seconds, now + self._patience())
        self._loss_at = min(loss_at, deadline)
        return True

    def _patience(self) -> float:
        return min(self.seconds / 2, _PATIENCE_MAX_SECONDS)
