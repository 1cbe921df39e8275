"""One run, in a thread or in an event loop: acquire the locks, work, release them, and
record how that has ended.

Begin here to read `run`, `run_many` and `lead`. `_plan` has their arguments, `_steps` the
three steps, `_chain` the request for several keys, `_stop` the signal for the work, and
`_ending` the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
import threading
from collections.abc import Callable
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


def attempt_in_thread(plan: Plan, work: Work[threading.Event, object]) -> Ending:
    event = new_event()
    stop = Stop(plan, event)
    acquisition = Acquisition(plan, stop)
    working = Working(plan, stop)
    unlocks = Unlocks(plan, stop, acquisition, working)

    refusal = None
    try:
        tickets = ask(plan.sessions, acquisition.start)
        # This block keeps the work's exception, so only a refusal can leave it.
        with working:
            working.value = work(plan.claims, tickets, event)
            if inspect.iscoroutine(working.value):
                working.value.close()
                raise TypeError(NEEDS_ASYNCIO)
    except Exception as error:
        refusal = error
    finally:
        try:
            if not plan.is_forked():
                ask(plan.sessions, unlocks.start)
        except RuntimeError:
            # The client is closed, which has ended the claims.
            pass

    return _ending(plan, stop, refusal, working, unlocks)


async def attempt_in_task(plan: Plan, work: Work[asyncio.Event, object]) -> Ending:
    """The work has a task of its own, which the caller's cancellation does not reach.

    Otherwise, `await asyncio.to_thread(...)` would end while its thread still works.
    """
    event = asyncio.Event()
    stop = Stop(plan, event)
    acquisition = Acquisition(plan, stop)
    working = Working(plan, stop)
    unlocks = Unlocks(plan, stop, acquisition, working)
    caller = _CallingTask(stop)

    def release(done: Done[None]) -> None:
        if plan.is_forked():
            done(None)
        else:
            unlocks.start(done)

    def release_after_task(done: Done[None]) -> None:
        """This saves waking the caller between the work and the release."""
        task.add_done_callback(lambda _: release(done))

    refusal: BaseException | None = None
    try:
        tickets = await caller.ask(acquisition.start)
    except Exception as error:
        refusal = error
        await caller.ask(release)
    else:
        task = caller.loop.create_task(_call(work, plan, tickets, event, working))
        await caller.ask(release_after_task)
        if not working.has_begun:
            refusal = asyncio.CancelledError() if task.cancelled() else task.exception()

    ending = _ending(plan, stop, refusal, working, unlocks)
    if caller.cancellation and not ending.is_exit():
        raise caller.cancellation from ending.error
    return ending


async def _call(
    work: Work[asyncio.Event, object],
    plan: Plan,
    tickets: list[Ticket],
    event: asyncio.Event,
    working: Working,
) -> None:
    _callers.act_for(plan.caller)
    # This block keeps the work's exception, so only a refusal can leave it.
    with working:
        result = work(plan.claims, tickets, event)
        # A plain function has already done its work.
        working.value = await result if inspect.isawaitable(result) else result


class _CallingTask:
    """Lets the caller's task wait until the end of each step, even if it is cancelled."""

    def __init__(self, stop: Stop) -> None:
        self.loop = asyncio.get_running_loop()
        # The caller has to raise this at the end of the run.
        self.cancellation: asyncio.CancelledError | None = None
        self._stop = stop

    async def ask(self, start: Callable[[Done[_T]], object]) -> _T:
        results: list[_T | Exception] = []
        woken: asyncio.Future[None] | None = None

        def done(result: _T | Exception) -> None:
            results.append(result)
            if woken and not woken.cancelled():
                woken.set_result(None)

        start(done)
        if results:
            # A re-entry needs no wait, but a pending cancellation must precede the work.
            self.loop.call_soon(done, results.pop())
        while not results:
            woken = self.loop.create_future()
            try:
                if self.cancellation:
                    with _anyio_shield():
                        await woken
                else:
                    await woken
            except asyncio.CancelledError as cancellation:
                self.cancellation = cancellation
                self._stop.give_up(Cause.CANCELLED)

        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]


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
    working: Working,
    unlocks: Unlocks,
) -> Ending:
    releases = []
    if refusal is None:
        for claim in plan.claims:
            lapse = claim.not_held() if claim in working.lapsed else None
            reported = claim.hold.ticket.loss_before_unlock if claim.hold else None
            answer = reported or claim.reason or unlocks.answers.get(claim)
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
        is_forked=plan.is_forked(),
    )
