"""The code shared by the blocking and asyncio clients: their configuration, and the
sessions of one event loop in one process.
"""

from __future__ import annotations

import copy
import logging
import os
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn, Protocol, cast

from ticketlock import _api, _holders, _options, _process
from ticketlock._callers import Callers
from ticketlock._calls import OpenCalls
from ticketlock._connection import Connection
from ticketlock._leases import LEASE_PART
from ticketlock._loops import Loop, Task
from ticketlock._observer import Observer
from ticketlock._partitions import Endpoints, Partitions
from ticketlock._process import clock
from ticketlock._requests import invalid_ttl
from ticketlock._session import Session
from ticketlock._settings import File, Settings, Token, TokenFunction
from ticketlock._ticket import UNLOCKING, Done
from ticketlock._workers import check_interpreter
from ticketlock.errors import Error, LockLost, Unavailable, _Closed
from ticketlock.info import LockInfo, Observation, Waiter
lazy from ticketlock import _messages
lazy from ticketlock._lock import Claim, Hold

_log = logging.getLogger("ticketlock")
# The maximum time that `close` waits for `on_*` callbacks, `run` callbacks, `with`
# blocks and unlocks.
CLOSE_SECONDS = 5.0
# How much of that time the `on_*` callbacks get before the locks are released.
_CALLBACK_SECONDS = 1.0


@dataclass
class Configuration:
    settings: Settings
    owner: str | None
    timeout: float
    follows_partitions: bool
    observer: Observer | None

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "cannot pickle or deep-copy a Ticketlock client, because its connections and "
            "locks belong to this process; create a client in the other process instead"
        )

    @staticmethod
    def of(
        *,
        endpoints: str | Sequence[str] | None,
        owner: str | None,
        token: Token,
        token_file: File,
        ca: File,
        cert: File,
        cert_key: File,
        token_function: TokenFunction | None,
        ssl_context: ssl.SSLContext | None,
        headers: Mapping[str, str] | None,
        timeout: _options.Seconds,
        follow_partitions: bool,
        observer: Callable[[Observation], object] | None,
    ) -> Configuration:
        """Validates the arguments of a client's constructor."""
        check_interpreter()
        owner = _options.text("owner", owner) if owner else None
        timeout = _options.limit("timeout", timeout)
        if timeout < 0:
            raise ValueError(f"timeout: expected 0 or more seconds, got {timeout}")
        settings = Settings(
            urls=endpoints,
            token=token,
            token_file=token_file,
            ca=ca,
            cert=cert,
            cert_key=cert_key,
            token_function=token_function,
            ssl_context=ssl_context,
            headers=headers,
        )
        return Configuration(
            settings=settings,
            owner=owner,
            timeout=timeout,
            follows_partitions=_options.flag("follow_partitions", follow_partitions),
            observer=None if observer is None else Observer(observer),
        )


class OpenRun(Protocol):
    """A `run`, `run_many` or `lead` call in progress, which `close` waits for."""

    def on_close(self) -> None: ...

    def abandon(self) -> None: ...


class Sessions:
    """A client's sessions and locks on one event loop.

    Call the methods only from that loop. They pass results and exceptions to `done`.
    """

    def __init__(self, configuration: Configuration, loop: Loop) -> None:
        self.loop = loop
        self.process = _process.current()
        self.observer = configuration.observer
        self.is_closed = False
        # Locks that are held or requested.
        self.holds: set[Hold] = set()
        self.callers = Callers()
        self.calls = OpenCalls(loop)
        self.runs: set[OpenRun] = set()
        # The claims that `close` has ended, but whose `with` blocks are still running.
        # Their locks stay held until then.
        self.blocks: set[Claim] = set()
        self.partitions = Partitions(
            configuration.settings, configuration.follows_partitions
        )
        self._configuration = configuration
        self._owner = configuration.owner or f"{socket.gethostname()}/{os.getpid()}"
        self._connections: dict[Endpoints, list[Connection]] = {}
        # The functions to call when `close` finishes, or `None` once it has finished.
        self._closing: list[Callable[[None], object]] | None = []
        # The `close` calls from inside a block, and the blocks that they are in.
        self._closing_inside: list[Callable[[None], object]] = []
        self._blocks_in_close: set[Claim] = set()
        # Set once `close` stops waiting for `on_*` callbacks and starts to release
        # locks.
        self._is_releasing = False

    def connection(self, key: str, *, needs_room: bool = True) -> Connection:
        """Returns the connection to use for a key.

        Opens an additional session if the existing ones have reached the server's
        limits.
        """
        endpoints = self.partitions.endpoints(key)
        connections = self._connections.setdefault(endpoints, [])
        for connection in connections:
            requests = connection.session.requests
            has_room = len(requests.tickets) < requests.tickets_max
            if has_room or not needs_room:
                return connection
        session = Session(self._owner, self._configuration.timeout)
        if connections:
            session.requests.tickets_max = connections[0].session.requests.tickets_max
        connection = Connection(
            self.loop,
            self._configuration.settings,
            endpoints,
            session,
            self._configuration.timeout,
        )
        connections.append(connection)
        return connection

    def get(self, key: str, done: Done[LockInfo]) -> None:
        request = _api.GetLockRequest(key=key)
        self._call("GetLock", key, request, _lock_info, done)

    def renew(self, key: str, token: int, ttl: float | None, done: Done[float]) -> None:
        def read(response: _messages.RenewResponse) -> float | Error:
            result = response.results[0]
            if result.status == _api.INVALID_TTL:
                return invalid_ttl(ttl)
            deadline = started + _api.seconds(result.ttl) * LEASE_PART
            return max(0.0, deadline - clock())

        started = clock()
        item = _api.RenewItem(key=key, fencing_token=token, ttl=_api.duration(ttl))
        self._call("Renew", key, _api.RenewRequest(items=[item]), read, done)

    def report_detach(self, key: str, token: int, done: Done[int]) -> None:
        def read(response: _messages.RenewResponse) -> int | Error:
            if response.results[0].status == _api.RENEWED:
                return token
            return LockLost("EXPIRED", f"lock {key} is no longer held")

        item = _api.RenewItem(key=key, fencing_token=token, detach=True)
        self._call("Renew", key, _api.RenewRequest(items=[item]), read, done)

    def unlock_token(
        self, key: str, token: int, outcome: _messages.Outcome | None, done: Done[bool]
    ) -> None:
        """Releases a lock. With an `outcome` that has no status, the server reports a job
        that required one.
        """

        def read(response: _messages.UnlockResponse) -> bool | Exception:
            if response.outcome_was_required:
                return RuntimeError(
                    f"lock {key} was released, but its job is recorded as failed because "
                    "`unlock_token` had no outcome; pass `success=True` or `success=False`"
                )
            return response.result == _api.RELEASED

        # With `unlock_id`, the server answers a retry with the first attempt's result.
        request = _api.UnlockRequest(
            key=key, fencing_token=token, outcome=outcome, unlock_id=_process.new_id()
        )
        if outcome is not None and not outcome.status:
            request.outcome_is_default = True
        self._call("Unlock", key, request, read, done)

    def close(
        self,
        after_callbacks: Callable[[Task], object] | None,
        enclosing_blocks: Sequence[Claim],
        done: Callable[[None], object],
    ) -> None:
        """Notifies the holders, releases their locks, and closes the connections.

        `after_callbacks` schedules a task to run once the `on_*` callbacks have
        returned. Without it, they get one event loop iteration.

        A caller cannot wait for its own `enclosing_blocks`. It gets `done` once nothing
        else is left, and the closing finishes in the background.
        """
        if self._closing is None:
            done(None)
            return
        if not self.is_closed:
            self._start_closing(self._closing, after_callbacks)

        if own := self.blocks.intersection(enclosing_blocks):
            for claim in own - self._blocks_in_close:
                _log.warning(
                    "the client was closed inside the block of lock %s; if the process "
                    "exits before that block does, the lock stays held until its lease "
                    "expires",
                    claim.options.key,
                )
            self._blocks_in_close |= own
            self._closing_inside.append(done)
            self._check_closing_soon()
        else:
            self._closing.append(done)

    def forget_run(self, run: OpenRun) -> None:
        self.runs.discard(run)
        self._check_closing_soon()

    def forget_block(self, claim: Claim) -> None:
        self.blocks.discard(claim)
        self._check_closing_soon()

    def _start_closing(
        self,
        waiting: list[Callable[[None], object]],
        after_callbacks: Callable[[Task], object] | None,
    ) -> None:
        self.is_closed = True
        for connection in self._all():
            connection.session.is_closing = True
        finish_timer = self.loop.call_later(CLOSE_SECONDS, self._finish)
        release_timer = self.loop.call_later(_CALLBACK_SECONDS, self._release_all)

        def cancel_timers(_: None) -> None:
            finish_timer.cancel()
            release_timer.cancel()

        waiting.append(cancel_timers)
        for run in list(self.runs):
            run.on_close()
        has_callbacks = False
        for hold in list(self.holds):
            if hold.announce_close():
                has_callbacks = True
        if after_callbacks and has_callbacks:
            after_callbacks(self._release_all)
        else:
            self.loop.call_soon(self._release_all)

    def _check_closing_soon(self) -> None:
        if self._is_releasing:
            self.loop.call_soon(self._finish_if_released)

    def _release_all(self) -> None:
        self._is_releasing = True
        for hold in list(self.holds):
            if not hold.outlasts_close():
                hold.release(None)
        for connection in self._all():
            connection.on_progress = self._finish_if_released
        self._finish_if_released()

    def _finish_if_released(self) -> None:
        if self.runs:
            return
        if any(connection.session.has_unlocks() for connection in self._all()):
            return
        if not self.blocks:
            self._finish()
        elif self.blocks <= self._blocks_in_close:
            self._finish_inside_blocks()

    def _finish_inside_blocks(self) -> None:
        while self._closing_inside:
            self._closing_inside.pop()(None)

    def _finish(self) -> None:
        waiting = self._closing
        self._closing = None
        if waiting is None:
            return
        for hold in self.holds:
            _log.warning(
                "lock %s is still in use after the client was closed; it will be "
                "released when its lease expires. Unlock it before you close the client",
                hold.ticket.key,
            )
        for connection in self._all():
            for ticket in connection.session.requests.tickets:
                if ticket.phase is UNLOCKING and ticket.deadline:
                    _log.warning(
                        "no server acknowledged the release of %s; "
                        "the lock will be released when its lease expires",
                        ticket.key,
                    )
            connection.close(Unavailable("UNAVAILABLE", "the client is closed"))
        for run in list(self.runs):
            run.abandon()
        for claim in self.blocks:
            # Nothing renews the lock any more, so the block's exit must report the loss.
            claim.loss = claim.loss or claim.reason
        self.blocks.clear()
        self.calls.close()
        for done in waiting:
            done(None)
        self._finish_inside_blocks()

    def _all(self) -> list[Connection]:
        return [
            connection
            for connections in self._connections.values()
            for connection in connections
        ]

    def _call[T, ResponseT: _messages.Message](
        self,
        name: str,
        key: str,
        request: _messages.Message,
        read: Callable[[ResponseT], T | Exception],
        done: Done[T],
        hops: int = 0,
    ) -> None:
        def on_result(result: _messages.Message | Exception) -> None:
            if not isinstance(result, Exception):
                done(read(cast(ResponseT, result)))
                return
            server = connection.servers.current()
            delay = self.partitions.follow(key, result, server, hops)
            if delay is None:
                # Copy the error: many calls can share it, but each needs its own
                # traceback.
                done(copy.copy(result))
            else:
                self.loop.call_later(
                    delay, lambda: self._call(name, key, request, read, done, hops + 1)
                )

        if self.is_closed:
            done(closed())
            return
        connection = self.connection(key, needs_room=False)
        connection.session.requests.call(name, request, on_result)
        connection.wake()


def closed() -> RuntimeError:
    """Returns the error for using a closed client. It is not an `Error`, so that it
    breaks out of retry loops that catch `Error`.
    """
    return RuntimeError("the client is closed")


def is_closed_error(error: BaseException | None) -> bool:
    """True if `error` was created by `closed`."""
    return type(error) is RuntimeError and error.args == closed().args


def closed_during_wait() -> Error:
    return _Closed("CLOSED", "the client is closed")


def _lock_info(response: _messages.GetLockResponse) -> LockInfo:
    lock = response.lock
    holders = [_holders.to_holder(holder) for holder in lock.holders]
    waiters = [
        Waiter(
            owner=waiter.owner,
            mode=_holders.mode_name(waiter),
            metadata=dict(waiter.metadata),
            waited=_api.seconds(waiter.waited),
        )
        for waiter in lock.waiters
    ]
    return LockInfo(holders, waiters, lock.waiters_total)
