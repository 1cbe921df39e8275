"""Keeps the access token of a session up to date.

The application's token function can be slow, so it never blocks the loop.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import logging
import math
from collections.abc import Awaitable

from ticketlock._loops import AsyncioLoop, Loop, Task
from ticketlock._process import clock
from ticketlock._settings import Settings, TokenFunction, clean_token
from ticketlock._threads import start_thread

# The minimum time between two checks for a new token on an open stream.
_CHECK_SECONDS = 1.0


class TokenSource:
    """Has the headers for the calls of one session, with the latest token.

    Only the loop may call the methods. It runs `on_result` after each call of the token
    function.
    """

    def __init__(self, loop: Loop, settings: Settings, on_result: Task) -> None:
        self.check_at = 0.0
        # The token function has not returned yet.
        self.is_pending = False
        # Why its last call has failed.
        self.problem: str | None = None
        self._loop = loop
        self._settings = settings
        self._on_result = on_result
        self._token: str | None = None
        # Until this time, a new stream can use the result of the last call.
        self._fresh_until = -math.inf

    def headers(self) -> dict[str, str]:
        return self._settings.headers(self._token)

    def check(self, now: float) -> None:
        """Asks for the present token."""
        self.check_at = now + _CHECK_SECONDS
        function = self._settings.token_function
        if not function or self.is_pending:
            return
        self.is_pending = True
        try:
            start_thread(functools.partial(self._call, function), daemon=True)
        except RuntimeError as error:
            self._post(error)

    def prepare_stream(self, now: float) -> None:
        """Like `check`, but a token that has just changed needs no second call."""
        if now >= self._fresh_until:
            self.check(now)
        self._fresh_until = -math.inf

    def _call(self, function: TokenFunction) -> None:
        """Runs in a thread of its own."""
        try:
            result = function()
            if inspect.isawaitable(result) and isinstance(self._loop, AsyncioLoop):
                task = asyncio.run_coroutine_threadsafe(_await(result), self._loop.loop)
                task.add_done_callback(self._on_awaited)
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
        self._loop.post(functools.partial(self._on_returned, result))

    def _on_returned(self, result: object) -> None:
        self.is_pending = False
        self.check_at = clock() + _CHECK_SECONDS
        try:
            token = _token_of(result)
        except ValueError as error:
            if self.problem != str(error):
                logging.getLogger("ticketlock").warning("%s", error)
            self.problem = str(error)
        else:
            if self._token and token != self._token:
                self._fresh_until = self.check_at
            self._token = token
            self.problem = None
        self._on_result()


async def _await(result: Awaitable[object]) -> object:
    return await result


def _token_of(result: object) -> str:
    """Errors only name the type of an exception, because its text can contain secrets."""
    kind = type(result).__name__
    if isinstance(result, BaseException):
        raise ValueError(f"token_function: it has raised {kind}")
    if isinstance(result, bytes):
        result = result.decode("latin-1")
    if not isinstance(result, str):
        raise ValueError(f"token_function: expected a string as its result, not {kind}")
    token = clean_token(result, "token_function")
    if not token:
        raise ValueError("token_function: the token is empty")
    return token
