"""The asyncio client.

    async with ticketlock.aio.Client() as client:
        async with client.lock("reports/daily") as lock:
            ...  # Send lock.fencing_token with each write.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import grpc

from ticketlock import _api
from ticketlock._servers import CALL_SECONDS, Route, Servers
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable, from_grpc

_log = logging.getLogger("ticketlock")
# The maximum time until the first server responds.
_CONNECT_SECONDS = 5.0
# Without a server, a request with a wait timeout fails this long after its timeout. This is enough to try a second server.
_EXTRA_SECONDS = 3.0
_RETRY_SECONDS = 0.2
# The clocks of client and server may differ by 1 %, so the client counts on a shorter lease.
_LEASE_PART = 0.98
# The minimum time between two renewals.
_RENEW_SECONDS = 0.05
# The maximum time for releases in the background, because `close` waits for them.
_LEAVE_SECONDS = 5.0
# The time in which the reason of a loss can still arrive after a refused renewal.
_REASON_SECONDS = 1.0


def _clock() -> float:
    """Leases also end while the machine sleeps, so this clock must not stop."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic()


def _duration(seconds: float) -> Any:
    return _api.Duration(seconds=int(seconds), nanos=int(seconds % 1 * 1e9))


class Client:
    """Connects to the active one of several servers with the same store, by default to those in TICKETLOCK_ENDPOINT.

    `timeout` is the time without any server after which a waiting request fails with `Unavailable`. A new request fails after at most 5 s.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        owner: str | None = None,
        token: str | None = None,
        ca: str | Path | None = None,
        timeout: float = 30.0,
    ) -> None:
        endpoints = endpoints or os.environ.get("TICKETLOCK_ENDPOINT") or "http://127.0.0.1:8476"
        token = token or os.environ.get("TICKETLOCK_TOKEN")
        self._metadata = [("authorization", f"Bearer {token.strip()}")] if token else []
        urls = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        ca = ca or os.environ.get("TICKETLOCK_CA")
        self._servers = Servers(urls, self._metadata, Path(ca).read_bytes() if ca else None)
        self._owner = owner or f"{socket.gethostname()}/{os.getpid()}"
        self._timeout = timeout
        self._is_closed = False
        self._tasks: set[asyncio.Task[None]] = set()
        # Locks that are held.
        self._locks: set[Lock] = set()

    def lock(
        self,
        key: str,
        *,
        wait_timeout: float | None = None,
        ttl: float = 30.0,
        metadata: Mapping[str, str] | None = None,
        on_queued: Callable[[int], None] | None = None,
        on_lost: Callable[[LockLost], None] | None = None,
    ) -> Request:
        """Requests a lock: `async with client.lock(key) as lock`, or `lock = await client.lock(key)`.

        `wait_timeout` limits the time in the queue; 0 means that the request never waits. If this process dies or becomes
        unreachable, the lock ends after at most `ttl` seconds. `on_queued` gets the number of requests ahead.
        """
        if self._is_closed:
            raise _closed()
        request = _api.LockRequest(
            key=key,
            owner=self._owner,
            request_id=os.urandom(16),
            on_disconnect="ON_DISCONNECT_GRACE",
            client_renews=True,
            ttl=_duration(ttl),
            metadata=metadata,
            events={"queue_updates": on_queued is not None},
        )
        if wait_timeout is not None:
            request.wait_timeout.CopyFrom(_duration(wait_timeout))
        return Request(Lock(self, request, on_queued, on_lost))

    async def try_lock(self, key: str, **options: Any) -> Lock | None:
        """Returns the lock if it is free, and `None` otherwise. The options are those of `lock`."""
        try:
            return await self.lock(key, wait_timeout=0, **options)
        except NotAcquired:
            return None

    async def close(self) -> None:
        """Releases all locks, and closes the connections."""
        self._is_closed = True
        for lock in list(self._locks):
            lock._leave()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._servers.close()

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _call(self, name: str, request: Any, deadline: float) -> Any:
        """Repeats a call until a server answers, or the time is over. A renewal is also repeated after all errors of the server."""
        while True:
            route = self._servers.route()
            seconds = max(0.01, min(CALL_SECONDS, deadline - _clock()))
            try:
                with self._servers.method(route, name) as method:
                    response = await method(request, timeout=seconds, metadata=self._metadata)
                if response is not None:
                    return response
                error: Error = Unavailable("UNKNOWN", "the call has ended without a response")
            except grpc.aio.AioRpcError as cause:
                error = from_grpc(cause)
            if not isinstance(error, Unavailable) and name != "Renew":
                raise error
            self._servers.fail_over(route, error.reason)
            if _clock() + _RETRY_SECONDS > deadline:
                raise error
            await asyncio.sleep(_RETRY_SECONDS)

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a task, for which `close` waits."""
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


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


class Lock:
    """A lock that this client holds. It is renewed until it is released or lost."""

    def __init__(
        self,
        client: Client,
        request: Any,
        on_queued: Callable[[int], None] | None,
        on_lost: Callable[[LockLost], None] | None,
    ) -> None:
        self.key: str = request.key
        # Higher than all earlier tokens of this key. Resources should refuse writes with a token that is smaller than the highest one.
        self.fencing_token = 0
        self._client, self._request, self._on_queued, self._on_lost = client, request, on_queued, on_lost
        self._store_id = b""
        self._deadline = 0.0
        self._granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # The result is `None` if the lock was released.
        self._ended: asyncio.Future[LockLost | None] = asyncio.get_running_loop().create_future()
        # Set when the server knows the latest request, or does not respond.
        self._responded = asyncio.Event()
        self._is_stopped = False
        # The stream has ended without an error or a last event. Either another program has released the lock, or a proxy has ended the
        # stream. The next stream tells which.
        self._may_be_unlocked = False
        self._following: asyncio.Task[None] | None = None
        self._renewing: asyncio.Task[None] | None = None

    @property
    def is_held(self) -> bool:
        """True if nobody else can hold the lock at this moment."""
        return not self._is_stopped and _clock() < self._deadline

    async def lost(self) -> LockLost | None:
        """Waits until the lock has ended. Returns the reason, or `None` if it was released."""
        return await asyncio.shield(self._ended)

    async def unlock(self, *, success: bool = True, note: str = "") -> None:
        """Releases the lock, and tells the next holder whether the work was successful. Raises `LockLost` if it was lost before."""
        if not self._ended.done():
            status = "OUTCOME_STATUS_SUCCESS" if success else "OUTCOME_STATUS_FAILURE"
            was_held = _clock() < self._deadline
            try:
                response = await self._release({"status": status, "note": note}, self._client._timeout)
            except asyncio.CancelledError:
                self._leave()
                raise
            result = _api.enum_name("UnlockResult", response.result)
            # The result of a repeated unlock is ALREADY_RELEASED if the first response was lost.
            is_repeated = result == "UNLOCK_RESULT_ALREADY_RELEASED" and was_held and not response.ended_by
            is_released = result == "UNLOCK_RESULT_RELEASED" or is_repeated
            reason = _reason("LostReason", response.ended_by) if response.ended_by else "EXPIRED"
            self._end(None if is_released else LockLost(reason, f"the lock {self.key} was lost"))
        if error := self._ended.result():
            raise error

    async def __aenter__(self) -> Lock:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        """Releases the lock. Raises `LockLost` if it was lost before, unless there is another error."""
        try:
            await self.unlock(success=error is None)
        except Unavailable as problem:
            _log.warning("the lock %s was not released, so it ends with its lease: %s", self.key, problem)
        except LockLost:
            if error is None:
                raise

    async def _acquire(self) -> Lock:
        if self._following:
            raise RuntimeError("each request can only be used once")
        self._following = self._client._start(self._follow())
        self._following.add_done_callback(self._on_followed)
        self._client._locks.add(self)
        try:
            await self._granted
            # Only the response to a renewal tells for how long the lock is held.
            await self._renew()
            if self._ended.done():
                raise self._ended.result() or _closed()
        except BaseException as error:
            if isinstance(error, NotAcquired):
                self._end(None)
            self._leave()
            raise
        self._renewing = self._client._start(self._keep_renewing())
        return self

    def _leave(self) -> None:
        """Releases the lock or leaves the queue in the background, also if the current task is cancelled."""

        async def release() -> None:
            # If no server has ever responded, it is unlikely that one knows the request.
            seconds = _LEAVE_SECONDS if self._store_id else _REASON_SECONDS
            try:
                await self._release(None, seconds)
            except Error as error:
                if not self.fencing_token:
                    return
                _log.warning("the lock %s was not released, so it ends with its lease: %s", self.key, error)

        if self._ended.done():
            return
        self._stop()
        self._ended.set_result(None)
        if not self._granted.done():
            self._granted.set_exception(_closed())
        self._client._locks.discard(self)
        self._client._start(release())

    async def _release(self, outcome: Mapping[str, str] | None, seconds: float) -> Any:
        """Releases the lock or leaves the queue. From now on, only the response tells whether the lock was lost. Without one, it ends
        with its lease.
        """
        self._stop()
        # Order: an unlock that overtakes its request has no effect.
        if not self._responded.is_set():
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._responded.wait(), CALL_SECONDS)
        ticket = {"key": self.key, "owner": self._request.owner, "request_id": self._request.request_id}
        request = _api.UnlockRequest(**ticket, fencing_token=self.fencing_token, outcome=outcome)
        try:
            return await self._client._call("Unlock", request, _clock() + seconds)
        finally:
            self._cancel(self._following)

    async def _follow(self) -> None:
        """Reads the events of the request until it has ended. After a lost connection, the same request continues."""
        unavailable_at = _clock() + min(_CONNECT_SECONDS, self._client._timeout)
        give_up_at = math.inf
        if self._request.HasField("wait_timeout"):
            give_up_at = _clock() + self._request.wait_timeout.ToTimedelta().total_seconds() + _EXTRA_SECONDS
        while not self._is_stopped:
            route, retry_at = self._client._servers.route(), _clock() + _RETRY_SECONDS
            has_events, error = await self._read_stream(route)
            if self._is_stopped:
                return
            # A lock that is already held only depends on its renewals.
            if not isinstance(error, Unavailable) and not self._granted.done():
                raise error
            # If a proxy ends a stream that has worked, the address is probably still the right one.
            is_reset = has_events and error.reason in ("CANCELLED", "INTERNAL", "UNKNOWN")
            self._client._servers.fail_over(route, error.reason, keep_address=is_reset)
            unavailable_at = min(math.inf if has_events else unavailable_at, _clock() + self._client._timeout)
            if _clock() > min(unavailable_at, give_up_at) and not self._granted.done():
                raise error
            await asyncio.sleep(max(0.0, retry_at - _clock()))

    async def _read_stream(self, route: Route) -> tuple[bool, Error]:
        """Sends the request on a new stream, and handles its events. Returns whether there were any, and why the stream has ended."""
        self._responded.clear()
        self._request.attach.number += 1
        has_events = False
        with self._client._servers.method(route, "Lock") as method:
            call = method(self._request, metadata=self._client._metadata)
            try:
                # A server that works responds at once.
                await asyncio.wait_for(call.initial_metadata(), CALL_SECONDS)
                self._responded.set()
                async for response in call:
                    has_events = True
                    self._on_response(response)
                    self._may_be_unlocked = False
                self._may_be_unlocked |= has_events
                return has_events, Unavailable("UNKNOWN", "the stream has ended without a result")
            except asyncio.TimeoutError:
                return has_events, Unavailable("DEADLINE_EXCEEDED", "the server does not respond")
            except grpc.aio.AioRpcError as cause:
                return has_events, from_grpc(cause)
            finally:
                call.cancel()
                self._responded.set()

    def _on_followed(self, task: asyncio.Task[None]) -> None:
        self._responded.set()
        error = None if task.cancelled() else task.exception()
        if error and not self._granted.done():
            self._granted.set_exception(error)

    def _on_response(self, response: Any) -> None:
        if self._is_stopped:
            return
        if response.store_id and self._store_id not in (b"", response.store_id) and self._granted.done():
            self._end(LockLost("STORE_CHANGED", f"the server does not know the lock {self.key} any more"))
        self._store_id = response.store_id or self._store_id
        event = response.WhichOneof("event")
        if event == "queued" and self._on_queued:
            self._on_queued(response.queued.position)
        elif event == "granted" and not self._granted.done():
            self.fencing_token = response.granted.fencing_token
            # From now on, a repeated request must not wait for another lock.
            self._request.attach.mode = _api.enum_number("AttachMode", "ATTACH_MODE_ONLY")
            self._granted.set_result(None)
        elif event == "lost":
            lost = response.lost
            text = f"{lost.by}: {lost.message}" if lost.by else f"the lock {self.key} was lost"
            error = LockLost(_reason("LostReason", lost.reason), text)
            # The grant itself may have been lost with an earlier stream.
            if not self._granted.done():
                self._granted.set_exception(error)
            self._end(error)
        elif event == "refused" and self._granted.done() and self._may_be_unlocked:
            self._end(LockLost("UNLOCKED", f"another program has released the lock {self.key}"))
        elif event == "refused" and self._granted.done():
            self._end(LockLost("EXPIRED", f"the lock {self.key} has ended while the connection was lost"))
        elif event == "refused":
            self._stop()
            self._granted.set_exception(_not_acquired(self.key, response.refused))

    async def _renew(self) -> None:
        """Extends the lease, and determines until when the lock is held."""
        sent = _clock()
        request = _api.RenewRequest(items=[{"key": self.key, "fencing_token": self.fencing_token}])
        response = await self._client._call("Renew", request, self._deadline or sent + self._client._timeout)
        result = response.results[0]
        if _api.enum_name("RenewStatus", result.status) != "RENEW_STATUS_RENEWED":
            raise LockLost("EXPIRED", f"the lock {self.key} has ended")
        self._deadline = sent + (result.ttl.seconds + result.ttl.nanos / 1e9) * _LEASE_PART

    async def _keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(max(_RENEW_SECONDS, (self._deadline - _clock()) / 3))
            try:
                await self._renew()
            except LockLost as error:
                self._deadline = 0.0
                # The stream tells the reason, if there is one.
                await asyncio.sleep(_REASON_SECONDS)
                return self._end(error)
            except Error as error:
                await asyncio.sleep(max(0.0, self._deadline - _clock()))
                return self._end(LockLost("EXPIRED", f"the lock {self.key} could not be renewed: {error}"))

    def _stop(self) -> None:
        """Ends the renewals, and ignores further events."""
        self._is_stopped = True
        self._cancel(self._renewing)

    def _cancel(self, task: asyncio.Task[None] | None) -> None:
        if task and task is not asyncio.current_task():
            task.cancel()

    def _end(self, error: LockLost | None) -> None:
        if self._ended.done():
            return
        self._stop()
        self._cancel(self._following)
        self._ended.set_result(error)
        self._client._locks.discard(self)
        if error:
            _log.warning("%s", error)
            if self._on_lost:
                self._on_lost(error)


def _closed() -> RuntimeError:
    return RuntimeError("the client is closed")


def _reason(enum: str, number: int) -> str:
    """Returns the name of a reason without the prefix of its enum, such as `WAIT_TIMEOUT`."""
    return _api.enum_name(enum, number).split("_REASON_", 1)[-1]


def _not_acquired(key: str, refused: Any) -> NotAcquired:
    text, kind = f"the lock {key} was not acquired", refused.obstacle.WhichOneof("kind")
    if kind == "holder":
        text += f", because {refused.obstacle.holder.owner} holds it"
    elif kind == "operator":
        text += f": {refused.obstacle.operator.by}: {refused.obstacle.operator.message}"
    return NotAcquired(_reason("RefusedReason", refused.reason), text)
