"""The three steps of a run, which is one execution of a callback under its locks.

`_attempt` calls them in order: `Acquisition` acquires the locks, `Working` wraps the
callback, and `Unlocks` releases the locks. `Working` runs in the callback's thread or
task, and the other two on the sessions' event loop.
"""

from __future__ import annotations

import functools
import logging
import sys

from ticketlock import _exits, _options
from ticketlock._chain import Chain, chainable
from ticketlock._client import closed, closed_during_wait
from ticketlock._ending import Cause
from ticketlock._lock import UNLOCK_SECONDS, Claim
from ticketlock._loops import Timer
from ticketlock._plan import Plan
from ticketlock._process import clock
from ticketlock._stop import Stop
from ticketlock._ticket import Done, Ticket, freeze_suffix
from ticketlock.errors import Error, LockLost, NotAcquired, Unavailable

_log = logging.getLogger("ticketlock")
# How long the caller waits for its requests to be cancelled if the callback never
# started, so that an application that then exits leaves no request behind.
_WITHDRAWAL_SECONDS = 0.1
# Keys in error messages are truncated to this length, because an invalid key can be
# arbitrarily long.
_KEY_LENGTH_MAX = 200


class Acquisition:
    """Acquires the keys in order, until all are granted or the run fails or is
    cancelled.

    Where possible, it sends several requests in one message, as a chain.
    """

    def __init__(self, plan: Plan, stop: Stop) -> None:
        self._plan = plan
        self._stop = stop
        # The grants so far, in the order of the claims.
        self._tickets: list[Ticket] = []
        # The completion callback. Set only while the caller is waiting.
        self._done: Done[list[Ticket]] | None = None
        self._delay_timer: Timer | None = None
        self._may_chain = False
        self._chain: Chain | None = None

    def start(self, done: Done[list[Ticket]]) -> None:
        plan = self._plan
        self._done = done
        self._stop.on_give_up = self._on_give_up
        if plan.sessions.is_closed:
            self._fail(closed())
            return
        terms = plan.claims[0].options.terms
        # Order: check re-entries before `watch`, so that re-entering a lost lock
        # reports the loss instead of the cancellation that the loss caused.
        if terms.reentrant and (error := self._find_reentry_error()):
            self._fail(error)
            return

        if len(plan.claims) > 1:
            self._may_chain = terms.is_plain
            wait_end = clock() + terms.wait_timeout
            for claim in plan.claims:
                claim.options.wait_end = claim.options.wait_end or wait_end
        self._stop.watch()
        if plan.delay_seconds and not self._stop.cause:
            loop = plan.sessions.loop
            self._delay_timer = loop.call_later(plan.delay_seconds, self._request_next)
        else:
            self._request_next()

    def abort(self) -> None:
        """Aborts the acquisition if it is still pending, as it is after Ctrl-C."""
        if self._done:
            self._on_give_up(Cause.CANCELLED)

    def _find_reentry_error(self) -> Error | None:
        try:
            for claim in self._plan.claims:
                claim.check_reentry(self._plan.caller)
        except Error as error:
            return error
        return None

    def _request_next(self) -> None:
        if not self._done:
            return
        plan = self._plan
        first = len(self._tickets)
        if self._may_chain and (claims := chainable(plan, first)):
            self._chain = Chain(plan, claims, self._on_answer, self._on_chain_ended)
            self._chain.send()
        else:
            plan.claims[first].acquire(plan.caller, self._on_answer)

    def _on_chain_ended(self, was_regular: bool) -> None:
        self._chain = None
        self._may_chain = was_regular
        # The chain may already have left the next claim with a waiting request.
        if self._done and not self._plan.claims[len(self._tickets)].hold:
            self._request_next()

    def _abort_chain(self) -> None:
        if self._chain:
            self._chain.abort()
            self._chain = None

    def _on_answer(self, answer: Ticket | Exception) -> None:
        if not self._done:
            return
        claims = self._plan.claims
        claim = claims[len(self._tickets)]
        if isinstance(answer, Exception):
            self._fail(
                self._with_key(answer, claim) if type(answer) is Error else answer
            )
            return

        self._tickets.append(answer)
        claim.on_near_end = self._on_near_end
        claim.watch(lambda _: self._on_claim_ended(claim))
        if len(self._tickets) < len(claims):
            if not self._chain:
                # A re-entry completes synchronously, so a direct call would recurse.
                self._plan.sessions.loop.call_soon(self._request_next)
            return

        for claim_of_work in claims:
            claim_of_work.is_in_block = True
            claim_of_work.outlasts_close = True
        self._finish(self._tickets)

    def _on_claim_ended(self, claim: Claim) -> None:
        """Handles a lost lock. A claim without a `reason` was released normally."""
        if claim.reason and self._done:
            self._fail(self._with_key(claim.reason, claim))
        elif claim.reason:
            self._stop.on_loss(claim.options.key)

    def _on_near_end(self, loss: LockLost) -> None:
        if self._done:
            self._fail(loss)
        else:
            self._stop.on_near_end(loss)

    def _on_give_up(self, cause: Cause) -> None:
        # Order: abort the chain first, which hands the claim the ticket that the error
        # describes.
        self._abort_chain()
        self._fail(_refusal(cause, self._plan.claims[len(self._tickets)]))

    def _fail(self, refusal: Exception) -> None:
        self._abort_chain()
        if self._delay_timer:
            self._delay_timer.cancel()
        # Unregister now: `close` must not wait for this caller, whose own signal
        # handler may be calling `close`.
        self._stop.unwatch()
        self._finish(refusal)

    def _finish(self, result: list[Ticket] | Exception) -> None:
        done = self._done
        self._done = None
        self._stop.on_give_up = None
        if done:
            done(result)

    def _with_key(self, error: Error, claim: Claim) -> Error:
        """Adds the key to an error in a multi-key call, since the server does not name
        it.
        """
        if len(self._plan.claims) == 1:
            return error
        key = claim.options.key[:_KEY_LENGTH_MAX]
        return error._with_message(f'{error._message} (for key "{key}")')


class Working:
    """The context manager around the callback.

    Entering it raises if the callback must not start. On exit, it captures the
    callback's exception and records which locks were still held.
    """

    def __init__(self, plan: Plan, stop: Stop) -> None:
        self.has_begun = False
        self.value: object = None
        self.error: BaseException | None = None
        self.seconds = 0.0
        # The claims that were not guaranteed to be held when the callback finished.
        self.lapsed: set[Claim] = set()
        # Whether the callback was cancelled, for any reason, before it finished.
        self.was_cancelled = False
        # The loss that the callback was cancelled ahead of, if any.
        self.near_end: LockLost | None = None
        # Whether the callback itself unlocked all its locks with `success=True`.
        self.has_reported_success = False
        # The outcome to report to the server.
        self.is_success = False

        self._plan = plan
        self._stop = stop
        # An exception that the caller is already handling must not affect the outcome.
        self._earlier_error = sys.exc_info()[1]

    def __enter__(self) -> None:
        if cause := self._stop.check():
            raise _refusal(cause, self._plan.claims[-1])
        for claim in self._plan.claims:
            if claim.has_lapsed():
                raise claim.not_held()
        if refusal := self._stop.revocation or self._stop.near_end:
            raise refusal

        self._began = clock()
        self._token = self._stop.begin_work()
        self.has_begun = True

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        self.error = error
        self.seconds = clock() - self._began
        for claim in self._plan.claims:
            if claim.has_lapsed():
                self.lapsed.add(claim)
        self._stop.end_work(self._token)
        self.near_end = self._stop.near_end
        self.was_cancelled = self.near_end is not None or self._stop.is_due()
        self.has_reported_success = all(
            claim.has_reported_success for claim in self._plan.claims
        )

        self.is_success = self._has_succeeded()
        if _exits.is_cancellation(error, self._earlier_error):
            self._stop.hurries_unlock = True
        return True

    def _has_succeeded(self) -> bool:
        # If any key was lost, the other keys must not record the job as successful.
        if self.lapsed:
            return False
        if not self.was_cancelled:
            return _exits.is_success(self.error, self._earlier_error)
        if self.error is not None:
            return False
        is_skippable = self._plan.claims[0].options.terms.is_skippable
        return self.has_reported_success or not (is_skippable or self.near_end)


class Unlocks:
    """Unlocks all claims at once, or cancels them if the callback never started.

    A caller that has cancelled waits only briefly, and the unlocks then continue in the
    background.
    """

    def __init__(
        self, plan: Plan, stop: Stop, acquisition: Acquisition, working: Working
    ) -> None:
        # The result or error of each unlock that has completed.
        self.answers: dict[Claim, object] = {}
        self._plan = plan
        self._stop = stop
        self._acquisition = acquisition
        self._working = working
        # The completion callback. Set only while the caller is waiting.
        self._done: Done[None] | None = None
        self._timer: Timer | None = None
        self._has_started = False

    def start(self, done: Done[None]) -> None:
        # An interrupted caller's request can arrive after `OpenCalls` has stepped in.
        if self._has_started:
            done(None)
            return
        self._has_started = True
        self._done = done
        self._stop.is_over = True
        if not self._working.has_begun:
            self._acquisition.abort()
            self._limit_wait(_WITHDRAWAL_SECONDS)
        elif self._stop.hurries_unlock:
            self._limit_wait(UNLOCK_SECONDS)
        self._stop.on_give_up = self._on_give_up

        for claim in reversed(self._plan.claims):
            self._give_back(claim)

    def _give_back(self, claim: Claim) -> None:
        claim.is_in_block = False
        claim.is_given_back = True
        on_answer = functools.partial(self._on_answer, claim)
        if not self._working.has_begun:
            claim.withdraw(on_answer)
        elif claim.hold and claim in self._working.lapsed:
            claim.hold.give_up()
            claim.watch(on_answer)
        else:
            claim.unlock(_options.outcome(self._working.is_success, ""), on_answer)
        if claim.hold and claim.reason:
            claim.hold.abandon_if_unused()

    def _on_answer(self, claim: Claim, answer: object) -> None:
        if isinstance(answer, Error) and not isinstance(answer, LockLost):
            _log.warning("%s", answer)
        self.answers[claim] = answer
        if len(self.answers) == len(self._plan.claims):
            self._finish()

    def _on_give_up(self, _: Cause) -> None:
        if self._stop.hurries_unlock:
            self._limit_wait(UNLOCK_SECONDS)

    def _limit_wait(self, seconds: float) -> None:
        if not self._timer:
            self._timer = self._plan.sessions.loop.call_later(
                seconds, self._stop_waiting
            )

    def _stop_waiting(self) -> None:
        if self._working.has_begun:
            for claim in self._plan.claims:
                claim.delay_exit()
        self._finish()

    def _finish(self) -> None:
        done = self._done
        self._done = None
        if self._timer:
            self._timer.cancel()
        self._stop.unwatch()
        if done:
            done(None)


def _refusal(cause: Cause, claim: Claim) -> Exception:
    """Returns the error for a run that was cancelled before its callback started."""
    key = claim.options.key
    if cause is Cause.CLOSED:
        return closed_during_wait()
    if cause is Cause.TIMED_OUT:
        return _timeout(claim)
    subject = "enclosing callback" if cause is Cause.ENCLOSING_STOPPED else "request"
    text = f"lock {key} was not acquired: the {subject} was cancelled"
    return NotAcquired("CANCELLED", claim.with_dns_status(text))


def _timeout(claim: Claim) -> Error:
    text = f"lock {claim.options.key} was not acquired before the call timed out"
    if claim.hold and (outage := claim.hold.connection.session.requests.outage):
        text += f": {outage._message}"
        return Unavailable(outage.reason, claim.with_dns_status(text))
    ticket = claim.hold.ticket if claim.hold else None
    if ticket and not ticket.token and (freeze := ticket.wait_details.freeze):
        text += freeze_suffix(freeze)
    elif ticket:
        return ticket.timeout(claim.with_dns_status(text))
    return NotAcquired("WAIT_TIMEOUT", claim.with_dns_status(text))
