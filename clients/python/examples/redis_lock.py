"""The interface of redis-py's `Lock` on Ticketlock. Copy this file, and replace `redis.lock(name, ...)` with `Lock(client, name, ...)`."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import ticketlock


class LockError(Exception):
    """The lock was not acquired, or is used in the wrong state."""


class LockNotOwnedError(LockError):
    """The lock was lost."""


class Lock:
    """With a `timeout`, the lock ends unless it is extended. Without one, it lasts as long as the process. Nothing needs `sleep`.

    The lock's key is `key_prefix + name`. Locks with different prefixes do not exclude each other.
    """

    def __init__(
        self,
        client: ticketlock.Client,
        name: str,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
        *,
        key_prefix: str = "",
    ) -> None:
        self.client, self.name, self.timeout = client, name, timeout
        self.key = key_prefix + name
        self.blocking, self.blocking_timeout = blocking, blocking_timeout
        self._local = threading.local() if thread_local else SimpleNamespace()

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
    ) -> bool:
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self.blocking if blocking is None else blocking):
            wait = 0
        try:
            self._local.lock = self.client.lock(
                self.key,
                wait_timeout=wait,
                ttl=self.timeout or 30,
                auto_renew=not self.timeout,
            )
        except ticketlock.NotAcquired:
            return False
        return True

    def release(self) -> None:
        lock = self._acquired()
        del self._local.lock
        if not lock.release():
            raise LockNotOwnedError(f"{self.name} was lost before its release")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Unlike in Redis, `replace_ttl` cannot make the lock end earlier."""
        lock = self._acquired()
        if not self.timeout:
            raise LockError(f"{self.name} has no timeout to extend")
        try:
            lock.extend(
                additional_time if replace_ttl else lock.valid_for + additional_time
            )
        except ticketlock.LockLost as error:
            raise LockNotOwnedError(str(error)) from error
        return True

    def reacquire(self) -> bool:
        return self.extend(self.timeout or 0, replace_ttl=True)

    def locked(self) -> bool:
        return bool(self.client.get(self.key).holders)

    def owned(self) -> bool:
        return hasattr(self._local, "lock") and self._acquired().is_held

    def __enter__(self) -> Lock:
        if not self.acquire():
            raise LockError(f"{self.name} was not acquired in time")
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def _acquired(self) -> ticketlock.Lock:
        lock: ticketlock.Lock | None = getattr(self._local, "lock", None)
        if not lock:
            raise LockError(f"{self.name} is not acquired")
        return lock
