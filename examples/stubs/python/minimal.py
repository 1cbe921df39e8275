"""Runs code under a lock, without failover. docs/guides/stubs.md describes its limits."""

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

import grpc
from ticketlock.v1 import lock_pb2 as pb
from ticketlock.v1.service_pb2_grpc import LockServiceStub


def with_lock(locks: LockServiceStub, key: str, work: Callable[[int], None]) -> None:
    events = locks.Lock(pb.LockRequest(key=key, owner="worker"))
    try:
        grant = next((it.granted for it in events if it.HasField("granted")), None)
        if grant is None:
            raise RuntimeError("the lock was not acquired")
        threading.Thread(target=keep_reading, args=[events], daemon=True).start()
        try:
            work(grant.fencing_token)
        finally:
            request = pb.UnlockRequest(key=key, fencing_token=grant.fencing_token)
            if locks.Unlock(request).result != pb.UNLOCK_RESULT_RELEASED:
                raise RuntimeError("the lock was lost")
    finally:
        events.cancel()


def keep_reading(events: Iterable[pb.LockResponse]) -> None:
    with suppress(grpc.RpcError):
        list(events)


if __name__ == "__main__":
    with grpc.insecure_channel("127.0.0.1:8476") as channel:
        locks = LockServiceStub(channel)
        with_lock(locks, "jobs/daily", lambda token: print("working with token", token))
