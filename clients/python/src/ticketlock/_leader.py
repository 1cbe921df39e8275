"""What `lead` does between terms: logs why it requeues, and computes the backoff."""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Mapping
from typing import Any

from ticketlock import _options
from ticketlock._client import closed_during_wait, is_closed_error
from ticketlock._ending import Ending
from ticketlock._plan import Plan
from ticketlock.errors import Error

_log = logging.getLogger("ticketlock")
_BACKOFF_MIN_SECONDS = 0.1
_BACKOFF_MAX_SECONDS = 5.0
# A term that lasts this long resets the backoff to its minimum.
_STABLE_SECONDS = 10.0
# For jitter. Unlike the default generator, it differs between processes that use the
# same seed.
_random = random.SystemRandom()


class Candidate:
    """The state of one `lead` call across its terms."""

    def __init__(self, key: str, options: Mapping[str, Any]) -> None:
        for name in ("wait_timeout", "timeout"):
            if _options.limit(name, options.get(name)) < math.inf:
                raise ValueError(
                    f"{name}: leader election waits indefinitely; remove the option "
                    "and cancel the call to stop waiting, or use `run` instead"
                )
        self._key = _options.text("key", key)
        self._delay_seconds = 0.0
        self._backoff_seconds = _BACKOFF_MIN_SECONDS
        self._has_logged_refusal = False

    def __enter__(self) -> Candidate:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Reports a client that was closed between terms as closed during the wait,
        because the application's `lead` call was already in progress.
        """
        if self._delay_seconds and is_closed_error(error):
            raise closed_during_wait() from None

    def next_term(self, plan: Plan) -> Plan:
        return plan._replace(is_leader=True, delay_seconds=self._delay_seconds)

    def queue_again(self, ending: Ending) -> None:
        """Logs why the leader requeues, and chooses the delay before it does."""
        self._report(ending)

        if ending.work_seconds >= _STABLE_SECONDS:
            self._backoff_seconds = _BACKOFF_MIN_SECONDS
        self._delay_seconds = self._backoff_seconds * _random.uniform(0.75, 1)
        self._backoff_seconds = min(2 * self._backoff_seconds, _BACKOFF_MAX_SECONDS)
        if isinstance(ending.refusal, Error) and ending.refusal.retry_after:
            requested = ending.refusal.retry_after * _random.uniform(1, 1.5)
            self._delay_seconds = max(self._delay_seconds, requested)

    def _report(self, ending: Ending) -> None:
        if cause := ending.revocation or ending.near_end:
            _log.warning(
                "leader election for %s: requeuing after %s",
                self._key,
                cause,
                exc_info=ending.error,
            )
        elif ending.error is not None:
            _log.warning(
                "leader election for %s: the callback raised an exception when "
                "leadership ended",
                self._key,
                exc_info=ending.error,
            )
        elif ending.refusal and not self._has_logged_refusal:
            _log.warning(
                "leader election for %s: requeuing after %s", self._key, ending.refusal
            )
        self._has_logged_refusal = ending.refusal is not None
