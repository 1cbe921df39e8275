"""The errors of both clients. `reason` is a name for programs, such as `WAIT_TIMEOUT`. docs/errors.md of the server lists all reasons."""

from __future__ import annotations

import grpc


class Error(Exception):
    """A failed request."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(f"{reason}: {message}" if message else reason)
        self.reason = reason


class Unavailable(Error):
    """No server has accepted the request in time."""


class NotAcquired(Error):
    """The request has ended without a lock, for example because somebody else holds it."""


class LockLost(Error):
    """The lock has ended before it was released, so somebody else may hold it now."""


def from_grpc(error: grpc.aio.AioRpcError) -> Error:
    """Converts the error of a call. The server adds the reason to its trailers. After `Unavailable`, the same request can succeed later,
    or at another server. An error without a reason comes from a proxy or the network, whatever its code.
    """
    trailers = dict(error.trailing_metadata() or ())
    reason = trailers.get("ticketlock-reason", error.code().name)
    transient = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.INTERNAL)
    kind = Unavailable if error.code() in transient or "ticketlock-reason" not in trailers else Error
    return kind(str(reason), error.details() or "")
