"""The errors of both clients. `reason` is a name for programs, such as `WAIT_TIMEOUT`. docs/errors.md of the server lists all reasons."""

from __future__ import annotations

from typing import Any


class Error(Exception):
    """A failed request."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message}" if message else reason)
        self.reason = reason
        self._message = message

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets `multiprocessing` and Celery pass the error to another process."""
        return type(self), (self.reason, self._message), self.__dict__


class Unavailable(Error):
    """No server has accepted the request in time."""


class NotAcquired(Error):
    """The request has ended without a lock, for example because somebody else holds it."""


class LockLost(Error):
    """The lock has ended before it was released, so somebody else may hold it now."""


def from_grpc(error: Any) -> Error:
    """Converts the error of a call that the application has made with grpcio, such as a `grpc.aio.AioRpcError`."""
    code = error.code().name
    reason = dict(error.trailing_metadata() or ()).get("ticketlock-reason", code)
    kind = Unavailable if code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "INTERNAL") else Error
    return kind(str(reason), error.details() or "")
