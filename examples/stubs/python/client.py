"""Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe."""

import os
import time
from pathlib import Path
from typing import Any

import grpc
from ticketlock.v1 import lock_pb2
from ticketlock.v1.service_pb2_grpc import LockServiceStub

KEY = "jobs/daily"
# Well above the longest step. After a crash, others wait for up to this time.
TTL_SECONDS = 60
# Without pings, `acquire` would wait forever for a server that has gone silent.
KEEPALIVE = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]


def work(step: int, token: int) -> None:
    print(f"step {step} with token {token}", flush=True)
    time.sleep(1)  # Your work. It may block.


def variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def connect() -> grpc.Channel:
    """Uses the variables that `ticketlock join` writes, or else a local server."""
    endpoints = variable("TICKETLOCK_ENDPOINT") or "http://127.0.0.1:8476"
    scheme, _, address = endpoints.split(",")[0].rstrip("/").rpartition("://")
    if scheme != "https":
        return grpc.insecure_channel(address, KEEPALIVE)
    ca = variable("TICKETLOCK_CA")
    tls = grpc.ssl_channel_credentials(Path(ca).read_bytes() if ca else None)
    return grpc.secure_channel(address, tls, KEEPALIVE)


def authorization() -> list[tuple[str, str]]:
    """Returns the metadata with the access token, if there is one."""
    secret = variable("TICKETLOCK_TOKEN")
    if file := variable("TICKETLOCK_TOKEN_FILE"):
        secret = Path(file).read_text("utf-8-sig")
    return [("authorization", f"Bearer {secret.strip()}")] if secret else []


def acquire(locks: LockServiceStub) -> int:
    """Waits for the lock, and returns its fencing token."""
    request = lock_pb2.LockRequest(
        key=KEY,
        owner="ann",
        on_disconnect=lock_pb2.ON_DISCONNECT_LEASE,  # The lock outlives the stream.
        ttl={"seconds": TTL_SECONDS},
    )
    for message in locks.Lock(request, metadata=authorization()):
        if message.HasField("granted"):
            return int(message.granted.fencing_token)
        if message.HasField("refused"):
            reason = lock_pb2.RefusedReason.Name(message.refused.reason)
            raise RuntimeError(f"not acquired: {reason}")
    raise RuntimeError("not acquired: the stream has ended")


def renew(locks: LockServiceStub, token: int) -> None:
    """Confirms that the lock is still held, and starts a new lease."""
    item = lock_pb2.RenewItem(key=KEY, fencing_token=token)
    response = with_retries(locks.Renew, lock_pb2.RenewRequest(items=[item]))
    if response.results[0].status != lock_pb2.RENEW_STATUS_RENEWED:
        raise RuntimeError("the lock was lost")


def with_retries(call: Any, request: Any) -> Any:
    """Tries a call for 30 s, because the connection can have broken during the work."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return call(request, metadata=authorization(), timeout=5)
        except grpc.RpcError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


with connect() as channel:
    locks = LockServiceStub(channel)
    token = acquire(locks)
    try:
        renew(locks, token)  # The grant can be old if this process has stalled.
        for step in (1, 2, 3):
            work(step, token)
            renew(locks, token)
    finally:
        with_retries(locks.Unlock, lock_pb2.UnlockRequest(key=KEY, fencing_token=token))
