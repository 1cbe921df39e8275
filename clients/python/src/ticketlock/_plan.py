"""The arguments of `run`, `run_many` and `lead`, and validation of the callback."""

from __future__ import annotations

import inspect
import threading
import types
from collections.abc import Callable
from typing import NamedTuple

from ticketlock import _bodies, _process
from ticketlock._client import Sessions
from ticketlock._lock import Claim
from ticketlock._ticket import Ticket

# Wraps the application's callback. Takes the claims, their granted tickets and the
# `stop` event.
type Work[EventT, T] = Callable[[list[Claim], list[Ticket], EventT], T]
_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
NEEDS_ASYNCIO = "work: a coroutine function requires `ticketlock.aio.Client`"


class Plan(NamedTuple):
    """The validated arguments of one attempt of `run`, `run_many` or `lead`."""

    sessions: Sessions
    # One per key, in acquisition order.
    claims: list[Claim]
    # Identifies the caller's thread or task.
    caller: object
    # The call is cancelled after `timeout` seconds, or when `cancel` is set.
    timeout: float
    cancel: threading.Event | None = None
    # A leader's callback is also cancelled if an operator revokes its lock.
    is_leader: bool = False
    # The delay before the first request, for a leader's backoff.
    delay_seconds: float = 0.0

    def is_forked(self) -> bool:
        """True in a forked child, which must not touch the parent's locks."""
        return self.sessions.process != _process.current()


def check_work(work: object, *, is_blocking: bool) -> None:
    # Fast path for plain functions, several times faster than the `inspect` checks.
    if type(work) is types.FunctionType and not work.__dict__:
        refused = _GENERATOR | inspect.CO_COROUTINE if is_blocking else _GENERATOR
        if not work.__code__.co_flags & refused:
            return

    if not callable(work):
        raise TypeError(
            "work: expected a function that takes two arguments, "
            f"got {type(work).__name__}"
        )
    if _bodies.is_generator_function(work):
        raise _bodies.generator_error("work", work)
    if is_blocking and inspect.iscoroutinefunction(work):
        raise TypeError(NEEDS_ASYNCIO)


def for_one_key[T, LockT, EventT](
    work: Callable[[LockT, EventT], T], new_lock: Callable[[Claim, Ticket], LockT]
) -> Work[EventT, T]:
    def call(claims: list[Claim], tickets: list[Ticket], stop: EventT) -> T:
        lock = new_lock(claims[0], tickets[0])
        return _bodies.check_generator("work", work, work(lock, stop))

    return call


def for_all_keys[T, LockT, EventT](
    work: Callable[[dict[str, LockT], EventT], T],
    new_lock: Callable[[Claim, Ticket], LockT],
) -> Work[EventT, T]:
    def call(claims: list[Claim], tickets: list[Ticket], stop: EventT) -> T:
        grants = zip(claims, tickets, strict=True)
        locks = {ticket.key: new_lock(claim, ticket) for claim, ticket in grants}
        return _bodies.check_generator("work", work, work(locks, stop))

    return call
