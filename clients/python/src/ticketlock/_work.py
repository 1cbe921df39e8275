"""Calls the application's work for a `Run`, in a thread or in an event loop.

Both ways return the work's value, if it has one, and leave its error in the run.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from ticketlock import _callers
from ticketlock._lock import Claim
from ticketlock._runs import Run, Stop
from ticketlock._ticket import Ticket
from ticketlock._waits import ask

_T = TypeVar("_T")
_Lock = TypeVar("_Lock")
_NEEDS_ASYNCIO = "work: a coroutine function needs `ticketlock.aio.Client`"


def check(work: object, *, is_blocking: bool) -> None:
    if not callable(work):
        raise TypeError(
            f"work: expected a function with two parameters, not {type(work).__name__}"
        )
    if inspect.isgeneratorfunction(work) or inspect.isasyncgenfunction(work):
        raise TypeError(
            f"work: {work!r} is a generator, whose body would run after the unlock"
        )
    if is_blocking and inspect.iscoroutinefunction(work):
        raise TypeError(_NEEDS_ASYNCIO)


def for_one_key(
    work: Callable[[_Lock, Stop], _T], new_lock: Callable[[Claim, Ticket], _Lock]
) -> Callable[[Run[Stop]], _T]:
    return lambda run: work(new_lock(run.claims[0], run.tickets[0]), run.stop)


def for_all_keys(
    work: Callable[[dict[str, _Lock], Stop], _T],
    new_lock: Callable[[Claim, Ticket], _Lock],
) -> Callable[[Run[Stop]], _T]:
    def call(run: Run[Stop]) -> _T:
        grants = zip(run.claims, run.tickets, strict=True)
        locks = {ticket.key: new_lock(claim, ticket) for claim, ticket in grants}
        return work(locks, run.stop)

    return call


def in_thread(
    run: Run[threading.Event], work: Callable[[Run[threading.Event]], _T]
) -> _T | None:
    value = None
    try:
        ask(run.sessions, run.acquire)
        if run.begin():
            with run.working():
                value = work(run)
                if inspect.iscoroutine(value):
                    value.close()
                    raise TypeError(_NEEDS_ASYNCIO)
    finally:
        if not run.is_inherited():
            # The error means that the client is closed, which has ended the run.
            with contextlib.suppress(RuntimeError):
                ask(run.sessions, run.release)
    return value


async def in_task(
    run: Run[asyncio.Event], work: Callable[[Run[asyncio.Event]], Awaitable[_T]]
) -> _T | None:
    """The work has a task of its own, which the caller's cancellation does not reach.

    Otherwise, `await asyncio.to_thread(...)` would end while its thread still works.
    """
    loop = asyncio.get_running_loop()
    value: _T | None = None
    cancellation: asyncio.CancelledError | None = None

    async def call_work() -> None:
        nonlocal value
        _callers.act_for(run.caller)
        if run.begin():
            with run.working():
                result = work(run)
                # A plain function has already done its work.
                value = await result if inspect.isawaitable(result) else result

    async def wait(future: asyncio.Future[Any]) -> None:
        nonlocal cancellation
        while not future.done():
            try:
                with _anyio_shield() if cancellation else contextlib.nullcontext():
                    await asyncio.wait([future])
            except asyncio.CancelledError as error:
                cancellation = error
                run.cancel()

    acquired = loop.create_future()
    # A re-entry needs no wait, but a pending cancellation must still precede the work.
    run.acquire(lambda _: loop.call_soon(acquired.set_result, None))
    await wait(acquired)

    if not run.refusal:
        task = loop.create_task(call_work())
        await wait(task)
        if not run.has_work_ended and not run.refusal:
            # Somebody has cancelled that task before its start.
            run.refusal = asyncio.CancelledError()

    if not run.is_inherited():
        released = loop.create_future()
        run.release(released.set_result)
        await wait(released)
    if cancellation and not run.is_exiting():
        raise cancellation from run.error
    return value


def _anyio_shield() -> contextlib.AbstractContextManager[object]:
    """anyio repeats a cancellation in each turn of the loop, which would occupy a core
    until the work has ended.
    """
    anyio = sys.modules.get("anyio")
    return anyio.CancelScope(shield=True) if anyio else contextlib.nullcontext()
