"""Executes one attempt of `run`, `run_many` or `lead`, in a thread or an asyncio task:
acquires the locks, runs the callback, releases the locks and records the result.

Start here to read the callback API. `_plan` holds the arguments, `_steps` the three
steps, `_chain` the batching of multi-key requests, `_stop` the callback's cancellation
signal, and `_ending` the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
import threading
from collections.abc import Callable

from ticketlock import _bodies, _callers, _reports
from ticketlock._calls import Call
from ticketlock._client import is_closed_error
from ticketlock._ending import Cause, Ending, judge_release
from ticketlock._plan import NEEDS_ASYNCIO, Plan, Work
from ticketlock._steps import Acquisition, Unlocks, Working
from ticketlock._stop import Stop
from ticketlock._ticket import Done, Ticket
from ticketlock._waits import ask, new_event
from ticketlock.errors import LockLost

_NEEDS_AWAIT = (
    "work: the callback returned a coroutine, which would run after the lock is "
    "released; await it inside the callback"
)


def attempt_in_thread(plan: Plan, work: Work[threading.Event, object]) -> Ending:
    event = new_event()
    stop = Stop(plan, event)
    acquisition = Acquisition(plan, stop)
    working = Working(plan, stop)
    unlocks = Unlocks(plan, stop, acquisition, working)
    calls = plan.sessions.calls
    call = Call(calls)
    observer = plan.sessions.observer

    def acquire(done: Done[list[Ticket]]) -> None:
        calls.add(call, lambda: unlocks.start(lambda _: None))
        acquisition.start(done)

    def release(done: Done[None]) -> None:
        calls.discard(call)
        unlocks.start(done)

    def take_steps() -> Exception | None:
        try:
            if observer:
                _reports.report_waiting(observer, plan.claims, plan.caller)
            tickets = ask(plan.sessions, acquire)
            if observer:
                _reports.report_grants(plan.claims)
            # `Working` captures the callback's exception. The block raises only if the
            # callback must not start.
            with working:
                result = work(plan.claims, tickets, event)
                working.value = _bodies.check_coroutine(result, NEEDS_ASYNCIO)
        except Exception as error:
            return error
        finally:
            try:
                if not plan.is_forked():
                    ask(plan.sessions, release)
            except RuntimeError as error:
                # Closing the client has already ended the claims.
                if not is_closed_error(error):
                    raise
        return None

    refusal = None
    try:
        refusal = call.run(take_steps)
    finally:
        if observer:
            _reports.report_ends(plan.claims, refusal)
    return _ending(plan, stop, refusal, working, unlocks)


async def attempt_in_task(plan: Plan, work: Work[asyncio.Event, object]) -> Ending:
    """Runs the callback in its own task, which cancelling the caller does not cancel.

    Otherwise, a callback in `await asyncio.to_thread(...)` would exit while its thread
    is still running.
    """
    event = asyncio.Event()
    stop = Stop(plan, event)
    acquisition = Acquisition(plan, stop)
    working = Working(plan, stop)
    unlocks = Unlocks(plan, stop, acquisition, working)
    caller = _CallingTask(stop)
    observer = plan.sessions.observer

    def release(done: Done[None]) -> None:
        if plan.is_forked():
            done(None)
        else:
            unlocks.start(done)

    def release_after_task(done: Done[None]) -> None:
        """Releases the locks once the callback's task is done, without waking the
        caller in between.
        """
        task.add_done_callback(lambda _: release(done))

    refusal: BaseException | None = None
    try:
        if observer:
            _reports.report_waiting(observer, plan.claims, plan.caller)
        tickets = await caller.ask(acquisition.start)
        if observer:
            _reports.report_grants(plan.claims)
    except GeneratorExit:
        # The task was destroyed, so it cannot await anything.
        raise
    except BaseException as error:
        # This includes a `KeyboardInterrupt` or `SystemExit` in the observer.
        refusal = error
        await caller.ask(release)
    else:
        task = caller.loop.create_task(_call(work, plan, tickets, event, working))
        await caller.ask(release_after_task)
        if not working.has_begun:
            refusal = asyncio.CancelledError() if task.cancelled() else task.exception()
    finally:
        if observer:
            _reports.report_ends(plan.claims, refusal)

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
    # `Working` captures the callback's exception. The block raises only if the callback
    # must not start.
    with working:
        result = work(plan.claims, tickets, event)
        # A synchronous callback has already finished, so there is nothing to await.
        if inspect.isawaitable(result):
            result = await result
        working.value = _bodies.check_coroutine(result, _NEEDS_AWAIT)


class _CallingTask:
    """Lets the caller's task wait for each step to finish, even if the task is
    cancelled.
    """

    def __init__(self, stop: Stop) -> None:
        self.loop = asyncio.get_running_loop()
        # The deferred cancellation, re-raised after the last step.
        self.cancellation: asyncio.CancelledError | None = None
        self._stop = stop

    async def ask[T](self, start: Callable[[Done[T]], object]) -> T:
        results: list[T | Exception] = []
        woken: asyncio.Future[None] | None = None

        def done(result: T | Exception) -> None:
            results.append(result)
            if woken and not woken.cancelled():
                woken.set_result(None)

        start(done)
        if results:
            # A re-entry completes immediately. Yield to the event loop anyway, so that
            # a pending cancellation is delivered before the callback starts.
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
    """Shields a wait from anyio, if it is loaded. anyio redelivers a cancellation in
    every event loop iteration, which would spin a CPU core until the callback exits.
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
        was_cancelled=working.was_cancelled,
        has_reported_success=working.has_reported_success,
        stop=stop.cause,
        revocation=stop.revocation,
        near_end=working.near_end,
        releases=releases,
        is_job=first.options.terms.is_job,
        is_skippable=first.options.terms.is_skippable,
        is_forked=plan.is_forked(),
    )
