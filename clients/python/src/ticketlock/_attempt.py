"""One run, in a thread or in an event loop: acquire the locks, work, release them, and
record how that has ended.

Begin here to read `run`, `run_many` and `lead`. `_plan` has their arguments, `_steps` the
three steps, `_stop` the signal for the work, and `_ending` the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ticketlock import _callers
from ticketlock._ending import Cause, Ending, judge_release
from ticketlock._plan import NEEDS_ASYNCIO, Plan, Work
from ticketlock._steps import Acquisition, Unlocks, Working
from ticketlock._stop import Stop
from ticketlock._ticket import Done, Ticket
from ticketlock._waits import ask, new_event
from ticketlock.errors import LockLost

_T = TypeVar("_T")


def attempt_in_thread(plan: Plan, work: Work[threading.Event, _T]) -> Ending[_T]:
    event = new_event()
    stop = Stop(plan, event)
    working: Working[_T] = Working(plan, stop)
    unlocks = Unlocks(plan, stop, working)
    refusal = None
    try:
        tickets = ask(plan.sessions, Acquisition(plan, stop).start)
        with working:
            working.value = work(plan.claims, tickets, event)
            if inspect.iscoroutine(working.value):
                working.value.close()
                raise TypeError(NEEDS_ASYNCIO)
    except Exception as error:
        refusal = error
    finally:
        is_forked = plan.claims[0].is_inherited()
        if not is_forked:
            # The error means that the client is closed, which has ended the claims.
            with contextlib.suppress(RuntimeError):
                ask(plan.sessions, unlocks.start)

    return _ending(plan, stop, refusal, working, unlocks, is_forked)


async def attempt_in_task(
    plan: Plan, work: Work[asyncio.Event, Awaitable[_T]]
) -> Ending[_T]:
    """The work has a task of its own, which the caller's cancellation does not reach.

    Otherwise, `await asyncio.to_thread(...)` would end while its thread still works.
    """

    async def call_work(tickets: list[Ticket]) -> None:
        _callers.act_for(plan.caller)
        with working:
            result = work(plan.claims, tickets, event)
            # A plain function has already done its work.
            working.value = await result if inspect.isawaitable(result) else result

    event = asyncio.Event()
    stop = Stop(plan, event)
    working: Working[_T] = Working(plan, stop)
    unlocks = Unlocks(plan, stop, working)
    caller = _CallingTask(stop)
    refusal = None
    try:
        tickets = await caller.ask(Acquisition(plan, stop).start)
        task = asyncio.create_task(call_work(tickets))
        await caller.ask(task.add_done_callback)
        if working.outcome is None:
            # This raises the refusal, or a cancellation of that task before its start.
            task.result()
    except (Exception, asyncio.CancelledError) as error:
        refusal = error

    is_forked = plan.claims[0].is_inherited()
    if not is_forked:
        await caller.ask(unlocks.start)

    ending = _ending(plan, stop, refusal, working, unlocks, is_forked)
    if caller.cancellation and not ending.is_exit():
        raise caller.cancellation from ending.error
    return ending


class _CallingTask:
    """Lets the caller's task wait until the end of each step, even if it is cancelled."""

    def __init__(self, stop: Stop) -> None:
        # The caller has to raise this at the end of the run.
        self.cancellation: asyncio.CancelledError | None = None
        self._stop = stop

    async def ask(self, start: Callable[[Done[_T]], object]) -> _T:
        results: list[_T | Exception] = []
        is_done = asyncio.Event()

        def done(result: _T | Exception) -> None:
            results.append(result)
            is_done.set()

        start(done)
        if results:
            # A re-entry needs no wait, but a pending cancellation must precede the work.
            await self._wait(asyncio.sleep(0))
        while not results:
            await self._wait(is_done.wait())
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]

    async def _wait(self, awaited: Awaitable[object]) -> None:
        try:
            with _anyio_shield() if self.cancellation else contextlib.nullcontext():
                await awaited
        except asyncio.CancelledError as cancellation:
            self.cancellation = cancellation
            self._stop.give_up(Cause.CANCELLED)


def _anyio_shield() -> contextlib.AbstractContextManager[object]:
    """anyio repeats a cancellation in each turn of the loop, which would occupy a core
    until the work has ended.
    """
    anyio = sys.modules.get("anyio")
    return anyio.CancelScope(shield=True) if anyio else contextlib.nullcontext()


def _ending(
    plan: Plan,
    stop: Stop,
    refusal: BaseException | None,
    working: Working[_T],
    unlocks: Unlocks[_T],
    is_forked: bool,
) -> Ending[_T]:
    releases = []
    if refusal is None:
        for claim in plan.claims:
            lapse = claim.not_held() if claim in working.lapsed else None
            answer = claim.reason or unlocks.answers.get(claim)
            releases.append(judge_release(claim.options.key, lapse, answer))

    first = plan.claims[0]
    return Ending(
        refusal=refusal,
        is_lost_reentry=isinstance(refusal, LockLost) and first.hold is None,
        value=working.value,
        error=working.error,
        work_seconds=working.seconds,
        stop=stop.cause,
        revocation=stop.revocation,
        releases=releases,
        is_job=first.options.terms.is_job,
        is_forked=is_forked,
    )
