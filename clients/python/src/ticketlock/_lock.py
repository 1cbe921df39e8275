"""A lock of the asyncio client, from the request until it is released or lost. docs/clients.md of the server explains the rules."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Any, TypeVar

from ticketlock import _api, _process
from ticketlock._calls import LEASE_PART, RETRY_SECONDS, Calls, clock
from ticketlock._options import Options
from ticketlock._servers import Route
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable
from ticketlock.info import ReleaseRequest

T = TypeVar("T")
_log = logging.getLogger("ticketlock")
# The maximum time until the first server responds.
_CONNECT_SECONDS = 5.0
# Without a server, a request with a wait timeout fails this long after its timeout. This is enough to try a second server.
_EXTRA_SECONDS = 3.0
# The minimum time between two renewals.
_RENEW_SECONDS = 0.05
# The maximum time for which a cancelled call waits until the server confirms the end of the request.
_CANCEL_SECONDS = 1.0
# The time in which the reason of a loss can still arrive after a refused renewal.
_REASON_SECONDS = 1.0
# Unlike the default generator, this one does not depend on a seed of the application.
_random = random.SystemRandom()


class Lock:
    """A lock that this client holds. It is renewed until it is released or lost."""

    def __init__(self, calls: Calls, options: Options) -> None:
        self.key = options.key
        # Higher than all earlier tokens of this key. Resources should refuse writes with a token that is smaller than the highest one.
        self.fencing_token = 0
        # With permits: a number from 0 to capacity - 1 that no other holder has.
        self.slot: int | None = None
        self._calls, self._options, self._request = calls, options, options.to_request(calls.owner)
        self._store_id = b""
        # The lock is certainly held until the deadline. The server ends the lease a little later.
        self._deadline = self._lease_end = 0.0
        self._expiry_reason = "EXPIRED"
        self._granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # The result is `None` if the lock was released.
        self._ended: asyncio.Future[LockLost | None] = asyncio.get_running_loop().create_future()
        # Set when the server knows the latest request, or does not respond.
        self._responded = asyncio.Event()
        self._responded.set()
        self._is_stopped = False
        # The stream has ended without an error or a last event. Either another program has released the lock, or a proxy has ended the
        # stream. The next stream tells which.
        self._may_be_unlocked = False
        # The number of attempts that the server has refused with a delay. They have changed nothing.
        self._refusals = 0
        self._following: asyncio.Task[None] | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._releasing: asyncio.Task[None] | None = None
        self._release_error: Error | None = None

    @property
    def is_held(self) -> bool:
        """True if the lock is certainly held at this moment. False in a forked child."""
        return self.valid_for > 0

    @property
    def valid_for(self) -> float:
        """The seconds for which the lock is certainly held without another renewal."""
        return 0.0 if self._is_stopped or self._is_inherited() else max(0.0, self._deadline - clock())

    async def lost(self) -> LockLost | None:
        """Waits until the lock has ended. Returns the reason, or `None` if it was released or detached."""
        self._check_caller()
        return await asyncio.shield(self._ended)

    async def unlock(self, *, success: bool = True, note: str = "") -> None:
        """Releases the lock, and tells the next holder whether the work was successful. Raises `LockLost` if it was lost before.

        After `Unavailable`, or if this call is cancelled, the release continues in the background. In a forked child, nothing happens.
        """
        if self._is_inherited():
            return
        if not self._ended.done():
            self._check_caller()
            releasing = self._start_release(_api.outcome(success, note))
            try:
                await asyncio.wait([releasing], timeout=self._calls.timeout)
            except asyncio.CancelledError:
                await self._withdraw()
                raise
            if not releasing.done() or releasing.cancelled():
                raise Unavailable("UNAVAILABLE", f"no server has confirmed the release of {self.key}; the client tries until it is closed")
            if self._release_error:
                raise self._release_error
        if error := self._ended.result():
            raise error

    async def release(self, *, success: bool = True, note: str = "") -> bool:
        """Like `unlock`, but returns False if there was nothing to release, because the lock was released or lost before."""
        is_first = not self._is_stopped and not self._is_inherited()
        try:
            await self.unlock(success=success, note=note)
        except LockLost:
            return False
        return is_first

    async def extend(self, ttl: float | None = None) -> None:
        """Starts a new lease now, optionally with a new length. The lock never ends earlier for it. Raises `LockLost` if it has ended."""
        self._check_held()
        await self._renew(ttl, min(self._deadline, clock() + self._calls.timeout))
        self._check_held()

    async def detach(self) -> int:
        """Leaves the lock to its lease. Returns the fencing token, with which any client can call `renew` and `unlock_token`."""
        self._check_held()
        self._end(None)
        return self.fencing_token

    async def __aenter__(self) -> Lock:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        """Releases the lock. Raises `LockLost` if it was lost before, unless there is another error."""
        try:
            await self.unlock(success=error is None)
        except Unavailable as problem:
            _log.warning("%s", problem)
        except LockLost:
            if error is None:
                raise

    def _is_inherited(self) -> bool:
        return self._calls.process != _process.current()

    def _check_caller(self) -> None:
        if self._is_inherited():
            raise RuntimeError(f"the lock {self.key} belongs to the parent process; acquire it after the fork, or use `detach`")
        if self._calls.loop is not asyncio.get_running_loop() and not self._ended.done():
            raise RuntimeError(f"the lock {self.key} belongs to another event loop; use it only there, or use `ticketlock.Client`")

    def _check_held(self) -> None:
        self._check_caller()
        if not self.is_held:
            raise (self._ended.result() if self._ended.done() else None) or LockLost("EXPIRED", f"the lock {self.key} has ended")

    async def _acquire(self) -> Lock:
        if self._following:
            raise RuntimeError("each request can only be used once")
        if self._calls.servers.is_closed:
            raise closed()
        self._following = self._calls.start(self._follow())
        self._following.add_done_callback(self._on_followed)
        self._calls.locks.add(self)
        try:
            await self._granted
            # Only the response to a renewal tells for how long the lock is held.
            await self._renew(None, clock() + self._calls.timeout)
            if self._ended.done():
                raise self._ended.result() or closed()
        except asyncio.CancelledError:
            await self._withdraw()
            raise
        except GeneratorExit:
            # The event loop does not run any more.
            raise
        except BaseException as error:
            if isinstance(error, NotAcquired):
                self._end(None)
            self._leave()
            raise
        self._renewing = self._calls.start(self._keep_lease())
        return self

    def _leave(self) -> None:
        """Releases the lock or leaves the queue in the background."""
        if self._ended.done() or self._releasing:
            return
        if self._request.attach.number > self._refusals:
            self._start_release(None)
        self._end(None)
        if not self._granted.done():
            self._granted.set_exception(closed())

    async def _withdraw(self) -> None:
        """Like `_leave`, but waits a moment for the server, so that the next request of the caller does not meet this one."""
        self._leave()
        if self._releasing:
            await asyncio.wait([self._releasing], timeout=_CANCEL_SECONDS)

    def _start_release(self, outcome: Mapping[str, str] | None) -> asyncio.Task[None]:
        """From now on, only the response to the unlock tells whether the lock was lost."""
        self._stop()
        self._releasing = self._releasing or self._calls.start(self._release(outcome, was_held=clock() < self._deadline))
        return self._releasing

    async def _release(self, outcome: Mapping[str, str] | None, *, was_held: bool) -> None:
        try:
            # Order: an unlock that overtakes its request has no effect.
            await self._responded.wait()
            response = await self._send_unlock(outcome)
            result = _api.enum_name("UnlockResult", response.result)
            # The result of a repeated unlock is ALREADY_RELEASED if the first response was lost.
            is_repeated = result == "UNLOCK_RESULT_ALREADY_RELEASED" and was_held and not response.ended_by
            if result != "UNLOCK_RESULT_RELEASED" and not is_repeated:
                reason = _reason("LostReason", response.ended_by) if response.ended_by else "EXPIRED"
                self._end(LockLost(reason, f"the lock {self.key} was lost"))
        except Error as error:
            self._release_error = error
            if outcome:
                # The lock must not stay held because of a note that is too long.
                with contextlib.suppress(Error):
                    await self._send_unlock(None)
        except asyncio.CancelledError:
            if self.fencing_token:
                _log.warning("no server has confirmed the release of %s, so it ends with its lease", self.key)
            raise
        finally:
            if not self._calls.loop.is_closed():
                self._end(None)
                self._cancel(self._following)

    async def _abandon(self) -> None:
        """Ends a lock whose lease is over. A server that restarts would start the lease again."""
        await asyncio.sleep(self._lease_end - clock())
        # Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
        outcome = {"status": "OUTCOME_STATUS_LOST"} if self._options.lock_delay else None
        with contextlib.suppress(Error):
            await self._send_unlock(outcome, abandoned=True)

    async def _send_unlock(self, outcome: Mapping[str, str] | None, *, abandoned: bool = False) -> Any:
        ticket = {"key": self.key, "owner": self._request.owner, "request_id": self._request.request_id}
        request = _api.UnlockRequest(**ticket, fencing_token=self.fencing_token, outcome=outcome, abandoned=abandoned)
        # If no server has ever responded, it is unlikely that one knows the request.
        return await self._calls.call("Unlock", request, math.inf if self._store_id else clock() + _CANCEL_SECONDS)

    async def _follow(self) -> None:
        """Reads the events of the request until it has ended. After a lost connection, the same request continues."""
        unavailable_at = clock() + min(_CONNECT_SECONDS, self._calls.timeout)
        wait_end = clock() + _api.seconds(self._request.wait_timeout) if self._request.HasField("wait_timeout") else math.inf
        while not self._is_stopped:
            route, retry_at = self._calls.servers.route(), clock() + RETRY_SECONDS
            has_events, error = await self._read_stream(route)
            if self._is_stopped:
                return
            if error.retry_after is not None and not isinstance(error, Unavailable):
                await self._back_off(error, error.retry_after, wait_end)
                unavailable_at = math.inf
                continue
            # A lock that is already held only depends on its renewals.
            if not isinstance(error, Unavailable) and not self._granted.done():
                raise error
            # If a proxy ends a stream that has worked, the address is probably still the right one.
            is_reset = has_events and error.reason in ("CANCELLED", "INTERNAL", "UNKNOWN")
            self._calls.servers.fail_over(route, error.reason, keep_address=is_reset)
            unavailable_at = min(math.inf if has_events else unavailable_at, clock() + self._calls.timeout)
            if clock() > min(unavailable_at, wait_end + _EXTRA_SECONDS) and not self._granted.done():
                raise error
            await asyncio.sleep(max(0.0, retry_at - clock()))

    async def _back_off(self, error: Error, delay: float, wait_end: float) -> None:
        """Waits until a refused request can be repeated. Raises the error if the wait for the lock would end before."""
        self._refusals += 1
        # The random part keeps the clients from coming back together.
        pause = delay * _random.uniform(1, 1.5)
        if wait_end < math.inf and not self._granted.done():
            if (left := wait_end - clock() - pause) <= 0:
                raise error
            self._request.wait_timeout.CopyFrom(_api.duration(left))
        await asyncio.sleep(pause)

    async def _read_stream(self, route: Route) -> tuple[bool, Error]:
        """Sends the request on a new stream, and handles its events. Returns whether there were any, and why the stream has ended."""
        self._responded.clear()
        self._request.attach.number += 1
        has_events = False
        with self._calls.servers.connection(route) as connection:
            async with contextlib.aclosing(connection.responses("Lock", self._request)) as responses:
                while self._releasing or not self._is_stopped:
                    try:
                        response = await anext(responses, None)
                    except Error as error:
                        return has_events, error
                    finally:
                        self._responded.set()
                    if response is None:
                        self._may_be_unlocked |= has_events
                        break
                    has_events = True
                    self._on_response(response)
                    self._may_be_unlocked = False
        return has_events, Unavailable("UNKNOWN", "the stream has ended without a result")

    def _on_followed(self, task: asyncio.Task[None]) -> None:
        self._responded.set()
        error = None if task.cancelled() else task.exception()
        if error and not self._granted.done():
            self._granted.set_exception(error)

    def _on_response(self, response: Any) -> None:
        previous_store, self._store_id = self._store_id, response.store_id or self._store_id
        if self._is_stopped:
            return
        if previous_store != self._store_id and self.fencing_token:
            self._end(LockLost("STORE_CHANGED", f"the server does not know the lock {self.key} any more"))
        event = response.WhichOneof("event")
        if event == "queued" and self._options.on_queued:
            self._options.on_queued(response.queued.position)
        elif event == "contended":
            _notify(self._options.on_contended, response.contended.waiters)
        elif event == "revoke_requested":
            asked = response.revoke_requested
            _notify(self._options.on_release_requested, ReleaseRequest(asked.by, asked.reason, _api.seconds(asked.time_left)))
        elif event == "granted" and not self._granted.done():
            self.fencing_token = response.granted.fencing_token
            self.slot = response.granted.slot if response.granted.HasField("slot") else None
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

    async def _renew(self, ttl: float | None, deadline: float) -> None:
        """Extends the lease, and determines until when the lock is held."""
        sent = clock()
        if not (lease := await self._calls.renew(self.key, self.fencing_token, ttl, deadline)):
            self._deadline = 0.0
            raise LockLost(self._expiry_reason, f"the lock {self.key} has ended")
        self._options.ttl = ttl or self._options.ttl
        if self._options.max_hold and lease < self._options.ttl * LEASE_PART:
            self._expiry_reason = "MAX_HOLD"
        self._deadline = max(self._deadline, sent + lease * LEASE_PART)
        self._lease_end = max(self._lease_end, clock() + lease)

    async def _keep_lease(self) -> None:
        """Renews the lease unless the application does, and reports its end."""
        problem = "was not extended in time"
        while not self._is_stopped:
            try:
                while self._options.auto_renew and not self._is_stopped:
                    await asyncio.sleep(max(_RENEW_SECONDS, self.valid_for / 3))
                    await self._renew(None, self._deadline)
            except LockLost as error:
                # The stream tells the reason, if there is one.
                await asyncio.sleep(_REASON_SECONDS)
                return None if self._is_stopped else self._end(error)
            except Error as error:
                problem = f"could not be renewed: {error}"
            await asyncio.sleep(self.valid_for)
            if not self.is_held and not self._is_stopped:
                self._calls.start(self._abandon())
                self._end(LockLost(self._expiry_reason, f"the lock {self.key} {problem}"))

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
        if not self._releasing:
            self._cancel(self._following)
        self._ended.set_result(error)
        self._calls.locks.discard(self)
        if error:
            _log.warning("%s", error)
            _notify(self._options.on_lost, error)


def _notify(callback: Callable[[T], object] | None, value: T) -> None:
    try:
        if callback:
            callback(value)
    except Exception:
        _log.exception("a callback has failed")


def closed() -> RuntimeError:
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
