"""Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import grpc
from ticketlock.v1 import lock_pb2
from ticketlock.v1.service_pb2_grpc import LockServiceStub

KEY = "jobs/daily"
OWNER = "ann"
# Well above the longest step. After a crash, others wait for up to this time.
TTL_SECONDS = 60
TEMPORARY_CODES = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")

is_stopping = False


def work(step: int, token: int) -> None:
    print(f"step {step} with token {token}", flush=True)
    time.sleep(1)  # Your work. It may block.


def request_stop(*_: object) -> None:
    """Lets the present step end, because the lock must outlast the work."""
    global is_stopping
    is_stopping = True


def check_stop() -> None:
    if is_stopping:
        sys.exit("stopped by a signal")


def variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def connect(endpoint: str) -> grpc.Channel:
    scheme, _, address = endpoint.strip(" /").rpartition("://")
    if scheme != "https":
        return grpc.insecure_channel(address)
    ca = variable("TICKETLOCK_CA")
    tls = grpc.ssl_channel_credentials(Path(ca).read_bytes() if ca else None)
    return grpc.secure_channel(address, tls)


def options() -> dict[str, Any]:
    """Returns the access token, and a deadline for the connection and the whole call."""
    secret = variable("TICKETLOCK_TOKEN")
    if file := variable("TICKETLOCK_TOKEN_FILE"):
        secret = Path(file).read_text("utf-8-sig").strip()
    metadata = [("authorization", f"Bearer {secret}")] if secret else []
    return {"metadata": metadata, "timeout": 4}


def with_retries(call: Any) -> Any:
    """Tries one server after the other for 30 s, and begins with the last good one."""
    give_up_at = time.monotonic() + 30
    while True:
        try:
            with connect(endpoints[0]) as channel:
                return call(LockServiceStub(channel))
        except grpc.RpcError as error:
            # An error without a reason comes from the network or a proxy.
            is_from_server = "ticketlock-reason" in dict(error.trailing_metadata())
            is_final = is_from_server and error.code().name not in TEMPORARY_CODES
            if is_final or time.monotonic() > give_up_at:
                raise
            print(f"{endpoints[0]}: {error.details()}", file=sys.stderr)
        endpoints.append(endpoints.pop(0))
        time.sleep(0.5)


def await_grant(locks: LockServiceStub, request: lock_pb2.LockRequest) -> int | None:
    """Returns the fencing token, or None if the stream ends while the request waits."""
    is_queued = False
    try:
        for message in locks.Lock(request, **options()):
            if message.HasField("granted"):
                return int(message.granted.fencing_token)
            if message.HasField("refused"):
                reason = lock_pb2.RefusedReason.Name(message.refused.reason)
                raise RuntimeError(f"not acquired: {reason}")
            if message.HasField("lost"):
                raise RuntimeError("the lock was lost")
            is_queued = True
    except grpc.RpcError:
        if not is_queued:
            raise
    return None


def renew(token: int) -> None:
    """Confirms that the lock is still held, and starts a new lease."""
    request = lock_pb2.RenewRequest(items=[{"key": KEY, "fencing_token": token}])
    response = with_retries(lambda locks: locks.Renew(request, **options()))
    if response.results[0].status != lock_pb2.RENEW_STATUS_RENEWED:
        raise RuntimeError("the lock was lost")


# The variables are those that `ticketlock join` writes.
endpoints = (variable("TICKETLOCK_ENDPOINT") or "http://127.0.0.1:8476").split(",")
request = lock_pb2.LockRequest(
    key=KEY,
    owner=OWNER,
    request_id=os.urandom(16),  # A repeated request keeps its place or its lock.
    on_disconnect=lock_pb2.ON_DISCONNECT_GRACE,  # Both outlive the stream.
    client_renews=True,  # The lock lasts until its lease ends.
    ttl={"seconds": TTL_SECONDS},
)
signal.signal(signal.SIGTERM, request_stop)
try:
    token = None
    while token is None:
        check_stop()
        token = with_retries(lambda locks: await_grant(locks, request))
    renew(token)  # The grant can be old if this process has stalled.
    for step in (1, 2, 3):
        check_stop()
        work(step, token)
        renew(token)
finally:
    # This releases the lock, or cancels the request if it still waits.
    unlock = lock_pb2.UnlockRequest(key=KEY, owner=OWNER, request_id=request.request_id)
    with_retries(lambda locks: locks.Unlock(unlock, **options()))
