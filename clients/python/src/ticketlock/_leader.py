"""Decides whether a leader queues again after a `Run`, and after which pause."""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Mapping
from typing import Any

from ticketlock import _options
from ticketlock._lock import is_busy
from ticketlock._runs import Run
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable
from ticketlock.info import ReleaseRequest

_log = logging.getLogger("ticketlock")
_PAUSE_MIN_SECONDS = 0.1
_PAUSE_MAX_SECONDS = 5.0
# After a term of this length, the pauses start again with the shortest one.
_STABLE_SECONDS = 10.0
# The reasons of limits that can have room later, although they state no `retry_after`.
_FULL_LIMITS = (
    "OUTBOX_FULL",
    "OVERLOADED",
    "QUEUE_FULL",
    "RESOURCE_EXHAUSTED",
    "TOO_MANY_CLAIMS",
    "TOO_MANY_LOCKS",
    "TOO_MANY_STREAMS",
    "TOO_MANY_WAITERS",
)
# Unlike the default generator, this one differs between processes with the same seed.
_random = random.SystemRandom()


class Candidate:
    """One call of `lead`."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        for name in ("wait_timeout", "timeout"):
            if _options.limit(name, options.get(name)) < math.inf:
                raise ValueError(
                    f"{name}: `lead` waits without a limit; "
                    "cancel the call to end it, or use `run`"
                )
        self._pause_seconds = 0.0
        self._backoff_seconds = _PAUSE_MIN_SECONDS
        self._has_logged_refusal = False

    def prepare(self, run: Run[Any]) -> None:
        """Gives the next run its pause, and lets it step down if an operator asks."""
        callbacks = run.claims[0].options.callbacks
        own_callback = callbacks.get("on_release_requested")

        def on_release_requested(request: ReleaseRequest) -> None:
            text = f"{request.by} asks for the lock: {request.message}"
            run.step_down(NotAcquired("REVOKED", text))
            if own_callback:
                own_callback(request)

        callbacks["on_release_requested"] = on_release_requested
        run.pause_seconds = self._pause_seconds

    def continues_after(self, run: Run[Any]) -> bool:
        """Returns false if the result of the run is that of `lead`."""
        if not _allows_another(run):
            return False
        self._report(run)

        if run.work_seconds >= _STABLE_SECONDS:
            self._backoff_seconds = _PAUSE_MIN_SECONDS
        self._pause_seconds = self._backoff_seconds * _random.uniform(0.75, 1)
        self._backoff_seconds = min(2 * self._backoff_seconds, _PAUSE_MAX_SECONDS)
        if isinstance(run.refusal, Error) and run.refusal.retry_after:
            requested = run.refusal.retry_after * _random.uniform(1, 1.5)
            self._pause_seconds = max(self._pause_seconds, requested)
        return True

    def _report(self, run: Run[Any]) -> None:
        key = run.claims[0].options.key
        if run.dismissal:
            _log.warning(
                "the candidate for %s queues again after %s",
                key,
                run.dismissal,
                exc_info=run.error,
            )
        elif run.error is not None:
            _log.warning(
                "the work for %s has failed at the end of its term",
                key,
                exc_info=run.error,
            )
        elif run.refusal and not self._has_logged_refusal:
            _log.warning("the candidate for %s keeps trying after %s", key, run.refusal)
        self._has_logged_refusal = run.refusal is not None


def _allows_another(run: Run[Any]) -> bool:
    if run.stop_reason or run.is_exiting() or run.is_inherited():
        return False
    refusal = run.refusal
    if refusal is None:
        return bool(run.loss() or run.dismissal)
    if isinstance(refusal, LockLost):
        # Without a hold, this is the re-entry of a lost lock, which would fail again.
        return run.claims[0].hold is not None
    if isinstance(refusal, NotAcquired):
        return is_busy(refusal)
    if isinstance(refusal, Unavailable):
        return True
    return isinstance(refusal, Error) and (
        refusal.retry_after is not None or refusal.reason in _FULL_LIMITS
    )
