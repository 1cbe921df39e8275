"""Runs code under a lock, using generated gRPC stubs. docs/guides/stubs.md explains the recipe.

Copy everything above `main` into your application, and call `with_lock`.
"""

import logging
import math
import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import grpc
from ticketlock.v1 import lock_pb2 as pb
from ticketlock.v1.service_pb2_grpc import LockServiceStub

TTL_SECONDS = 60  # Well above the longest step. A crash blocks the key for this long.
TEMPORARY = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED")

type Renew = Callable[[], pb.RevokeRequested | None]


class LockError(Exception):
    """The lock was lost, or no server confirmed it."""


class NotAcquired(LockError):
    """The work has not started, so the call is safe to retry."""


class Refused(LockError):
    """The server has ended the request, so there is nothing to withdraw."""


def with_lock[T](
    key: str,
    work: Callable[[int, Renew], T],
    timeout: float = 90,
    check_stop: Callable[[], None] = lambda: None,
    metadata: Mapping[str, str] | None = None,
) -> T:
    """Waits up to `timeout` seconds for the lock, then returns `work(token, renew)`. Thread-safe.

    `work` must call `renew` between its steps, and should stop if that returns an operator's revoke request.
    To stop waiting early, raise an exception in `check_stop`. Waiters see `metadata`, such as a `traceparent`.
    """
    started = monotonic()
    deadline = started + timeout
    owner = f"{socket.gethostname()}:{os.getpid()}"
    # Never share a request ID between acquisitions: they would all get the same lock.
    ids = {"key": key, "owner": owner, "request_id": os.urandom(16)}
    try:
        token = acquire({**ids, "metadata": metadata}, deadline, check_stop)
        if monotonic() - started >= min(1, TTL_SECONDS / 10):
            renew(key, token, deadline)  # A late grant may be stale.
    except Refused as error:
        raise NotAcquired(f"not acquired: {error}") from error
    except BaseException as error:
        # If the cleanup takes longer, it continues in the background.
        cleanup = threading.Thread(target=withdraw, args=[ids], daemon=True)
        cleanup.start()
        cleanup.join(0.25)
        if isinstance(error, LockError):
            raise NotAcquired(f"not acquired: {error}") from error
        raise

    # With these fields, a retry gets RELEASED only if this unlock released the lock.
    held = {"key": key, "fencing_token": token, "unlock_id": os.urandom(16)}
    try:
        result = work(token, lambda: renew(key, token))
    except BaseException:
        with suppress(LockError):
            unlock(held)
        raise
    if unlock(held) != pb.UNLOCK_RESULT_RELEASED:
        raise LockError("the lock was lost")
    return result


def acquire(
    fields: dict[str, Any], deadline: float, check_stop: Callable[[], None]
) -> int:
    """Resends the request until it is granted, and returns the fencing token."""
    # A resend keeps the queue position, and a held lock lasts until its lease expires.
    request = pb.LockRequest(
        **fields, on_disconnect=pb.ON_DISCONNECT_GRACE, client_renews=True
    )
    request.ttl.FromMilliseconds(int(TTL_SECONDS * 1000))
    blocker = ""

    def await_grant(locks: LockServiceStub, options: dict[str, Any]) -> int | None:
        nonlocal blocker
        check_stop()
        seconds_left = min(max(0, deadline - monotonic() - 0.1), 1e9)
        request.wait_timeout.FromMilliseconds(int(seconds_left * 1000))
        stream = locks.Lock(request, **options)
        event = None
        try:
            for event in stream:
                if event.HasField("granted"):
                    return int(event.granted.fencing_token)
                if event.queued.HasField("holder"):
                    blocker = describe(pb.Obstacle(holder=event.queued.holder))
                if event.HasField("refused"):
                    blocker = describe(event.refused.obstacle) or blocker
                    raise Refused(pb.RefusedReason.Name(event.refused.reason))
                if event.HasField("lost"):
                    blocker = ""
                    raise LockError("the lock was lost")
        except grpc.RpcError:
            if event is None:  # Otherwise, the server works and the request is queued.
                raise
        finally:
            stream.cancel()
        return None

    token = None
    try:
        while token is None:
            token = call(await_grant, deadline)
    except LockError as error:
        if blocker:
            raise type(error)(f"{error} ({blocker})") from error
        raise
    check_stop()
    return token


def describe(obstacle: pb.Obstacle) -> str:
    """Says what blocks a request. The server hides owners from clients that may not inspect the key."""
    match obstacle.WhichOneof("kind"):
        case "holder":
            holder = obstacle.holder
            text = f"held by {holder.owner or 'another client'} with fencing token {holder.fencing_token}"
            trace = holder.metadata.get("traceparent", "")
            if re.fullmatch("[0-9a-f-]+", trace):
                text += f"; traceparent={trace}"
            return text
        case "waiter":
            return f"queued behind {obstacle.waiter.owner or 'another client'}"
        case "lock_delay_left":
            return "blocked by an earlier lock's lock_delay or min_hold"
        case "operator":
            return f"{obstacle.operator.by}: {obstacle.operator.message}"
    return ""


def renew(
    key: str, token: int, deadline: float = math.inf
) -> pb.RevokeRequested | None:
    request = pb.RenewRequest(items=[{"key": key, "fencing_token": token}])
    response = call(lambda locks, options: locks.Renew(request, **options), deadline)
    (result,) = response.results
    if result.status != pb.RENEW_STATUS_RENEWED:
        raise LockError("the lock was lost")
    return result.revoke_requested if result.HasField("revoke_requested") else None


def unlock(fields: dict[str, Any]) -> Any:
    request = pb.UnlockRequest(**fields)
    return call(lambda locks, options: locks.Unlock(request, **options)).result


def withdraw(ids: dict[str, Any]) -> None:
    """Cancels a request that may be queued, granted or still on its way."""
    with suppress(Exception):
        # On a busy server, `Unlock` can overtake the request by seconds.
        for pause in (0, 0.1, 4):
            sleep(pause)
            if unlock(ids) != pb.UNLOCK_RESULT_NOT_FOUND:
                return


def call[T](send: Callable[[Any, dict[str, Any]], T], deadline: float = math.inf) -> T:
    """Tries the servers in turn until the deadline, but for at most 35 s."""
    deadline = min(deadline, monotonic() + 35)
    while True:
        timeout = min(4, deadline - monotonic())
        options = {"timeout": timeout, "metadata": headers()}
        with mutex:
            endpoint, slots = endpoints[0].strip(" /"), free_slots
            if not slots:
                # Proxies allow as few as 100 calls per connection. More would block `Unlock`.
                slots.extend([LockServiceStub(connect(endpoint))] * 50)
            locks = slots.pop()
        try:
            return send(locks, options)
        except grpc.RpcError as error:
            problem = f"{endpoint}: {error.details()}"
            # An error without a reason comes from the network or a proxy.
            has_reason = "ticketlock-reason" in dict(error.trailing_metadata() or ())
            if has_reason and error.code().name not in TEMPORARY:
                raise LockError(error.details()) from error
            if monotonic() + 0.2 >= deadline:
                # Spares the next call a silent server. A shorter attempt proves nothing.
                if timeout >= 0.5:
                    move_on(slots, problem)
                raise LockError(problem) from error
        finally:
            slots.append(locks)

        sleep(0.2)
        move_on(slots, problem)


def move_on(failed_slots: list[LockServiceStub], problem: str) -> None:
    """Switches to the next endpoint, unless another thread already has."""
    global free_slots
    with mutex:
        if failed_slots is free_slots:
            logging.getLogger(__name__).warning(problem)
            free_slots = []  # The garbage collector closes the old connections.
            endpoints.append(endpoints.pop(0))


def connect(endpoint: str) -> grpc.Channel:
    scheme, _, address = endpoint.rpartition("://")
    # Without this option, all channels to an address share one TCP connection.
    settings = [("grpc.use_local_subchannel_pool", 1)]
    if scheme != "https":
        return grpc.insecure_channel(address, settings)
    ca = variable("TICKETLOCK_CA")
    tls = grpc.ssl_channel_credentials(Path(ca).read_bytes() if ca else None)
    return grpc.secure_channel(address, tls, settings)


def headers() -> list[tuple[str, str]]:
    secret = variable("TICKETLOCK_TOKEN")
    if file := variable("TICKETLOCK_TOKEN_FILE"):
        secret = Path(file).read_text("utf-8-sig").strip()
    return [("authorization", f"Bearer {secret}")] if secret else []


def variable(name: str) -> str:
    return os.environ.get(name, "").strip()


endpoints = (variable("TICKETLOCK_ENDPOINT") or "http://127.0.0.1:8476").split(",")
# A connection to the first endpoint appears once for each call that it can still take.
free_slots: list[LockServiceStub] = []
mutex = threading.Lock()


def main() -> None:
    # A signal lets the current step finish, because the lock must outlast the work.
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())

    def check_stop() -> None:
        if stopping.is_set():
            sys.exit("stopped by a signal")

    def work(token: int, renew: Renew) -> None:
        for step in (1, 2, 3):
            if step > 1:
                check_stop()
                if revoke := renew():
                    sys.exit(f"stopped for {revoke.by}: {revoke.reason}")
            print(f"step {step} with token {token}", flush=True)
            sleep(1)  # Your work. It may block.

    with_lock("jobs/daily", work, check_stop=check_stop)


if __name__ == "__main__":
    main()
