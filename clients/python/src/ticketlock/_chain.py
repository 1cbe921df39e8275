"""Batches the lock requests of a multi-key call into one message, called a *chain*.

The server executes a chained request only if it granted the previous one immediately.
Otherwise, the request is *left out*. The previous grant can still fail afterwards, or
the client can read it too late.

Invariant: a call never waits for a key while it holds a later key, or has a request for
a later key that the server may still grant. The session therefore never resends a
chained request on its own.

The chain *settles* once every request has an answer. The claims then take over the
leading requests whose locks are held. If the next request is waiting or has failed, and
all later ones were left out, its claim takes it over too. Any other outcome is
*irregular*: the chain cancels the remaining requests and waits for the responses, and
the call continues one key at a time.

Everything here runs in the sessions' event loop.
"""

from __future__ import annotations

import copy
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from ticketlock._callers import ENCLOSING_KEYS_MAX
from ticketlock._lock import Claim, Hold
from ticketlock._plan import Plan
from ticketlock._process import clock
from ticketlock._ticket import HELD, UNLOCKING, Done, Ticket
from ticketlock.errors import Error, LockLost, Unavailable
from ticketlock.info import ReleaseRequest, WaitDetails

_CHAIN_LENGTH_MAX = 100
# A cancellation that is rejected for one of these reasons counts as successful, because
# the server cannot have the lock request either.
_CONFIRMING_REASONS = (
    "INVALID_KEY",
    "MESSAGE_TOO_LARGE",
    "PERMISSION_DENIED",
    "WRONG_PARTITION",
)


def chainable(plan: Plan, first: int) -> list[Claim]:
    """Returns the consecutive claims from index `first` that can form a chain, or an
    empty list if there are fewer than two.
    """
    sessions = plan.sessions
    head = plan.claims[first]
    if _is_reentry(head, plan.caller):
        return []
    endpoints = sessions.partitions.endpoints(head.options.key)
    room = sessions.connection(head.options.key).session.requests.room_for_chain()

    claims = []
    for claim in plan.claims[first : first + min(room, _CHAIN_LENGTH_MAX)]:
        is_elsewhere = sessions.partitions.endpoints(claim.options.key) != endpoints
        if is_elsewhere or _is_reentry(claim, plan.caller):
            break
        claims.append(claim)
    return claims if len(claims) > 1 else []


def _is_reentry(claim: Claim, caller: object) -> bool:
    if not claim.options.terms.reentrant:
        return False
    callers = claim.sessions.callers
    key = claim.options.key
    return bool(callers.hold(caller, key) or callers.loss(caller, key))


class Chain:
    """One chain, from sending its requests until their claims take them over.

    `on_answer` receives each claim's result in order, as from `Claim.acquire`. If it
    receives an error, it must call `abort`.

    Unless the chain is aborted, `on_end` is then called with whether it was regular.
    """

    def __init__(
        self,
        plan: Plan,
        claims: list[Claim],
        on_answer: Done[Ticket],
        on_end: Callable[[bool], None],
    ) -> None:
        self._plan = plan
        self._claims = claims
        self._on_answer = on_answer
        self._on_end = on_end
        self._connection = plan.sessions.connection(claims[0].options.key)
        self._session = self._connection.session
        # The chained requests not yet handed over to their claims, in key order.
        self._chained_requests: deque[_ChainedRequest] = deque()
        self._unanswered: set[_ChainedRequest] = set()
        # The chained requests whose cancellation is still unanswered.
        self._cancelling: set[_ChainedRequest] = set()
        self._is_over = False

    def send(self) -> None:
        requested = self._session.requests.lock_chain(self._create_chained_requests())
        if len(self._chained_requests) > len(requested):
            self._chained_requests.pop().discard()
        self._unanswered.update(self._chained_requests)
        self._connection.wake()

    def abort(self) -> None:
        """Cancels the remaining requests and hands them over to their claims, which can
        wait for the cancellation with `withdraw`.
        """
        self._is_over = True
        self._cancel(list(self._chained_requests))
        while self._chained_requests:
            self._give_to_claim(self._chained_requests.popleft())

    def on_answered(self, chained: _ChainedRequest) -> None:
        if chained not in self._unanswered:
            return
        self._unanswered.remove(chained)
        if not self._unanswered:
            # Order: settle after the pending notifications, which may report more
            # events for these requests.
            self._session.notifications.append((self._settle, None))

    def on_cancelled(self, chained: _ChainedRequest, error: Error | None) -> None:
        if chained not in self._cancelling:
            return
        if error and error.reason not in _CONFIRMING_REASONS:
            return self.fail(error)
        self._cancelling.remove(chained)
        if not self._cancelling:
            self._end(was_regular=False)

    def fail(self, error: Error) -> None:
        if not self._is_over:
            # Copy the error: many requests can share it, but each needs its own
            # traceback.
            self._on_answer(copy.copy(error))

    def _create_chained_requests(self) -> Iterator[Ticket]:
        """Creates the chained requests lazily, because their `enclosing` lists can fill
        the message after a few keys.
        """
        enclosing = self._plan.sessions.callers.innermost(self._plan.caller)
        previous = None
        for claim in self._claims:
            chained = _ChainedRequest(self, claim, previous, enclosing)
            self._chained_requests.append(chained)
            yield chained.ticket
            previous = chained.ticket
            enclosing = [previous, *enclosing[: ENCLOSING_KEYS_MAX - 1]]

    def _settle(self, _: None) -> None:
        if self._is_over:
            return
        executed = list(self._chained_requests)
        while executed and executed[-1].is_left_out:
            executed.pop()
        kept = list(itertools.takewhile(_ChainedRequest.is_usable, executed))
        rest = executed[len(kept) :]
        if len(rest) == 1 and rest[0].can_go_on_alone():
            kept.append(rest.pop())

        if rest:
            self._cancel(rest)
        for chained in kept:
            self._chained_requests.popleft()
            hold = self._give_to_claim(chained)
            for notify in chained.buffered_events:
                notify(hold)
            if self._is_over:
                return
        if not self._cancelling:
            self._end(was_regular=bool(kept) and not rest)

    def _cancel(self, chained_requests: list[_ChainedRequest]) -> None:
        now = clock()
        for chained in reversed(chained_requests):
            # Copy `was_served`, so that the cancellation times out when an unchained
            # request for the first of these keys would.
            chained.ticket.was_served = chained_requests[0].ticket.was_served
            self._session.requests.cancel_chained(chained.ticket, now)
            if chained.ticket.phase is UNLOCKING:
                self._cancelling.add(chained)
        self._connection.wake()

    def _give_to_claim(self, chained: _ChainedRequest) -> Hold:
        ticket = chained.ticket
        ticket.chained = None
        ticket.request.if_granted = 0
        caller = self._plan.caller
        return chained.claim.adopt(caller, ticket, self._connection, self._on_answer)

    def _end(self, *, was_regular: bool) -> None:
        if self._is_over:
            return
        self._is_over = True
        while self._chained_requests:
            self._chained_requests.pop().discard()
        self._on_end(was_regular)


class _ChainedRequest:
    """A chained request. Gets its ticket's events until the claim takes over, so that the
    caller sees no events from a ticket that the chain cancels.
    """

    def __init__(
        self,
        chain: Chain,
        claim: Claim,
        previous: Ticket | None,
        enclosing: Sequence[Ticket],
    ) -> None:
        self.claim = claim
        self.previous = previous
        self.ticket = claim.new_ticket(self, enclosing)
        self.ticket.chained = self
        # Buffered notifications, replayed to the claim's hold when it takes over.
        self.buffered_events: list[Callable[[Hold], None]] = []
        self.is_left_out = False
        self._is_interrupted = False
        self._chain = chain

    def is_usable(self) -> bool:
        if self._is_interrupted or self.ticket.phase is not HELD:
            return False
        return clock() < self.ticket.check_at

    def can_go_on_alone(self) -> bool:
        """True if the request is waiting, or failed as an unchained request would."""
        return not self._is_interrupted and self.ticket.phase is not HELD

    def discard(self) -> None:
        # Break the reference cycle, which only the garbage collector could free.
        del self.ticket

    def on_left_out(self, _: None) -> None:
        self.is_left_out = True
        self._chain.on_answered(self)

    def on_interrupted(self, _: None) -> None:
        self._is_interrupted = True
        self._chain.on_answered(self)

    def on_queued(self, position: int) -> None:
        self.buffered_events.append(lambda hold: hold.on_queued(position))
        self._chain.on_answered(self)

    def on_wait_details(self, details: WaitDetails) -> None:
        self.buffered_events.append(lambda hold: hold.on_wait_details(details))

    def on_answer(self, error: Error | None) -> None:
        if isinstance(error, Unavailable):
            # The session reports `Unavailable` only once the request has timed out.
            self._chain.fail(error)
        elif error and error.reason == "LEFT_OUT":
            self.on_left_out(None)
        else:
            self.buffered_events.append(lambda hold: hold.on_answer(error))
            self._chain.on_answered(self)

    def on_overflow(self, _: None) -> None:
        self.on_left_out(None)

    def on_contended(self, waiters: int) -> None:
        self.buffered_events.append(lambda hold: hold.on_contended(waiters))

    def on_release_requested(self, request: ReleaseRequest) -> None:
        self.buffered_events.append(lambda hold: hold.on_release_requested(request))

    def on_near_end(self, loss: LockLost) -> None:
        self.buffered_events.append(lambda hold: hold.on_near_end(loss))

    def on_lost(self, _: LockLost) -> None:
        self.on_interrupted(None)

    def on_unlock_overdue(self, _: Error) -> None:
        """Does nothing, because the lock request's timeouts apply instead."""

    def on_unlocked(self, error: Error | None) -> None:
        self._chain.on_cancelled(self, error)
