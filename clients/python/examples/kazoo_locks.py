"""The interfaces of kazoo's locks on Ticketlock. Copy this file, and replace `zk.Lock(path, ...)` with `Lock(client, path, ...)`."""

from __future__ import annotations

import threading

import ticketlock


class LockTimeout(Exception):
    """The lock was not acquired within the timeout."""


class CancelledError(Exception):
    """The wait was cancelled."""


class Lock:
    """The lock's key is `key_prefix + path`. Locks with different prefixes do not exclude each other."""

    _shared = False
    _capacity: int | None = None

    def __init__(
        self,
        client: ticketlock.Client,
        path: str,
        identifier: str | None = None,
        *,
        key_prefix: str = "",
    ) -> None:
        self.client, self.path, self.identifier = client, path, identifier
        self.key = key_prefix + path
        self._cancel = threading.Event()
        # Threads that share a `ReadLock` or `Semaphore` each add a lock.
        self._locks: list[ticketlock.Lock] = []

    @property
    def is_acquired(self) -> bool:
        return any(lock.is_held for lock in self._locks)

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        try:
            lock = self.client.lock(
                self.key,
                wait_timeout=timeout if blocking else 0,
                shared=self._shared,
                capacity=self._capacity,
                metadata={"identifier": self.identifier or ""},
                cancel=self._cancel,
            )
        except ticketlock.NotAcquired as error:
            if error.reason not in ("WOULD_WAIT", "WAIT_TIMEOUT"):
                raise CancelledError(str(error)) from error
            if blocking:
                raise LockTimeout(str(error)) from error
            return False
        self._locks.append(lock)
        return True

    def release(self) -> bool:
        return bool(self._locks) and self._locks.pop().release()

    def cancel(self) -> None:
        """Ends the waits that are in progress."""
        event, self._cancel = self._cancel, threading.Event()
        event.set()

    def contenders(self) -> list[str]:
        info = self.client.get(self.key)
        return [
            it.metadata.get("identifier", it.owner)
            for it in info.holders + info.waiters
        ]

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()


class WriteLock(Lock):
    """Excludes readers and other writers."""


class ReadLock(Lock):
    _shared = True


class Semaphore(Lock):
    def __init__(
        self,
        client: ticketlock.Client,
        path: str,
        identifier: str | None = None,
        max_leases: int = 1,
        *,
        key_prefix: str = "",
    ) -> None:
        super().__init__(client, path, identifier, key_prefix=key_prefix)
        self._capacity = max_leases

    def lease_holders(self) -> list[str]:
        return [
            it.metadata.get("identifier", it.owner)
            for it in self.client.get(self.key).holders
        ]
