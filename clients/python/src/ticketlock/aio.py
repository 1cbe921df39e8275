"""The asyncio client.

    async with ticketlock.aio.Client() as client:
        async with client.lock("reports/daily") as lock:
            ...  # Send lock.fencing_token with each write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from ticketlock import _api, _process
from ticketlock._calls import CLOSE_SECONDS, LEASE_PART, Calls, clock
from ticketlock._lock import Lock, closed
from ticketlock._options import Options, arguments
from ticketlock._settings import Settings
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable
from ticketlock.info import Holder, LockInfo, ReleaseRequest, Waiter

__all__ = ["Client", "Error", "Lock", "LockLost", "NotAcquired", "Request", "Unavailable"]


class Client:
    """Connects to the active one of several servers with the same store, by default to those in TICKETLOCK_ENDPOINT.

    `timeout` is the time without any server after which a waiting request fails with `Unavailable`. A new request fails after at most 5 s.
    `ca` is a PEM file with the authorities to trust; `cert` and `cert_key` are PEM files for servers that require a certificate.
    Each event loop and each forked process that uses the client has its own connections and locks.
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
        self._settings = Settings(endpoints, token, token_file, ca, cert, cert_key)
        self._owner, self._timeout = owner, timeout
        self._is_closed = False
        # Entries of the parent process stay, because their finalizers would write to its connections.
        self._loops: dict[tuple[_process.Process, asyncio.AbstractEventLoop], Calls] = {}

    def lock(
        self,
        key: str,
        *,
        wait_timeout: float | None = None,
        newest: bool = False,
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
    ) -> Request:
        """Requests a lock: `async with client.lock(key) as lock`, or `lock = await client.lock(key)`. Times are in seconds.

        Args:
            wait_timeout: Limits the time in the queue; 0 means that the request never waits. Then `NotAcquired` is raised.
            newest: A newer request with this option replaces this one while it waits.
            ttl: The length of the lease. If this process dies or becomes unreachable, the lock ends after at most this time.
            auto_renew: If False, the lock ends with its lease unless the application calls `extend`.
            shared: Other shared requests can hold the key at the same time.
            permits: The part of `capacity` to take. Default: 1.
            capacity: Makes the key a semaphore with this number of permits.
            min_hold: The lock blocks others for at least this time, even if it is released earlier.
            max_hold: The lock is lost after this time, even if it is renewed.
            lock_delay: If the lock is lost, it still blocks others for this time.
            metadata: Information for everybody who can see the lock.
            on_queued: Called with the number of requests ahead.
            on_lost: Called if the lock is lost.
            on_contended: Called with the number of waiters while the lock is held.
            on_release_requested: Called if an operator asks for the lock.
        """
        return Request(Lock(self._calls(), Options(**arguments(locals()))))

    async def try_lock(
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
        """Returns the lock if it is free, and `None` otherwise. The options are those of `lock`."""
        try:
            return await self.lock(wait_timeout=0, **arguments(locals()))
        except NotAcquired:
            return None

    async def get(self, key: str) -> LockInfo:
        """Returns who holds the key, and who waits for it."""
        lock = (await self._calls().call("GetLock", _api.GetLockRequest(key=key))).lock
        holders = [Holder(it.owner, _mode(it), dict(it.metadata), it.fencing_token, _api.seconds(it.lease_left)) for it in lock.holders]
        waiters = [Waiter(it.owner, _mode(it), dict(it.metadata), _api.seconds(it.waited)) for it in lock.waiters]
        return LockInfo(holders, waiters, lock.waiters_total)

    async def renew(self, key: str, fencing_token: int, ttl: float | None = None) -> float:
        """Extends the lease of a detached lock. Returns the seconds for which it is certainly held, or 0 if it has ended."""
        sent = clock()
        lease = await self._calls().renew(key, fencing_token, ttl)
        return max(0.0, sent + lease * LEASE_PART - clock())

    async def unlock_token(self, key: str, fencing_token: int, *, success: bool = True, note: str = "") -> bool:
        """Releases a detached lock. Returns False if it had already ended."""
        request = _api.UnlockRequest(key=key, fencing_token=fencing_token, outcome=_api.outcome(success, note))
        response = await self._calls().call("Unlock", request)
        return _api.enum_name("UnlockResult", response.result) == "UNLOCK_RESULT_RELEASED"

    async def close(self) -> None:
        """Releases all locks of this process, and closes the connections. Waits at most 5 s for a server."""
        self._is_closed = True
        for calls in self._own_calls():
            if calls.loop is asyncio.get_running_loop():
                await calls.close()
            elif calls.loop.is_running():
                closing = asyncio.run_coroutine_threadsafe(calls.close(), calls.loop)
                # The other loop can end before it has finished.
                await asyncio.wait([asyncio.wrap_future(closing)], timeout=CLOSE_SECONDS)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _calls(self) -> Calls:
        if self._is_closed:
            raise closed()
        place = _process.current(), asyncio.get_running_loop()
        if place not in self._loops:
            for calls in self._own_calls():
                if calls.loop.is_closed():
                    self._loops.pop((calls.process, calls.loop), None)
            self._loops[place] = Calls(self._settings, self._owner, self._timeout)
        return self._loops[place]

    def _own_calls(self) -> list[Calls]:
        return [calls for calls in self._loops.copy().values() if calls.process == _process.current()]


class Request(Awaitable["Lock"]):
    """A request for a lock, which starts when it is awaited or entered."""

    def __init__(self, lock: Lock) -> None:
        self._lock = lock

    def __await__(self) -> Generator[Any, None, Lock]:
        return self._lock._acquire().__await__()

    async def __aenter__(self) -> Lock:
        return await self._lock._acquire()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._lock.__aexit__(kind, error, trace)


def _mode(ticket: Any) -> str:
    return _api.enum_name("LockMode", ticket.mode).removeprefix("LOCK_MODE_")
