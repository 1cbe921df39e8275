"""The errors of both clients. `reason` is a name for programs, such as `WAIT_TIMEOUT`. docs/reference/errors.md of the server lists all reasons."""

from __future__ import annotations

from typing import Any

from ticketlock import _api, _remedies
from ticketlock.info import Holder


class Error(Exception):
    """A failed request."""

    # The server is overloaded, or has reached a limit.
    _is_exhausted = False

    def __init__(self, reason: str, message: str | None = None) -> None:
        if message is None:
            # Frameworks such as Celery rebuild an error from its `args`, which only has the whole text.
            reason, _, message = str(reason).partition(": ")
        super().__init__(f"{reason}: {message}" if message else reason)
        self.reason = reason
        # Additional values, such as `partition` and `endpoints` for `WRONG_PARTITION`.
        self.metadata: dict[str, str] = {}
        # The pause in seconds before a retry, if the server requests one.
        self.retry_after: float | None = None
        self._message = message

    def _with_details(self, details: _api.ErrorDetails | None) -> Error:
        if details:
            self.metadata, self.retry_after = details.metadata, details.retry_after
        return self

    def _with_message(self, message: str) -> Error:
        """Returns a copy with another message."""
        details = _api.ErrorDetails(self.reason, self.metadata, self.retry_after)
        return type(self)(self.reason, message)._with_details(details)

    def _is_retryable(self) -> bool:
        """True if the same request can succeed later."""
        # The same message would be too large again.
        return self.retry_after is not None or (self._is_exhausted and self.reason != "MESSAGE_TOO_LARGE")

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets `multiprocessing` and Celery pass the error to another process."""
        return type(self), (self.reason, self._message), self.__dict__


class Unavailable(Error):
    """No server has accepted the request in time."""

    def _is_retryable(self) -> bool:
        return True


class NotAcquired(Error):
    """The request has ended without a lock, for example because somebody else holds it."""

    # For `WAIT_TIMEOUT` and `WOULD_WAIT`: the holder that the message names, if any. Its owner and metadata are empty if this client
    # lacks permission to inspect the key.
    holder: Holder | None = None

    def _is_retryable(self) -> bool:
        """False if the job is done or outdated."""
        return self.reason not in ("ALREADY_DONE", "REPLACED")


class AlreadyDone(NotAcquired):
    """The job with this `once` has succeeded, so there is nothing to do."""


class LockLost(Error):
    """The lock has ended before it was released, so somebody else may hold it now."""

    # The server no longer knows how the lock has ended, so `reason` is only a guess.
    _is_forgotten = False

    def _is_retryable(self) -> bool:
        return True


class WorkInterrupted(Error):
    """The work has begun, but may be incomplete or unprotected. `__cause__` is its error, or else the loss of the lock."""


class WorkUnconfirmed(Error):
    """The work of a job has finished, but no server has confirmed its success, so the job may run again."""

    # What the work has returned.
    value: Any = None


class _Closed(Error, RuntimeError):
    """The client was closed while `run`, `run_many` or `lead` waited."""


def _from_status(code: int, message: str, details: _api.ErrorDetails) -> Error:
    """Converts an error of the server. The codes are DEADLINE_EXCEEDED, INTERNAL and UNAVAILABLE, and then RESOURCE_EXHAUSTED."""
    message = _remedies.with_token_remedy(details.reason, message)
    error = (Unavailable if code in (4, 13, 14) else Error)(details.reason, message)._with_details(details)
    error._is_exhausted = code == 8
    return error
