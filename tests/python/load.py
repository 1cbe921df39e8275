"""Generates load with contention through generated stubs. It covers every way to request, lose and release a lock."""

import os
import threading

import grpc
from google.protobuf.duration_pb2 import Duration

import stubs
from processes import BOUND_SECONDS

pb = stubs.lock_pb2
COMPETITORS = 6
PAUSE_SECONDS = 0.02


def milliseconds(count):
    return Duration(seconds=count // 1000, nanos=count % 1000 * 1_000_000)


class Load:
    """Generates load during its `with` block. `errors` contains unexpected errors of the workers."""

    def __init__(self, address):
        self.channel = grpc.insecure_channel(address)
        self.locks = stubs.service_pb2_grpc.LockServiceStub(self.channel)
        self.stop = threading.Event()
        self.errors = []
        steps = [self.lock_exclusive] * COMPETITORS + [self.lock_shared] * 2 + [self.lock_permits] * 2
        steps += [self.lose_lease, self.time_out, self.try_lock, self.cancel, self.renew, self.send_invalid_key]
        self.threads = [threading.Thread(target=self.loop, args=(step, n)) for n, step in enumerate(steps)]

    def __enter__(self):
        self.watch = self.locks.WatchLocks(pb.WatchLocksRequest())
        # A deadline would end this lock during a slow run, and give it to a worker that expects to wait.
        self.held = self.locks.Lock(pb.LockRequest(key="held", owner="holder", ttl=milliseconds(3_600_000)))
        self.held_token = wait_for_grant(self.held).fencing_token
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join(BOUND_SECONDS)
        self.held.cancel()
        self.watch.cancel()
        self.channel.close()

    def loop(self, step, number):
        try:
            while not self.stop.wait(PAUSE_SECONDS):
                step(f"worker-{number}")
        except Exception as error:  # pylint: disable=broad-except
            self.errors.append(f"{step.__name__}: {error!r}")

    def lock(self, key, owner, **fields):
        return self.locks.Lock(pb.LockRequest(key=key, owner=owner, **fields), timeout=BOUND_SECONDS)

    def unlock(self, key, owner, **fields):
        return self.locks.Unlock(pb.UnlockRequest(key=key, owner=owner, **fields), timeout=BOUND_SECONDS)

    def lock_and_unlock(self, key, owner, **fields):
        stream = self.lock(key, owner, **fields)
        token = wait_for_grant(stream).fencing_token
        self.unlock(key, owner, fencing_token=token)
        for _ in stream:
            pass
        return token

    def lock_exclusive(self, owner):
        self.lock_and_unlock("hot", owner)

    def lock_shared(self, owner):
        self.lock_and_unlock("mixed", owner, mode=pb.LOCK_MODE_SHARED)

    def lock_permits(self, owner):
        self.lock_and_unlock("permits", owner, mode=pb.LOCK_MODE_PERMITS, permits=2, capacity=3)

    def lose_lease(self, owner):
        stream = self.lock("lease", owner, ttl=milliseconds(100), on_disconnect=pb.ON_DISCONNECT_LEASE)
        token = wait_for_grant(stream).fencing_token
        for _ in stream:
            pass
        self.unlock("lease", owner, fencing_token=token)

    def time_out(self, owner):
        for _ in self.lock("held", owner, wait_timeout=milliseconds(50)):
            pass

    def try_lock(self, owner):
        self.locks.TryLock(pb.TryLockRequest(key="held", owner=owner), timeout=BOUND_SECONDS)

    def cancel(self, owner):
        request_id = os.urandom(16)
        stream = self.lock("held", owner, request_id=request_id)
        next(stream)
        self.unlock("held", owner, request_id=request_id)
        for _ in stream:
            pass

    def renew(self, _):
        for token in (self.held_token, 1):
            items = [pb.RenewItem(key="held", fencing_token=token)]
            self.locks.Renew(pb.RenewRequest(owner="holder", items=items), timeout=BOUND_SECONDS)

    def send_invalid_key(self, owner):
        try:
            next(self.lock("", owner))
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.INVALID_ARGUMENT:
                return
            raise
        raise RuntimeError("an empty key was accepted")


def wait_for_grant(stream):
    for message in stream:
        if message.WhichOneof("event") == "granted":
            return message.granted
    raise RuntimeError("the stream ended without a grant")
