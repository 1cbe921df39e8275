"""Keeps a session's access token up to date.

The application's `token_function` can be slow, so it is called in a separate thread to
avoid blocking the event loop. If it returns an awaitable, the asyncio client awaits
that on its loop.

The blocking client rereads a token file in a separate thread too, but waits briefly for
the result. With asyncio or gevent, a read that hangs blocks the application's own loop.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import logging
import math
from collections.abc import Awaitable, Callable

from ticketlock._loops import AsyncioLoop, Loop, Task
from ticketlock._process import clock
from ticketlock._settings import Settings, TokenFunction, clean_token
from ticketlock._workers import has_greenlets, start_or_borrow_thread

LATE_TOKEN = "token_function: timed out"
_LATE_FILE = "token_file (TICKETLOCK_TOKEN_FILE): could not reread the file in time"
# The minimum interval between checks for a new token while a stream is open.
_CHECK_SECONDS = 1.0
# How long a new stream waits for the token function before it uses the previous token,
# if there is one.
_STREAM_WAIT_SECONDS = 1.0
# A token function may sign a new token on every call. In that case, a healthy stream is
# replaced at most once per this interval.
_RECONNECT_INTERVAL_SECONDS = 60.0
# The minimum timeout for the token function, even if the client's `timeout` is shorter.
_TIMEOUT_MIN_SECONDS = 5.0
# Threads cannot be cancelled, so without a limit, a token function that always hangs
# would exhaust them.
_RUNNING_CALLS_MAX = 8


class TokenSource:
    """Refreshes the token in `Settings` for one session, from its function or file.

    Use it only from the event loop, which also runs `on_result` after each call of the
    token function, and after each late read of the token file.
    """

    def __init__(
        self, loop: Loop, settings: Settings, timeout: float, on_result: Task
    ) -> None:
        self.check_at = 0.0
        # Why the last call of the token function failed, if it did.
        self.problem: str | None = None
        # Set if the last attempt to reread the token file did not finish in time. It
        # outlasts the late result, because calls with the older token are in flight.
        self.file_problem: str | None = None
        self._loop = loop
        self._settings = settings
        self._timeout = max(timeout, _TIMEOUT_MIN_SECONDS)
        self._on_result = on_result
        # The token function call in progress, unless it has timed out.
        self._pending: _FunctionCall | None = None
        # Includes calls that have timed out but not yet returned.
        self._running_calls = 0
        self._last_token: str | None = None
        # True if the last two calls returned different tokens.
        self._is_changing = False
        self._changed_at = -math.inf
        # Until this time, a new stream can reuse the last token without another call.
        self._fresh_until = -math.inf

    def check(self, now: float) -> None:
        """Times out a hung token function call, and starts one if none is pending."""
        self.check_at = now + _CHECK_SECONDS
        function = self._settings.token_function
        if self._pending and now >= self._pending.started + self._timeout:
            self._pending.cancel()
            self._pending = None
            self._report(LATE_TOKEN)
        if not function or self._pending or self._running_calls >= _RUNNING_CALLS_MAX:
            return
        self._running_calls += 1
        self._pending = _FunctionCall(self._loop, now, self._on_returned)
        self._pending.start(function)

    def postpone_check(self, now: float) -> None:
        self.check_at = now + _CHECK_SECONDS

    def reload_file(self) -> None:
        settings = self._settings
        if not settings.has_token_file():
            return
        if isinstance(self._loop, AsyncioLoop) or has_greenlets():
            settings.reread_token_file()
        elif settings.token_reload.run(lambda: self._loop.post(self._on_result)):
            self.file_problem = None
        else:
            self.file_problem = _LATE_FILE

    def reload_file_for_stream(self, now: float) -> None:
        """Like `reload_file`, but a late result that has only just arrived is current.

        Otherwise, a file that is always slow would make every rejection retryable.
        """
        self.reload_file()
        if now < self._settings.token_reload.late_result_at + _CHECK_SECONDS:
            self.file_problem = None

    def allows_change(self, now: float) -> bool:
        """Returns true if a healthy stream may be replaced to use a new token."""
        return (
            not self._is_changing
            or now >= self._changed_at + _RECONNECT_INTERVAL_SECONDS
        )

    def on_change(self, now: float) -> None:
        """Records that the stream is being replaced because the token changed."""
        self._changed_at = now
        self._fresh_until = now + _CHECK_SECONDS

    def prepare_stream(self, now: float) -> None:
        """Like `check`, but skips the call if the token has only just changed."""
        if now >= self._fresh_until:
            self.check(now)
        self._fresh_until = -math.inf

    def delays_stream(self, now: float) -> bool:
        """Returns true if a new stream should wait for the token function."""
        if not self._pending:
            return False
        if not self._settings.token_of_function:
            return True
        return now < self._pending.started + _STREAM_WAIT_SECONDS

    def stream_problem(self) -> str | None:
        """Returns why a stream opened now would lack an up-to-date token, if so."""
        return LATE_TOKEN if self._pending else self.problem

    def _on_returned(self, call: _FunctionCall, result: object) -> None:
        self._running_calls -= 1
        if call is not self._pending:
            return
        self._pending = None
        self.check_at = clock() + _CHECK_SECONDS
        try:
            token = _token_of(result)
        except ValueError as error:
            self._report(str(error))
        else:
            self._is_changing = token != self._last_token
            self._last_token = token
            self._settings.token_of_function = token
            self.problem = None
        self._on_result()

    def _report(self, problem: str) -> None:
        if problem != self.problem:
            text = "%s"
            if self._settings.token_of_function:
                text = "failed to refresh the access token; keeping the current one: %s"
            logging.getLogger("ticketlock").warning(text, problem)
        self.problem = problem


class _FunctionCall:
    """One call of the token function. The loop passes its result to `done`."""

    def __init__(
        self, loop: Loop, started: float, done: Callable[[_FunctionCall, object], None]
    ) -> None:
        self.started = started
        self._loop = loop
        self._done = done
        self._task: concurrent.futures.Future[object] | None = None

    def start(self, function: TokenFunction) -> None:
        try:
            start_or_borrow_thread(functools.partial(self._run, function))
        except RuntimeError as error:
            self._post(error)

    def cancel(self) -> None:
        """Cancels the call if it is a coroutine. A thread cannot be cancelled."""
        if self._task:
            self._task.cancel()

    def _run(self, function: TokenFunction) -> None:
        """Calls `function`. Runs in a dedicated thread."""
        try:
            result = function()
            if inspect.isawaitable(result) and isinstance(self._loop, AsyncioLoop):
                self._task = asyncio.run_coroutine_threadsafe(
                    _await(result), self._loop.loop
                )
                self._task.add_done_callback(self._on_awaited)
            else:
                self._post(result)
        except BaseException as error:
            self._post(error)

    def _on_awaited(self, task: concurrent.futures.Future[object]) -> None:
        try:
            self._post(task.result())
        except BaseException as error:
            self._post(error)

    def _post(self, result: object) -> None:
        self._loop.post(functools.partial(self._done, self, result))


async def _await(result: Awaitable[object]) -> object:
    return await result


def _token_of(result: object) -> str:
    """Validates the token function's result, and returns the token.

    Errors name only the type of an exception, because its message can contain secrets.
    """
    kind = type(result).__name__
    if isinstance(result, BaseException):
        raise ValueError(f"token_function: failed with {kind}")
    if isinstance(result, bytes):
        result = result.decode(errors="replace")
    if not isinstance(result, str):
        raise ValueError(
            f"token_function: expected the function to return a string, got {kind}"
        )
    token = clean_token(result, "token_function")
    if not token:
        raise ValueError("token_function: returned an empty token")
    return token
