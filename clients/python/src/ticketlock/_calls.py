"""The calls of a client in one event loop of one process: their retries, and the tasks that continue in the background."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from ticketlock import _api, _process
from ticketlock._connection import CALL_SECONDS
from ticketlock._servers import Servers
from ticketlock._settings import Settings
from ticketlock.errors import Error, Unavailable

if TYPE_CHECKING:
    from ticketlock._lock import Lock

RETRY_SECONDS = 0.2
# The clocks of client and server may differ by 1 %, so the client counts on a shorter lease.
LEASE_PART = 0.98
# The maximum time for which `close` waits for releases.
CLOSE_SECONDS = 5.0


def clock() -> float:
    """Leases also end while the machine sleeps, so this clock must not stop."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic()


class Calls:
    def __init__(self, settings: Settings, owner: str | None, timeout: float) -> None:
        self.process, self.loop = _process.current(), asyncio.get_running_loop()
        self.owner = owner or f"{socket.gethostname()}/{os.getpid()}"
        self.timeout = timeout
        self.servers = Servers(settings)
        # Locks that are held or requested.
        self.locks: set[Lock] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def call(self, name: str, request: Any, deadline: float | None = None, *, retries_all: bool = False) -> Any:
        """Repeats a call until a server answers, or the time is over. With `retries_all`, also after errors of the server."""
        deadline = deadline or clock() + self.timeout
        while not self.servers.is_closed:
            route = self.servers.route()
            try:
                with self.servers.connection(route) as connection:
                    return await connection.call(name, request, max(0.01, min(CALL_SECONDS, deadline - clock())))
            except Error as error:
                if not isinstance(error, Unavailable) and not retries_all:
                    raise
                self.servers.fail_over(route, error.reason)
                if clock() + RETRY_SECONDS > deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)
        raise Unavailable("UNAVAILABLE", "the client is closed")

    async def renew(self, key: str, token: int, ttl: float | None, deadline: float | None = None) -> float:
        """Returns the length of the new lease, or 0 if the lock has ended. A holder tries until its `deadline`, whatever the error."""
        # A detached lock can have any owner. Servers of version 0.1 require one.
        owner = self.owner if deadline else ""
        request = _api.RenewRequest(owner=owner, items=[{"key": key, "fencing_token": token, "ttl": _api.duration(ttl)}])
        result = (await self.call("Renew", request, deadline, retries_all=deadline is not None)).results[0]
        if _api.enum_name("RenewStatus", result.status) == "RENEW_STATUS_INVALID_TTL":
            raise Error("INVALID_TTL", f"ttl: {ttl} s is out of range; by default, the server allows 0.1 s to 24 h")
        return _api.seconds(result.ttl)

    def start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a task, for which `close` waits."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        for lock in list(self.locks):
            lock._leave()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_SECONDS)
        await self.servers.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
