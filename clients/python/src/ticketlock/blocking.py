"""The blocking Ticketlock client.

Each call blocks until it has a result. A background thread handles network I/O and
renews your locks while your code runs.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Unpack, cast

from ticketlock import _bodies, _callers, _options, _process, _reports, aio
from ticketlock._attempt import attempt_in_thread
from ticketlock._calls import Call
from ticketlock._client import Configuration, Sessions, is_closed_error
from ticketlock._ending import conclude, queues_again
from ticketlock._leader import Candidate
from ticketlock._lock import CANCEL_SECONDS, BaseLock, Claim, Unlock
from ticketlock._loops import Task
from ticketlock._options import UNSTATED, LockOptions, Options, Seconds, TryLockOptions
from ticketlock._plan import Plan, check_work, for_all_keys, for_one_key
from ticketlock._threads import CallbackThread, ThreadLoop
from ticketlock._ticket import Done, Ticket
from ticketlock._waits import POLL_SECONDS, Result, ask
from ticketlock.errors import LockLost, NotAcquired, Unavailable
from ticketlock.info import LockInfo, Observation
lazy from ticketlock import _messages


class Client:
    """A blocking, thread-safe client for acquiring distributed locks from Ticketlock.

    See `ticketlock.aio.Client` for the arguments. A forked child can keep using the
    client, but does not inherit the parent's locks.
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
        if inspect.iscoroutinefunction(token_function):
            raise TypeError(
                "token_function: a coroutine function requires `ticketlock.aio.Client`"
            )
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
        self._runtimes: dict[_process.Process, _Runtime] = {}

    def run[T](
        self,
        key: str,
        work: Callable[[Lock, threading.Event], T],
        *,
        timeout: Seconds | None = None,
        cancel: threading.Event | None = None,
        **options: Unpack[LockOptions],
    ) -> T:
        """Runs `work(lock, stop)` while holding the lock, and returns its result.

        The callback runs in the calling thread, and should exit when the `stop` event
        is set. See `ticketlock.aio.Client.run` for `stop`, `timeout` and the
        exceptions, and `lock` for the other options.

        To cancel the call, set `cancel` from another thread or a signal handler. This
        aborts the wait with `NotAcquired`, or sets `stop` if the callback has started.
        """
        check_work(work, is_blocking=True)
        plan = self._plan([key], timeout, cancel, options)
        ending = attempt_in_thread(plan, for_one_key(work, Lock))
        return cast(T, conclude(ending))

    def run_many[T](
        self,
        keys: Iterable[str],
        work: Callable[[dict[str, Lock], threading.Event], T],
        *,
        timeout: Seconds | None = None,
        cancel: threading.Event | None = None,
        **options: Unpack[LockOptions],
    ) -> T:
        """Runs `work(locks, stop)` with all `keys` locked, and returns its result.

        Behaves like `run`, but `locks` is a dictionary from key to lock. See
        `ticketlock.aio.Client.run_many` for ordering, batching and errors.
        """
        check_work(work, is_blocking=True)
        plan = self._plan(_options.sorted_keys(keys), timeout, cancel, options)
        ending = attempt_in_thread(plan, for_all_keys(work, Lock))
        return cast(T, conclude(ending))

    def lead[T](
        self,
        key: str,
        work: Callable[[Lock, threading.Event], T],
        *,
        cancel: threading.Event | None = None,
        **options: Unpack[LockOptions],
    ) -> T:
        """Joins a leader election, and runs `work(lock, stop)` whenever elected.

        The leader is whoever holds `key`. If you lose the lock, the client sets `stop`,
        waits for the callback to exit and rejoins the election. It keeps retrying
        through server outages. Set `cancel` to leave the election. See
        `ticketlock.aio.Client.lead` for results and errors.
        """
        check_work(work, is_blocking=True)
        with Candidate(key, options) as candidate:
            while True:
                plan = candidate.next_term(self._plan([key], None, cancel, options))
                ending = attempt_in_thread(plan, for_one_key(work, Lock))
                if not queues_again(ending):
                    return cast(T, conclude(ending))
                candidate.queue_again(ending)

    def lock(
        self,
        key: str,
        *,
        cancel: threading.Event | None = None,
        **options: Unpack[LockOptions],
    ) -> Lock:
        """Acquires a lock, blocking until it is granted.

        Use it as `with client.lock(key) as lock`. See `ticketlock.aio.Client.lock` for
        the options. Setting `cancel` from another thread aborts the wait with
        `NotAcquired`.

        The `on_*` callbacks of all the client's locks run sequentially in a separate
        thread. One that blocks, for example to take its lock again, delays `on_lost` for
        the other locks. It does not delay the `stop` event of `run`.

        `reentrant` is unsafe if a thread returns to its pool while holding the lock, as
        in a FastAPI dependency that yields. The next HTTP request on that thread would
        re-enter the lock, so two requests would hold it at once.
        """
        _check_cancel(cancel)
        return _acquire(self._runtime().claim(_options.for_lock(key, options)), cancel)

    def try_lock(self, key: str, **options: Unpack[TryLockOptions]) -> Lock | None:
        """Acquires the lock if it is available right now, or else returns `None`.

        Takes the same options as `lock`, except those that control waiting. Two options
        make the call raise instead when your job should be skipped:

        - `once`: raises `AlreadyDone` if a job with the same ID has already succeeded.
        - `sequence`: raises `NotAcquired` with reason `REPLACED` if a request with a
          higher number supersedes yours.
        """
        claim = self._runtime().claim(_options.for_try_lock(key, options))
        try:
            return _acquire(claim, cancel=None)
        except NotAcquired as refusal:
            if refusal._is_retryable():
                return None
            raise

    def locked[FunctionT: Callable[..., Any]](
        self,
        key: str | Callable[..., str],
        *,
        cancel: threading.Event | None = None,
        **options: Unpack[LockOptions],
    ) -> Callable[[FunctionT], FunctionT]:
        """Returns a decorator that runs a sync or async function under the lock.

        Takes the same options as `lock`. `key` can be a function that computes the key
        from each call's arguments, such as `lambda user_id: f"users/{user_id}"`.

        If the lock is lost or the client is closed while your function runs, the call
        raises `LockLost` after your function returns.

        Raises `TypeError` if the function's body would run after the call has returned,
        as with a generator, `@contextmanager` or a decorator that hides an `async def`.
        """
        key_of = _options.key_function(key, options)
        _check_cancel(cancel)

        def decorate(function: FunctionT) -> FunctionT:
            def call(*arguments: Any, **keywords: Any) -> Any:
                key = key_of(*arguments, **keywords)
                claim = self._runtime().claim(Options(key, **options))
                this_call = Call(claim.sessions.calls)

                def run_locked() -> Any:
                    with _acquire(claim, cancel, this_call):
                        result = function(*arguments, **keywords)
                        _bodies.check_locked(function, result)
                        claim.check_not_closed()
                    return result

                return this_call.run(run_locked)

            async def call_coroutine(*arguments: Any, **keywords: Any) -> Any:
                key = key_of(*arguments, **keywords)
                claim = self._runtime().claim(Options(key, **options))
                try:
                    async with aio.Request(claim):
                        result = await function(*arguments, **keywords)
                        _bodies.check_locked(function, result)
                        claim.check_not_closed()
                    return result
                finally:
                    # Make sure that the lock is released even if the event loop was
                    # closed before the task finished. The client's thread would
                    # otherwise renew it forever.
                    if not claim.is_stopped:
                        claim.withdraw_soon()

            _options.check_decorated(function)
            if _bodies.is_generator_function(function):
                raise _bodies.generator_error("locked", function)
            if not inspect.iscoroutinefunction(function):
                return cast(FunctionT, functools.wraps(function)(call))
            if cancel:
                raise TypeError(
                    "cancel: not supported for a coroutine function; "
                    "cancel its task instead"
                )
            return cast(FunctionT, functools.wraps(function)(call_coroutine))

        return decorate

    def get(self, key: str) -> LockInfo:
        """Returns the key's current holders and its first 100 waiters."""
        sessions = self._runtime().sessions
        return ask(sessions, sessions.get, _options.text("key", key))

    def renew(self, key: str, fencing_token: int, ttl: Seconds | None = None) -> float:
        """Renews a lock's lease, given its key and fencing token.

        Use it to keep a lock that another process passed to you with `Lock.detach`.

        Returns how many seconds the lock is guaranteed to remain held. Check the
        result: it is 0 if the lock was already released or lost.
        """
        sessions = self._runtime().sessions
        key, fencing_token = _options.held(key, fencing_token)
        seconds = _options.seconds("ttl", ttl)
        return ask(sessions, sessions.renew, key, fencing_token, seconds)

    def unlock_token(
        self, key: str, fencing_token: int, *, success: bool = UNSTATED, note: str = ""
    ) -> bool:
        """Releases a lock, given its key and fencing token.

        Use it for a lock that another process passed to you with `Lock.detach`. Returns
        False if the lock was already released or lost.

        `success` and `note` record how the critical section went. Without `success`, no
        outcome is recorded. A job with `once` or `sequence` requires it: otherwise, the
        call releases the lock, records a failure and raises `RuntimeError`.
        """
        sessions = self._runtime().sessions
        key, fencing_token = _options.held(key, fencing_token)
        callers = sessions.callers
        callers.notice_unlock(callers.this_thread(), key, fencing_token)
        try:
            outcome = _options.outcome(success, note, is_job=True)
        except Exception:
            # Release the lock anyway: an invalid argument must not keep it held.
            ask(sessions, sessions.unlock_token, key, fencing_token, None)
            raise
        return ask(sessions, sessions.unlock_token, key, fencing_token, outcome)

    def close(self) -> None:
        """Releases this client's locks in this process and closes its connections.

        It first tells your code to stop: it calls each lock's `on_lost`, and sets the
        `stop` event of each `run`, `run_many` and `lead` callback. The lock of such a
        callback, a `with` block or a `locked` function is released only when that code
        exits. A `close` inside a block logs a warning, and does not wait for that block.
        In an `atexit` handler, it releases the locks of the main thread's open blocks.

        Waits at most 5 s. If the code is still running by then, the client logs the key,
        stops renewing the lock and lets it expire. A slow log handler can add 1 s.
        """
        runtime = self._runtime()
        blocks = _callers.enclosing_blocks()
        if _process.is_exiting():
            # Blocks from before the exit will never end, so release their locks too.
            for claim in blocks:
                if claim.sessions is runtime.sessions and not claim.was_entered_at_exit:
                    claim.is_in_block = False

        # `RuntimeError` means that the client is already closed.
        with contextlib.suppress(RuntimeError):
            ask(runtime.sessions, runtime.close, blocks)
            runtime.log_thread.flush()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _plan(
        self,
        keys: list[str],
        timeout: Seconds | None,
        cancel: threading.Event | None,
        options: LockOptions,
    ) -> Plan:
        _check_cancel(cancel)
        seconds = _options.limit("timeout", timeout)
        runtime = self._runtime()
        claims = [runtime.claim(_options.for_work(key, options)) for key in keys]
        caller = runtime.sessions.callers.this_thread()
        return Plan(runtime.sessions, claims, caller, seconds, cancel)

    def _runtime(self) -> _Runtime:
        process = _process.current()
        if runtime := self._runtimes.get(process):
            return runtime
        # If two threads race here, `setdefault` gives both the same runtime.
        return self._runtimes.setdefault(process, _Runtime(self._configuration))


class Lock(BaseLock):
    """An acquired lock. By default, it is renewed until it is released or lost."""

    def lost(self) -> LockLost | None:
        """Waits until the lock is no longer held.

        Returns the `LockLost` error, or `None` if the lock was released or detached.
        """
        self._claim.check_process()
        if not self._claim.has_ended:
            ask(self._claim.sessions, self._claim.watch)
        self._claim.notice_end()
        return self._claim.reason

    def unlock(self, *, success: bool = UNSTATED, note: str = "") -> None:
        """Releases the lock and reports success or failure to the next holder.

        Raises `LockLost` if the lock was already lost.

        If you omit `success`, the result depends on how you acquired the lock:

        - With `once`, `sequence` or `record_run`, neither success nor failure is
          reported. Pass `success=True` to record your job as done.
        - Otherwise, success is reported.

        An invalid `success` or `note` raises an error. The lock is still released, with
        neither success nor failure reported.
        """
        self._unlock(success, note)

    def release(self, *, success: bool = UNSTATED, note: str = "") -> bool:
        """Releases the lock, and returns whether it was still held.

        Use it instead of `unlock` to get False, rather than an error, for a lost lock.

        It still raises `LockLost` in one case: you pass `success=True` for a lost lock
        that was acquired with `once`, `sequence` or `record_run`. The error warns you
        that your job's success may not have been recorded.
        """
        if self._claim.has_ended and not self._needs_confirmation(success):
            self._claim.notice_unlock()
            if self._claim.report:
                _reports.report_ends([self._claim])
            return False
        try:
            return self._unlock(success, note)
        except LockLost:
            if self._needs_confirmation(success):
                raise
            return False

    def extend(self, ttl: Seconds | None = None) -> None:
        """Renews the lease now, optionally with a new TTL.

        This never shortens the current lease. Raises `LockLost` if the lock is no
        longer held.
        """
        self._claim.check_process()
        with self._noticing_loss():
            ask(self._claim.sessions, self._claim.extend, _options.seconds("ttl", ttl))

    def detach(self) -> int:
        """Lets another process take over this lock without releasing it.

        Returns the fencing token, which that process passes to `Client.renew` to keep
        the lock, or to `Client.unlock_token` to release it.

        This call renews the lease one last time and waits for the server's
        acknowledgment. Automatic renewal stops, even if the call raises `Unavailable`.
        """
        self._claim.check_process()
        with self._noticing_loss():
            return ask(self._claim.sessions, self._claim.detach)

    def __enter__(self) -> Lock:
        try:
            _callers.enter_block(self._claim)
            if self._claim.is_closed():
                # `close` may not have seen this block, and then releases the lock.
                self.__exit__(LockLost, self._claim.reason, None)
                self._claim.check_not_closed()
            return self
        except BaseException:
            # A signal handler can raise anywhere, and `__exit__` will not be called.
            self._claim.withdraw_soon()
            raise

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._leave_block(error)
        except BaseException:
            # A signal handler can raise before the unlock is sent.
            self._claim.withdraw_soon()
            raise

    def _leave_block(self, error: BaseException | None) -> None:
        self._claim.is_in_block = False
        try:
            self._unlock(self._is_success(error), "", self._unlock_after(error))
        except (Unavailable, LockLost) as problem:
            self._on_failed_exit(problem, error)
        except RuntimeError as problem:
            if not (is_closed_error(problem) and self._claim.reason):
                raise
            self._on_failed_exit(self._claim.reason, error)

    def _unlock(self, success: bool, note: str, unlock: Unlock = Claim.unlock) -> bool:
        if self._claim.is_inherited():
            return False
        self._claim.notice_unlock()
        try:
            outcome = self._outcome(success, note)
        except Exception:
            # Release the lock anyway: an invalid argument must not keep it held.
            self._send_unlock(None, unlock)
            raise
        return self._send_unlock(outcome, unlock)

    def _send_unlock(self, outcome: _messages.Outcome | None, unlock: Unlock) -> bool:
        try:
            return ask(self._claim.sessions, unlock, self._claim, outcome)
        finally:
            if self._claim.report:
                _reports.report_ends([self._claim])


class _Runtime:
    """The threads and sessions of a client in one process."""

    def __init__(self, configuration: Configuration) -> None:
        self._loop = ThreadLoop(self._needs_spare)
        self._callbacks = CallbackThread(self._loop)
        self.log_thread = self._loop.log_thread
        self.sessions = Sessions(configuration, self._loop)

    def claim(self, options: Options) -> Claim:
        for name, callback in options.callbacks.items():
            if inspect.iscoroutinefunction(callback):
                raise TypeError(
                    f"{name}: a coroutine function requires `ticketlock.aio.Client`"
                )
            options.callbacks[name] = functools.partial(self._callbacks.add, callback)
        return Claim(self.sessions, options)

    def close(self, blocks: list[Claim], done: Callable[[None], object]) -> None:
        def after_callbacks(task: Task) -> None:
            self._callbacks.add(self._loop.post, task)

        # The loop must outlast the caller's own blocks, although `done` does not.
        self.sessions.close(after_callbacks, [], lambda _: self._loop.stop())
        self.sessions.close(after_callbacks, blocks, done)

    def _needs_spare(self) -> bool:
        """True if a held lock has an `on_lost` callback. Callable from any thread."""
        return any(hold.may_call_on_lost() for hold in self.sessions.holds.copy())


def _acquire(
    claim: Claim, cancel: threading.Event | None, call: Call | None = None
) -> Lock:
    """Waits for the lock. If it belongs to a `call`, it cannot outlive that call."""
    caller = claim.sessions.callers.this_thread()
    observer = claim.sessions.observer

    def acquire(done: Done[Ticket]) -> None:
        if call:
            calls = claim.sessions.calls
            calls.add(call, lambda: claim.withdraw(lambda _: None))
            claim.watch(lambda _: calls.discard(call))
        claim.acquire(caller, done)

    try:
        if observer:
            _reports.report_waiting(observer, [claim], caller)
        result = Result(claim.sessions, acquire)
        while cancel and not result.is_ready():
            if cancel.is_set():
                text = (
                    f"lock {claim.options.key} was not acquired: "
                    "the request was cancelled"
                )
                raise NotAcquired("CANCELLED", claim.with_dns_status(text))
            result.wait(POLL_SECONDS)
        lock = Lock(claim, result.get())
        if observer:
            _reports.report_plain_grant(claim)
        return lock
    except BaseException as error:
        # After Ctrl-C or `cancel`, cancel the request even if it has just been
        # granted. `RuntimeError` means that the client is closed and has already
        # done so.
        if not claim.has_ended:
            with contextlib.suppress(RuntimeError):
                Result(claim.sessions, claim.withdraw).wait(CANCEL_SECONDS)
        if observer:
            _reports.report_ends([claim], error)
        raise


def _check_cancel(cancel: object) -> None:
    if cancel is not None and not hasattr(cancel, "is_set"):
        raise TypeError(
            f"cancel: expected a threading.Event, got {type(cancel).__name__}"
        )
