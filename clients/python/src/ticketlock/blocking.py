"""The blocking client. It runs the asyncio client in a thread of its own."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import CancelledError
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from ticketlock import _process, aio
from ticketlock._options import arguments
from ticketlock._threads import LoopThread
from ticketlock.errors import Error, LockLost, NotAcquired
from ticketlock.info import LockInfo, ReleaseRequest

T = TypeVar("T")


class Client:
    """Connects to the active one of several servers. The arguments are those of `ticketlock.aio.Client`.

    Threads can share a client. After a fork, the child can use it too, but the locks of the parent stay with the parent.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        owner: str | None = None,
        token: str | None = None,
        token_file: str | Path | None = None,
        ca: str | Path | None = None,
        cert: str | Path | None = None,
        cert_key: str | Path | None = None,
        timeout: float = 30.0,
    ) -> None:
        self._client = aio.Client(
            endpoints, owner=owner, token=token, token_file=token_file, ca=ca, cert=cert, cert_key=cert_key, timeout=timeout
        )
        self._threads: dict[_process.Process, LoopThread] = {}

    def lock(
        self,
        key: str,
        *,
        wait_timeout: float | None = None,
        newest: bool = False,
        cancel: threading.Event | None = None,
        ttl: float = 30.0,
        auto_renew: bool = True,
        shared: bool = False,
        permits: int | None = None,
        capacity: int | None = None,
        min_hold: float = 0.0,
        max_hold: float | None = None,
        lock_delay: float = 0.0,
        metadata: Mapping[str, str] | None = None,
        on_queued: Callable[[int], object] | None = None,
        on_lost: Callable[[LockLost], object] | None = None,
        on_contended: Callable[[int], object] | None = None,
        on_release_requested: Callable[[ReleaseRequest], object] | None = None,
    ) -> Lock:
        """Waits for a lock: `with client.lock(key) as lock`. `ticketlock.aio.Client.lock` describes the options.

        If another thread sets `cancel`, the wait ends with `NotAcquired`. Callbacks are called in another thread, one after the other.
        """
        options, thread = arguments(locals()), self._thread()
        options.update({name: thread.in_background(value) for name, value in options.items() if name.startswith("on_") and value})
        request: aio.Request | None = None

        async def acquire() -> Lock:
            nonlocal request
            request = self._client.lock(**options)
            return Lock(self, await request)

        async def withdraw() -> None:
            if request:
                await request._lock._withdraw()

        try:
            return thread.run(acquire(), cancel)
        except Error:
            raise
        except BaseException as error:
            # After Ctrl-C, the request leaves the queue, even if it was granted at the same moment. A closed client has done that.
            with contextlib.suppress(RuntimeError):
                thread.run(withdraw())
            if isinstance(error, CancelledError):
                raise NotAcquired("CANCELLED", f"the wait for {key} was cancelled") from None
            raise

    def try_lock(
        self,
        key: str,
        *,
        ttl: float = 30.0,
        auto_renew: bool = True,
        shared: bool = False,
        permits: int | None = None,
        capacity: int | None = None,
        min_hold: float = 0.0,
        max_hold: float | None = None,
        lock_delay: float = 0.0,
        metadata: Mapping[str, str] | None = None,
        on_queued: Callable[[int], object] | None = None,
        on_lost: Callable[[LockLost], object] | None = None,
        on_contended: Callable[[int], object] | None = None,
        on_release_requested: Callable[[ReleaseRequest], object] | None = None,
    ) -> Lock | None:
        """Returns the lock if it is free, and `None` otherwise."""
        try:
            return self.lock(wait_timeout=0, **arguments(locals()))
        except NotAcquired:
            return None

    def get(self, key: str) -> LockInfo:
        """Returns who holds the key, and who waits for it."""
        return self._run(self._client.get(key))

    def renew(self, key: str, fencing_token: int, ttl: float | None = None) -> float:
        """Extends the lease of a detached lock. Returns the seconds for which it is certainly held, or 0 if it has ended."""
        return self._run(self._client.renew(key, fencing_token, ttl))

    def unlock_token(self, key: str, fencing_token: int, *, success: bool = True, note: str = "") -> bool:
        """Releases a detached lock. Returns False if it had already ended."""
        return self._run(self._client.unlock_token(key, fencing_token, success=success, note=note))

    def close(self) -> None:
        """Releases all locks of this process, and closes the connections. Waits at most 5 s for a server."""
        # The error means that the client is closed already.
        with contextlib.suppress(RuntimeError):
            self._run(self._client.close())
        self._thread().stop()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _thread(self) -> LoopThread:
        process = _process.current()
        return self._threads.get(process) or self._threads.setdefault(process, LoopThread())

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._thread().run(coroutine)


class Lock:
    """A lock that this client holds. It is renewed until it is released or lost."""

    def __init__(self, client: Client, lock: aio.Lock) -> None:
        self._client, self._lock = client, lock
        self.key, self.fencing_token, self.slot = lock.key, lock.fencing_token, lock.slot

    @property
    def is_held(self) -> bool:
        """True if the lock is certainly held at this moment. False in a forked child."""
        return self._lock.is_held

    @property
    def valid_for(self) -> float:
        """The seconds for which the lock is certainly held without another renewal."""
        return self._lock.valid_for

    def lost(self) -> LockLost | None:
        """Waits until the lock has ended. Returns the reason, or `None` if it was released or detached."""
        return self._client._run(self._lock.lost())

    def unlock(self, *, success: bool = True, note: str = "") -> None:
        """Releases the lock, and tells the next holder whether the work was successful. Raises `LockLost` if it was lost before."""
        self._client._run(self._lock.unlock(success=success, note=note))

    def release(self, *, success: bool = True, note: str = "") -> bool:
        """Like `unlock`, but returns False if there was nothing to release, because the lock was released or lost before."""
        return not self._lock._ended.done() and self._client._run(self._lock.release(success=success, note=note))

    def extend(self, ttl: float | None = None) -> None:
        """Starts a new lease now, optionally with a new length. The lock never ends earlier for it. Raises `LockLost` if it has ended."""
        self._client._run(self._lock.extend(ttl))

    def detach(self) -> int:
        """Leaves the lock to its lease. Returns the fencing token, with which any client can call `renew` and `unlock_token`."""
        return self._client._run(self._lock.detach())

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._client._run(self._lock.__aexit__(kind, error, trace))
