"""The asyncio client for Ticketlock, a distributed lock service with FIFO queues.

Applications start with `Client`, which renews leases and reconnects automatically:

    async with ticketlock.aio.Client() as client:
        async with client.lock("jobs/daily") as lock:
            ...  # Send lock.fencing_token with each write.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import ssl
from collections.abc import (
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from pathlib import Path
from types import TracebackType
from typing import Any, Unpack, cast

from ticketlock import _bodies, _callers, _options, _process, _reports
from ticketlock._attempt import attempt_in_task
from ticketlock._client import CLOSE_SECONDS, Configuration, Sessions, closed
from ticketlock._ending import conclude, queues_again
from ticketlock._leader import Candidate
from ticketlock._lock import CANCEL_SECONDS, BaseLock, Claim, Unlock
from ticketlock._loops import AsyncioLoop
from ticketlock._options import UNSTATED, LockOptions, Options, Seconds, TryLockOptions
from ticketlock._plan import Plan, check_work, for_all_keys, for_one_key
from ticketlock._ticket import Done
from ticketlock.errors import (
    AlreadyDone,
    Error,
    LockLost,
    NotAcquired,
    Unavailable,
    WorkInterrupted,
    WorkUnconfirmed,
)
from ticketlock.info import (  # noqa: F401
    Holder,
    LockInfo,
    Observation,
    ReleaseRequest,
    WaitDetails,
    Waiter,
)
lazy from ticketlock import _messages

__all__ = [
    "AlreadyDone",
    "Client",
    "Error",
    "Lock",
    "LockLost",
    "NotAcquired",
    "Request",
    "Unavailable",
    "WorkInterrupted",
    "WorkUnconfirmed",
]

_EventLoop = asyncio.AbstractEventLoop
# Keeps the tasks of async `on_*` callbacks alive, because the event loop only holds
# weak references to them.
_callback_tasks: set[asyncio.Task[object]] = set()


class Client:
    """An asyncio client for acquiring distributed locks from a Ticketlock server.

    Each event loop and each forked process that uses the client has its own connections
    and locks.

    Args:
        endpoints: The server's URL, or the URLs of an active server and its standbys,
            which must share one database. The client finds the active server. Default:
            TICKETLOCK_ENDPOINT. See "Invitation" below.
        owner: The owner name that other users see on this client's locks. Default: the
            hostname and process ID.
        token: The access token. Default: TICKETLOCK_TOKEN.
        token_file: A file that contains the access token. Default:
            TICKETLOCK_TOKEN_FILE. With asyncio or gevent, keep it on a local disk,
            because the client rereads it on your event loop.
        ca: A PEM file with the CA certificates to trust. Default: TICKETLOCK_CA, or
            else certifi's CAs plus those of the system or SSL_CERT_FILE. If your
            application uses `truststore.inject_into_ssl()` or `pip-system-certs`, the
            system CAs are trusted even if `ca` is set.
        cert: A PEM file with the client certificate, for mutual TLS.
        cert_key: A PEM file with the private key for `cert`.
        token_function: Returns the access token, in place of `token` and `token_file`.
            See "Token rotation" below.
        ssl_context: A custom TLS context, in place of `ca`, `cert` and `cert_key`.
            Create it with `ssl.create_default_context()`, because a bare
            `ssl.SSLContext()` accepts any server. The client logs a warning if
            `check_hostname` is off. It sets the context's ALPN protocols to HTTP/2, so
            do not share the context with other libraries.
        headers: Additional headers for every call. Values must be printable ASCII, and
            are trimmed. The client rejects names that gRPC or HTTP/2 reserve, that end
            in `-bin`, or that differ only in case. A `user-agent` is appended to the
            client's own. Because headers can contain secrets, a client with custom
            headers does not follow a standby's redirect from https to http, except to a
            loopback address.
        timeout: How long a request keeps retrying while no server is reachable, before
            it raises `Unavailable`. Default: 30 s. A new lock request fails sooner: it
            waits at most 5 s for its first response from a server (up to 15 s if DNS
            resolution is slow).
        follow_partitions: Enables automatic routing when keys are partitioned across
            several servers. If a server rejects a key with `WRONG_PARTITION`, the
            client resends the request to the servers that own the key.
        observer: A function for tracing and metrics. It is called with an `Observation`
            when a request starts to wait, and when its lock is granted, refused,
            released or lost. See "Observer" below.

    Observer: It must be a plain function, and runs in your calling thread or task, so it
    sees your current span. With asyncio or gevent, keep it fast, because blocking the
    event loop also blocks lease renewal. The client logs its exceptions and continues.
    `run_many` reports `granted` only once it holds all its keys, and otherwise `refused`
    for all of them. `lead` reports each attempt to become the leader as a separate
    request. Re-entries, `renew` and `unlock_token` report nothing.

    Invitation: TICKETLOCK_INVITATION supplies the endpoints, access token and CAs that
    no argument or other variable sets. It is ignored unless it lists all your endpoints.
    Without endpoints or an invitation, the client uses http://127.0.0.1:8476, or raises
    `ValueError` if `ticketlock join` has set up this machine for another server.

    Credential files: Save them as UTF-8. If one is unusable, the constructor raises
    `OSError` or `ValueError`, even if its path comes from the environment. If a file
    becomes unusable later, the client keeps its previous credentials.

    Token rotation: Cache the token in your `token_function`. It is called for each new
    connection, and about once per second while the client is in use. A coroutine
    function runs in the event loop, and any other function in a thread. Log errors
    inside the function, because the client hides them to protect secrets.

    - If the token changes, the client reconnects. If it changes on every call, the
      client reconnects only once per minute.
    - If the function raises or takes more than 1 s, the client uses the last valid
      token. If that is rejected, the client retries as if the server were unreachable.
    - If the function hangs, the client calls it again after `timeout` (at least 5 s). A
      hung coroutine is cancelled. Threads cannot be cancelled, so each connection stops
      calling the function while eight of its calls are hung.

    DNS: If DNS is slow or down, the client reuses the addresses that it resolved
    earlier. It accepts a server there only if that server still uses the same data
    directory or database.

    HTTP proxies: Typically, you set `grpc_proxy=http://proxy:3128` in the environment,
    and list the hosts to reach directly in `no_proxy`. In each list below, the client
    reads only the first variable that is set:

    1. Required proxy: `grpc_proxy`, `https_proxy`, `http_proxy`. The value counts only
       if it starts with `http://`. If this proxy fails, the client does not try a
       direct connection.
    2. Optional proxy, used if step 1 finds none: `grpc_proxy`, `https_proxy`,
       `HTTPS_PROXY`, `http_proxy`. If this proxy fails or takes more than 1 s, the
       client also tries a direct connection.
    3. Hosts that bypass the proxy: `no_grpc_proxy`, `no_proxy`, `NO_PROXY`. For entries
       in the uppercase `NO_PROXY`, and for forms such as `host:port`, the client tries
       a direct connection first, but may fall back to the proxy.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        owner: str | None = None,
        token: str | bytes | None = None,
        token_file: str | Path | None = None,
        ca: str | Path | None = None,
        cert: str | Path | None = None,
        cert_key: str | Path | None = None,
        token_function: Callable[[], str | bytes | Awaitable[str | bytes]]
        | None = None,
        ssl_context: ssl.SSLContext | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Seconds = 30.0,
        follow_partitions: bool = False,
        observer: Callable[[Observation], object] | None = None,
    ) -> None:
        self._configuration = Configuration.of(
            endpoints=endpoints,
            owner=owner,
            token=token,
            token_file=token_file,
            ca=ca,
            cert=cert,
            cert_key=cert_key,
            token_function=token_function,
            ssl_context=ssl_context,
            headers=headers,
            timeout=timeout,
            follow_partitions=follow_partitions,
            observer=observer,
        )
        self._is_closed = False
        # The sessions of each process and event loop. A forked child keeps the parent's
        # entries, because their finalizers would write to the parent's connections.
        self._loops: dict[tuple[_process.Process, _EventLoop], Sessions] = {}

    async def run[T](
        self,
        key: str,
        work: Callable[[Lock, asyncio.Event], Awaitable[T]],
        *,
        timeout: Seconds | None = None,
        **options: Unpack[LockOptions],
    ) -> T:
        """Runs `work(lock, stop)` while holding the lock, and returns its result.

        Your callback should exit when the `stop` event is set, and raise if it is not
        done. The client waits for the callback, and keeps renewing the lease meanwhile.
        It sets `stop` when:

        - the lock is lost, or about to end;
        - `timeout` expires, the calling task is cancelled, or the client is closed;
        - this call is nested in another lock callback whose `stop` is set.

        `timeout` covers both the wait for the lock and the callback, even during an
        outage. See `lock` for the other options.

        The client sets `stop` one margin before the earliest of `max_hold`, a revoke
        deadline and the expiry of a lease whose renewals go unacknowledged, so that you
        can stop before the next holder starts. The margin is one sixth of that limit, at
        most 5 s. A lease has a margin only with `auto_renew` and a TTL of at least 3 s.

        A job with `once` or `sequence` that returns after `stop` is set counts as
        interrupted, and runs again. If it has finished anyway, call
        `lock.unlock(success=True)` before returning.

        Once `stop` is set, nested `run`, `run_many` and `lead` calls fail. To take a
        lock during cleanup, use `lock`.

        The callback runs in its own task, which can re-enter the caller's locks. Begin
        and commit database transactions inside the callback. With task-scoped sessions,
        such as SQLAlchemy's `async_scoped_session`, a commit in the caller would
        silently miss the callback's writes.

        If the calling task is cancelled, it awaits the callback and the unlock, and
        then raises `CancelledError`. Let this call finish before `asyncio.run` exits,
        which cancels all remaining tasks, including the callback's.

        Raises:
            WorkInterrupted: The lock was lost or reached its margin before the callback
                finished, the callback raised (or a job's returned) after `stop` was set,
                or it raised a Ticketlock error. Its other exceptions propagate unchanged.
            WorkUnconfirmed: The callback of a job (a lock with `once`, `sequence` or
                `record_run`) completed, but no server acknowledged the success, so the
                job may run again.
            Error: Any other Ticketlock error means that the callback never started. If
                the client is closed during the wait, the reason is `CLOSED` and the
                error is also a `RuntimeError`.
            RuntimeError: The client was closed before the call.
        """
        check_work(work, is_blocking=False)
        plan = self._plan([key], timeout, options)
        ending = await attempt_in_task(plan, for_one_key(work, Lock))
        return cast(T, conclude(ending))

    async def run_many[T](
        self,
        keys: Iterable[str],
        work: Callable[[dict[str, Lock], asyncio.Event], Awaitable[T]],
        *,
        timeout: Seconds | None = None,
        **options: Unpack[LockOptions],
    ) -> T:
        """Runs `work(locks, stop)` with all `keys` locked, and returns its result.

        Behaves like `run`, but `locks` is a dictionary from key to lock. Keys are
        deduplicated and acquired in UTF-8 byte order, so multi-key calls cannot
        deadlock each other. An empty list is rejected with `INVALID_KEY`. Options apply
        per key, except that `wait_timeout` is a single timeout across all keys.

        Performance: uncontended keys are requested in batches, limited by the message
        size and to 100 keys. Ten keys typically take one round trip. With keys that
        contain UUIDs, expect 5 to 19 round trips for 100 keys, and 45 or more for 500
        keys. The `once`, `sequence`, `record_run`, `newest`, `min_hold` and
        `lock_delay` options disable batching. Reentrant acquisitions are not batched.

        If a lock is lost while the call waits for another key, it raises `LockLost`
        without starting the callback. Any failure releases the locks acquired so far.
        """
        check_work(work, is_blocking=False)
        plan = self._plan(_options.sorted_keys(keys), timeout, options)
        ending = await attempt_in_task(plan, for_all_keys(work, Lock))
        return cast(T, conclude(ending))

    async def lead[T](
        self,
        key: str,
        work: Callable[[Lock, asyncio.Event], Awaitable[T]],
        **options: Unpack[LockOptions],
    ) -> T:
        """Joins a leader election, and runs `work(lock, stop)` whenever elected.

        The leader is whoever holds `key`. You stop being the leader if the lock is lost
        or about to reach `max_hold`, or an operator runs `ticketlock revoke`. The client
        then sets `stop`, awaits the callback and logs any error from it. It rejoins the
        election after a backoff of up to 5 s, and keeps retrying through server outages.

        The call leaves the election, and returns or raises like `run`, when:

        - the callback returns or raises while you are still the leader;
        - the calling task is cancelled, or the client is closed;
        - a non-retryable error occurs, such as a missing permission.

        Takes the same options as `run`, except `timeout` and `wait_timeout`.

        If your callback takes other locks, catch their `Unavailable` errors. Otherwise,
        an outage makes the callback raise, and `lead` fails.
        """
        check_work(work, is_blocking=False)
        with Candidate(key, options) as candidate:
            while True:
                plan = candidate.next_term(self._plan([key], None, options))
                ending = await attempt_in_task(plan, for_one_key(work, Lock))
                if not queues_again(ending):
                    return cast(T, conclude(ending))
                candidate.queue_again(ending)

    def lock(self, key: str, **options: Unpack[LockOptions]) -> Request:
        """Returns a request that acquires the lock when it is entered or awaited.

        Use it as `async with client.lock(key) as lock` or
        `lock = await client.lock(key)`. Durations are seconds or a `timedelta`. For
        `wait_timeout` and `max_hold`, `math.inf` means no limit.

        Args:
            wait_timeout: How long to wait in the queue before raising `NotAcquired`.
                With 0, the request never waits. Default: no limit.
            newest: Drops this request from the queue when a newer one arrives for the
                same key. Both requests must set this option. The dropped request raises
                `NotAcquired` with reason `REPLACED`.
            ttl: The lease duration. If this process crashes or becomes unreachable, the
                lock expires within this time. Default: 30 s.
            auto_renew: If False, the lock expires with its lease unless you call
                `extend`.
            reentrant: Lets a task lock a key that it already holds, without waiting.
                The last unlock releases the lock. See "Reentrant locks" below.
            shared: Requests a shared (read) lock, which other shared requests can hold
                at the same time.
            permits: The number of semaphore permits to acquire. Default: 1. Also set
                `capacity`, unless the key is a pool: a list of named resources defined
                on the server. In a pool, each permit reserves one resource, whose name
                you get in `Lock.members`.
            capacity: Makes the key a semaphore with this many permits. All current
                holders and waiters must use the same capacity, so changing it in a
                rolling deploy makes requests fail with `CAPACITY_MISMATCH`.
            min_hold: Keeps other requests blocked for at least this long after the
                grant, even if the lock is released earlier.
            max_hold: Limits how long the lock can be held. After this time it is lost,
                regardless of renewals. `run` cancels its callback one margin earlier.
            lock_delay: Keeps other requests blocked for this long after the lock is
                lost, which gives the former holder time to stop.
            once: An ID that prevents a job from running again after it has succeeded,
                such as the date for a daily job. Raises `AlreadyDone` if a holder of
                the key has already reported success with the same ID.
            sequence: A version number, such as a build number, that keeps an older
                deployment from overwriting a newer one. Raises `NotAcquired` if a
                request for the key with a higher number is waiting, holds the lock or
                has reported success. One that failed does not count. Enables `newest`.
            record_run: Makes the server record in the key's history whether your code
                succeeded or failed. Always on if you set `once` or `sequence`.
            metadata: Key-value pairs visible to anyone who can inspect the lock.
            on_queued: Called with the number of requests ahead in the queue.
            on_wait_details: Called when an operator freezes the key (pauses its grants)
                or promotes a request to the front of the queue, if that affects this
                request. Also called if the freeze ends while this request is still
                waiting.
            on_lost: Called when the lock is lost, and before `close` releases it.
            on_contended: Called with the number of waiters when others are waiting for
                the lock you hold, so that you can release it early.
            on_release_requested: Called when an operator asks the holder to release the
                lock (`ticketlock revoke`).

        Reentrant locks:

        - A shared request can also re-enter an exclusive lock.
        - If the outer lock was lost, re-entering raises `LockLost` until the outer
          `with` block exits. Without a block, it raises until you unlock the outer lock
          or this task sees the loss, for example by reading `is_held`.
        - In the blocking client, locks belong to threads. Do not use `reentrant` if a
          thread can return to its thread pool while holding the lock.
        """
        return Request(self._claim(_options.for_lock(key, options)))

    async def try_lock(
        self, key: str, **options: Unpack[TryLockOptions]
    ) -> Lock | None:
        """Acquires the lock if it is available right now, or else returns `None`.

        Takes the same options as `lock`, except those that control waiting. Two options
        make the call raise instead when your job should be skipped:

        - `once`: raises `AlreadyDone` if a job with the same ID has already succeeded.
        - `sequence`: raises `NotAcquired` with reason `REPLACED` if a request with a
          higher number supersedes yours.
        """
        claim = self._claim(_options.for_try_lock(key, options))
        try:
            return await Request(claim)
        except NotAcquired as refusal:
            if refusal._is_retryable():
                return None
            raise

    def locked[**P, T](
        self, key: str | Callable[..., str], **options: Unpack[LockOptions]
    ) -> Callable[
        [Callable[P, Coroutine[Any, Any, T]]], Callable[P, Coroutine[Any, Any, T]]
    ]:
        """Returns a decorator that runs a coroutine function under the lock.

        Takes the same options as `lock`. `key` can be a function that computes the key
        from each call's arguments, such as `lambda user_id: f"users/{user_id}"`.

        If the lock is lost or the client is closed while your function runs, the call
        raises `LockLost` after your function returns.
        """
        key_of = _options.key_function(key, options)

        def decorate(
            function: Callable[P, Coroutine[Any, Any, T]],
        ) -> Callable[P, Coroutine[Any, Any, T]]:
            _options.check_decorated(function)
            if not inspect.iscoroutinefunction(function):
                raise TypeError(
                    f"locked: {function!r} is not a coroutine function; "
                    "define it with `async def`, or use the blocking "
                    "`ticketlock.Client`"
                )

            @functools.wraps(function)
            async def call(*arguments: P.args, **keywords: P.kwargs) -> T:
                async with self.lock(key_of(*arguments, **keywords), **options) as lock:
                    result: T = await function(*arguments, **keywords)
                    _bodies.check_locked(function, result)
                    lock._claim.check_not_closed()
                return result

            return call

        return decorate

    async def get(self, key: str) -> LockInfo:
        """Returns the key's current holders and its first 100 waiters."""
        return await self._ask(Sessions.get, _options.text("key", key))

    async def renew(
        self, key: str, fencing_token: int, ttl: Seconds | None = None
    ) -> float:
        """Renews a lock's lease, given its key and fencing token.

        Use it to keep a lock that another process passed to you with `Lock.detach`.

        Returns how many seconds the lock is guaranteed to remain held. Check the
        result: it is 0 if the lock was already released or lost.
        """
        key, fencing_token = _options.held(key, fencing_token)
        seconds = _options.seconds("ttl", ttl)
        return await self._ask(Sessions.renew, key, fencing_token, seconds)

    async def unlock_token(
        self, key: str, fencing_token: int, *, success: bool = UNSTATED, note: str = ""
    ) -> bool:
        """Releases a lock, given its key and fencing token.

        Use it for a lock that another process passed to you with `Lock.detach`. Returns
        False if the lock was already released or lost.

        `success` and `note` record how the critical section went. Without `success`, no
        outcome is recorded. A job with `once` or `sequence` requires it: otherwise, the
        call releases the lock, records a failure and raises `RuntimeError`.
        """
        key, fencing_token = _options.held(key, fencing_token)
        self._sessions().callers.notice_unlock(_callers.this_task(), key, fencing_token)
        try:
            outcome = _options.outcome(success, note, is_job=True)
        except Exception:
            # Release the lock anyway: an invalid argument must not keep it held.
            await self._ask(Sessions.unlock_token, key, fencing_token, None)
            raise
        return await self._ask(Sessions.unlock_token, key, fencing_token, outcome)

    async def close(self) -> None:
        """Releases this client's locks in this process and closes its connections.

        It first tells your code to stop: it calls each lock's `on_lost`, and sets the
        `stop` event of each `run`, `run_many` and `lead` callback. The lock of such a
        callback, a `with` block or a `locked` function is released only when that code
        exits. A `close` inside a block logs a warning, and does not wait for that block.

        Waits at most 5 s. If the code is still running by then, the client logs the key,
        stops renewing the lock and lets it expire.
        """
        here = asyncio.get_running_loop()
        self._is_closed = True
        blocks = _callers.enclosing_blocks()
        closings = {}
        for (process, loop), sessions in self._loops.copy().items():
            if process == _process.current() and loop.is_running():
                closings[loop] = _ask(here, sessions, sessions.close, None, blocks)
        for loop, closing in closings.items():
            # Limit the wait for another loop, which may stop before it finishes
            # closing.
            await _wait(closing, None if loop is here else CLOSE_SECONDS)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _ask[T, *Arguments](
        self,
        operation: Callable[[Sessions, *Arguments, Done[T]], None],
        *arguments: *Arguments,
    ) -> asyncio.Future[T]:
        sessions = self._sessions()
        return _ask(
            asyncio.get_running_loop(), sessions, operation, sessions, *arguments
        )

    def _plan(
        self, keys: list[str], timeout: Seconds | None, options: LockOptions
    ) -> Plan:
        seconds = _options.limit("timeout", timeout)
        claims = [self._claim(_options.for_work(key, options)) for key in keys]
        return Plan(claims[0].sessions, claims, _callers.this_task(), seconds)

    def _claim(self, options: Options) -> Claim:
        if options.callbacks:
            options.callbacks = {
                name: _in_context(callback)
                for name, callback in options.callbacks.items()
            }
        return Claim(self._sessions(), options)

    def _sessions(self) -> Sessions:
        if self._is_closed:
            raise closed()
        this_process = _process.current()
        here = asyncio.get_running_loop()
        sessions = self._loops.get((this_process, here))
        if not sessions:
            for process, loop in self._loops.copy():
                if process == this_process and loop.is_closed():
                    self._loops.pop((process, loop), None)
            sessions = Sessions(self._configuration, AsyncioLoop(here))
            self._loops[this_process, here] = sessions
        return sessions


class Request(Awaitable["Lock"]):
    """A lock request, which is sent when you await it or enter it with `async with`."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim
        self._is_used = False
        self._has_block = True

    def __await__(self) -> Generator[Any, None, Lock]:
        self._has_block = False
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Lock:
        if self._is_used:
            raise RuntimeError(
                "this lock request was already used; call `lock` for a new request"
            )
        here = asyncio.get_running_loop()
        self._is_used = True
        claim = self._claim
        claim.check_process()
        caller = _callers.this_task(here)
        observer = claim.sessions.observer
        try:
            if observer:
                _reports.report_waiting(observer, [claim], caller)
            ticket = await _ask(here, claim.sessions, claim.acquire, caller)
            self._lock = Lock(claim, ticket)
            if observer:
                _reports.report_plain_grant(claim)
        except BaseException as error:
            await self._give_up(error)
            raise
        return await self._lock.__aenter__() if self._has_block else self._lock

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._lock.__aexit__(kind, error, trace)

    async def _give_up(self, error: BaseException) -> None:
        """Withdraws the request, even if it was granted, unless it has failed anyway."""
        claim = self._claim
        has_failed = claim.has_ended and isinstance(error, Exception)
        try:
            # A destroyed task gets `GeneratorExit`, and cannot wait for the server.
            if not has_failed and not isinstance(error, GeneratorExit):
                await _withdraw(claim)
        finally:
            if claim.report:
                _reports.report_ends([claim], error)


class Lock(BaseLock):
    """An acquired lock. By default, it is renewed until it is released or lost."""

    async def lost(self) -> LockLost | None:
        """Waits until the lock is no longer held.

        Returns the `LockLost` error, or `None` if the lock was released or detached.
        """
        self._claim.check_process()
        await self._ask(self._claim.watch)
        self._claim.notice_end()
        return self._claim.reason

    async def unlock(self, *, success: bool = UNSTATED, note: str = "") -> None:
        """Releases the lock and reports success or failure to the next holder.

        Raises `LockLost` if the lock was already lost.

        If you omit `success`, the result depends on how you acquired the lock:

        - With `once`, `sequence` or `record_run`, neither success nor failure is
          reported. Pass `success=True` to record your job as done.
        - Otherwise, success is reported.

        An invalid `success` or `note` raises an error. The lock is still released, with
        neither success nor failure reported.

        If this call raises `Unavailable` or is cancelled, the release continues in the
        background. In a forked child, it does nothing.
        """
        await self._unlock(success, note)

    async def release(self, *, success: bool = UNSTATED, note: str = "") -> bool:
        """Releases the lock, and returns whether it was still held.

        Use it instead of `unlock` to get False, rather than an error, for a lost lock.

        It still raises `LockLost` in one case: you pass `success=True` for a lost lock
        that was acquired with `once`, `sequence` or `record_run`. The error warns you
        that your job's success may not have been recorded.
        """
        try:
            return await self._unlock(success, note)
        except LockLost:
            if self._needs_confirmation(success):
                raise
            return False

    async def extend(self, ttl: Seconds | None = None) -> None:
        """Renews the lease now, optionally with a new TTL.

        This never shortens the current lease. Raises `LockLost` if the lock is no
        longer held.
        """
        self._claim.check_process()
        with self._noticing_loss():
            await self._ask(self._claim.extend, _options.seconds("ttl", ttl))

    async def detach(self) -> int:
        """Lets another process take over this lock without releasing it.

        Returns the fencing token, which that process passes to `Client.renew` to keep
        the lock, or to `Client.unlock_token` to release it.

        This call renews the lease one last time and waits for the server's
        acknowledgment. Automatic renewal stops, even if the call raises `Unavailable`.
        """
        self._claim.check_process()
        with self._noticing_loss():
            return await self._ask(self._claim.detach)

    async def __aenter__(self) -> Lock:
        _callers.enter_block(self._claim)
        if self._claim.is_closed():
            # `close` may not have seen this block, and then releases the lock.
            await self.__aexit__(LockLost, self._claim.reason, None)
            self._claim.check_not_closed()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        _: TracebackType | None,
    ) -> None:
        """Releases the lock.

        Raises `LockLost` if the lock was already lost, unless the block itself raised.

        A cancelled block waits only 250 ms for a server. The unlock continues in the
        background, and delays the end of `asyncio.run` by up to 5 s.
        """
        self._claim.is_in_block = False
        try:
            await self._unlock(self._is_success(error), "", self._unlock_after(error))
        except (Unavailable, LockLost) as problem:
            self._on_failed_exit(problem, error)

    async def _unlock(
        self, success: bool, note: str, unlock: Unlock = Claim.unlock
    ) -> bool:
        if self._claim.is_inherited():
            return False
        self._claim.notice_unlock()
        try:
            outcome = self._outcome(success, note)
        except Exception:
            # Release the lock anyway: an invalid argument must not keep it held.
            await self._send_unlock(None, unlock)
            raise
        return await self._send_unlock(outcome, unlock)

    async def _send_unlock(
        self, outcome: _messages.Outcome | None, unlock: Unlock
    ) -> bool:
        try:
            return await self._ask(unlock, self._claim, outcome)
        except asyncio.CancelledError:
            await _withdraw(self._claim)
            raise
        finally:
            if self._claim.report:
                _reports.report_ends([self._claim])

    def _ask[T, *Arguments](
        self,
        operation: Callable[[*Arguments, Done[T]], None],
        *arguments: *Arguments,
    ) -> asyncio.Future[T]:
        claim = self._claim
        loop = claim.sessions.loop
        here = asyncio.get_running_loop()
        if (
            isinstance(loop, AsyncioLoop)
            and loop.loop is not here
            and not claim.has_ended
        ):
            raise RuntimeError(
                f"lock {self.key} belongs to another event loop; "
                "use the lock only on the loop that acquired it, "
                "or switch to the blocking `ticketlock.Client`"
            )
        # An ended claim answers directly, because its loop may no longer be running.
        is_over = claim.has_ended and claim not in claim.sessions.blocks
        sessions = None if is_over else claim.sessions
        return _ask(here, sessions, operation, *arguments)


def _ask[T, *Arguments](
    here: _EventLoop,
    sessions: Sessions | None,
    operation: Callable[[*Arguments, Done[T]], None],
    *arguments: *Arguments,
) -> asyncio.Future[T]:
    """Starts an operation on the sessions' event loop, and returns a future for it.

    The operation gets a completion callback as its last argument.
    """
    future: asyncio.Future[T] = here.create_future()

    def done(result: T | Exception) -> None:
        if future.done():
            return
        if isinstance(result, BaseException):
            future.set_exception(result)
        else:
            future.set_result(result)

    if not sessions or (
        isinstance(sessions.loop, AsyncioLoop) and sessions.loop.loop is here
    ):
        operation(*arguments, done)
        return future

    def done_in_other_thread(result: T | Exception) -> None:
        AsyncioLoop(here).post(lambda: done(result))

    if not sessions.loop.post(lambda: operation(*arguments, done_in_other_thread)):
        done(closed())
    return future


async def _withdraw(claim: Claim) -> None:
    """Cancels a request or releases its lock, and briefly waits for the server.

    The wait keeps the caller's next request from conflicting with this one.
    """
    withdrawal = _ask(asyncio.get_running_loop(), claim.sessions, claim.withdraw)
    await _wait(withdrawal, CANCEL_SECONDS)


async def _wait(future: asyncio.Future[None], seconds: float | None) -> None:
    """Waits up to `seconds` for `future`, and discards its result or exception."""
    if not future.done():
        await asyncio.wait([future], timeout=seconds)
    if not future.cancel():
        future.exception()


def _in_context[T](callback: Callable[[T], object]) -> Callable[[T], object]:
    """Wraps an `on_*` callback so that it sees its request's context variables.

    If the callback returns a coroutine, the wrapper runs it as a task.
    """
    context = contextvars.copy_context()
    context.run(_callers.is_in_callback.set, True)

    def call(value: T) -> None:
        result = callback(value)
        if inspect.iscoroutine(result):
            task = asyncio.create_task(result)
            _callback_tasks.add(task)
            task.add_done_callback(_callback_tasks.discard)

    return lambda value: context.run(call, value)
