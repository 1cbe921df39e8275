"""The lock implementation shared by the blocking and asyncio clients.

A `Claim` represents one `lock` call. It has a `Hold`, which it shares with its
re-entries. Call their methods only from the sessions' event loop, unless they say
otherwise. They pass results and exceptions to `done`.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import cast

from ticketlock import _api, _callers, _exits, _options, _process
from ticketlock._client import Sessions, closed
from ticketlock._connection import Connection
from ticketlock._options import Options
from ticketlock._process import clock
from ticketlock._ticket import ENDED, HELD, Done, Recipient, Ticket
from ticketlock.errors import Error, LockLost, Unavailable
from ticketlock.info import ReleaseRequest, WaitDetails
lazy from ticketlock import _messages
lazy from ticketlock._reports import Report

_log = logging.getLogger("ticketlock")
# The maximum time that a cancelled call waits for the server to acknowledge the
# cancellation.
CANCEL_SECONDS = 1.0
# How long cancelled code still waits for its unlock.
UNLOCK_SECONDS = 0.25
type Unlock = Callable[[Claim, _messages.Outcome | None, Done[bool]], None]


class BaseLock:
    """The state of an acquired lock, in both the blocking and the asyncio client."""

    def __init__(self, claim: Claim, ticket: Ticket) -> None:
        self._claim = claim
        # An exception that the application is already handling must not count as a
        # failure of the critical section.
        self._earlier_error: BaseException | None = sys.exc_info()[1]
        self.key = ticket.key
        # The fencing token: a number greater than all earlier tokens for this key. Send
        # it with every write, so that the protected resource can reject tokens lower
        # than the highest it has seen.
        self.fencing_token = ticket.token
        # The threshold for rejecting stale holders of a shared lock or semaphore: the
        # smallest fencing token still in use when you got the lock. Your database can
        # safely reject lower tokens. For an exclusive lock, it equals `fencing_token`.
        self.lowest_valid = ticket.lowest_valid
        # Whether the previous holder succeeded, failed or lost the lock. Known only if
        # you were already in the queue when that holder released or lost it.
        self.previous_outcome = ticket.previous_outcome
        # For a semaphore, an index from 0 to capacity - 1 that no other current holder
        # has. Use it to pick a resource, such as a port or a GPU.
        self.slot = ticket.slot
        # The names of the resources reserved exclusively for you, one per permit, if
        # you hold permits of a pool. Otherwise empty. A pool is a semaphore whose
        # permits are named resources, such as `staging-1` and `staging-2`.
        self.members = ticket.members
        # The name of the first pool resource reserved for you (see `members`), or
        # `None` if there is none.
        self.member = ticket.members[0] if ticket.members else None

    @property
    def is_held(self) -> bool:
        """Whether the lock is guaranteed to be held right now.

        This check does not contact the server. It is always False in a forked child.
        """
        return self.valid_for > 0

    @property
    def valid_for(self) -> float:
        """How many seconds the lock is guaranteed to remain held without a renewal."""
        seconds = self._claim.valid_for()
        if not seconds:
            self._claim.notice_end()
        return seconds

    @contextlib.contextmanager
    def _noticing_loss(self) -> Iterator[None]:
        try:
            yield
        except LockLost:
            self._claim.notice_end()
            raise

    def _is_success(self, error_of_block: BaseException | None) -> bool:
        return _exits.is_success(error_of_block, self._earlier_error)

    def _unlock_after(self, error_of_block: BaseException | None) -> Unlock:
        """Chooses how long the exit from a block waits for the server."""
        if _exits.is_cancellation(error_of_block, self._earlier_error):
            return Claim.unlock_briefly
        return Claim.unlock

    def _on_failed_exit(
        self, problem: Error, error_of_block: BaseException | None
    ) -> None:
        if self._needs_confirmation(self._is_success(error_of_block)):
            raise problem
        if isinstance(problem, Unavailable):
            _log.warning("%s", problem)
        elif error_of_block is None:
            raise problem

    def _outcome(self, success: bool, note: str) -> _messages.Outcome:
        claim = self._claim
        outcome = _options.outcome(success, note, claim.options.terms.is_job)
        if success is not _options.UNSTATED and success and not claim.is_stopped:
            claim.has_reported_success = True
        return outcome

    def _needs_confirmation(self, success: bool) -> bool:
        """True if this unlock reports a job's success, in which case the caller must
        get an error unless the server records it.
        """
        return (
            self._claim.options.terms.is_job
            and success is not _options.UNSTATED
            and bool(success)
        )


class Claim:
    __slots__ = (
        "sessions",
        "options",
        "hold",
        "is_stopped",
        "has_ended",
        "loss",
        "reason",
        "is_in_block",
        "was_entered_at_exit",
        "is_given_back",
        "has_reported_success",
        "lost_claims",
        "outlasts_close",
        "on_near_end",
        "report",
        "_lacks_outcome",
        "_answer",
        "_unlocking",
        "_watching",
    )

    def __init__(self, sessions: Sessions, options: Options) -> None:
        self.sessions = sessions
        self.options = options
        self.hold: Hold | None = None
        # A claim is stopped when its unlock starts, and has ended once the result is
        # in.
        self.is_stopped = False
        self.has_ended = False
        # `loss` is what `unlock` raises, and `reason` is what `lost` returns. They
        # differ after `close`, which sets only `reason`.
        self.loss: LockLost | None = None
        self.reason: LockLost | None = None
        # Whether the application is inside the lock's `with` block or callback.
        self.is_in_block = False
        self.was_entered_at_exit = False
        # Whether the application has called `unlock`, successfully or not, or has
        # cancelled the request.
        self.is_given_back = False
        # Whether the application's first unlock explicitly reported a success.
        self.has_reported_success = False
        self.lost_claims: _callers.LostClaims | None = None
        # Set for a `run` callback's claim. It is released when the callback exits,
        # never by `close`.
        self.outlasts_close = False
        # Set for a `run` callback's claim. See `Recipient.on_near_end`.
        self.on_near_end: Callable[[LockLost], None] | None = None
        # Only set if the client has an observer.
        self.report: Report | None = None
        # Whether a job's first unlock reported neither success nor failure.
        self._lacks_outcome = False
        # The functions waiting for the grant, for the unlock, and for the claim to end.
        self._answer: Done[Ticket] | None = None
        self._unlocking: tuple[Done[None], ...] = ()
        self._watching: tuple[Done[None], ...] = ()

    def is_inherited(self) -> bool:
        """True in a forked child of the claim's process. Callable from any thread."""
        return self.sessions.process != _process.current()

    def valid_for(self) -> float:
        """Returns the seconds left until the lease deadline, or 0 if the lock is not
        held. Callable from any thread.
        """
        if self.is_stopped or not self.hold or self.is_inherited():
            return 0.0
        return max(0.0, self.hold.ticket.deadline - clock())

    def has_lapsed(self) -> bool:
        """True if the lock was lost or its lease has expired, but not if the
        application released or detached it. Callable from any thread.
        """
        if self.is_stopped or not self.hold:
            has_lapsed = self.reason is not None
        else:
            has_lapsed = self.hold.ticket.deadline <= clock()
        return has_lapsed and not self.is_inherited()

    def check_process(self) -> None:
        """Raises `RuntimeError` in a forked child. Callable from any thread."""
        if self.is_inherited():
            raise RuntimeError(
                f"lock {self.options.key} belongs to the parent process; "
                "acquire the lock after the fork, or call `detach` in the parent"
            )

    def is_closed(self) -> bool:
        """True if `close` has ended the claim. Callable from any thread."""
        return self.reason is not None and self.reason.reason == "CLOSED"

    def check_not_closed(self) -> None:
        """Raises `LockLost` if `close` has ended the claim, which `unlock` does not
        report. Callable from any thread.
        """
        if self.reason and self.is_closed():
            raise self.reason

    def not_held(self) -> LockLost:
        """Returns why the lock is not held. Callable from any thread."""
        if self.reason:
            return self.reason
        loss = LockLost("EXPIRED", f"lock {self.options.key} is no longer held")
        return self.hold.explain(loss) if self.hold and not self.is_stopped else loss

    def with_dns_status(self, text: str) -> str:
        """Extends an error message if the request is waiting for DNS resolution.

        Callable from any thread.
        """
        return self.hold.connection.with_dns_status(text) if self.hold else text

    def notice_end(self) -> None:
        """Records that the holder has seen that the lock is not held. Ignores other
        threads and tasks. Callable from any thread.
        """
        hold = self.hold
        if not hold or not self.sessions.callers.is_present(hold.caller):
            return
        if self.reason:
            hold.noticed_at = math.inf
        elif not self.is_stopped:
            hold.noticed_at = max(hold.noticed_at, clock())

    def notice_unlock(self) -> None:
        """Records that the application has called `unlock`. Callable from any thread.

        Ignores an unlock from an `on_*` callback outside the holder's thread or task,
        because it does not prove that the holder knows about a loss.
        """
        if not _callers.is_in_callback.get() or (
            self.hold and self.sessions.callers.is_present(self.hold.caller)
        ):
            self.is_given_back = True

    def is_relied_on(self) -> bool:
        """True if the caller may still be acting as if it held the lock."""
        if self.is_in_block:
            return True
        if self.is_given_back or not self.hold:
            return False
        return self.hold.noticed_at < self.hold.ticket.deadline

    def is_reentry(self, caller: object) -> bool:
        """True if `acquire` would join a hold or reject the re-entry, and so send no
        request. Callable from any thread.
        """
        if not self.options.terms.reentrant:
            return False
        callers = self.sessions.callers
        own = callers.hold(caller, self.options.key)
        if own and own.ticket.deadline > clock():
            return True
        if own and any(claim.is_relied_on() for claim in own.claims):
            return True
        return callers.loss(caller, self.options.key) is not None

    def check_reentry(self, caller: object) -> None:
        """Raises the error with which `acquire` would reject a re-entry, if any."""
        self._hold_to_join(caller)

    def acquire(self, caller: object, done: Done[Ticket]) -> None:
        """Requests the lock, or re-enters it, for `caller` (a thread or task).

        `done` receives the granted ticket or an exception.
        """
        self._answer = done
        own = None
        if self.sessions.is_closed:
            self.end(error=closed())
            return
        if self.options.terms.reentrant:
            try:
                own = self._hold_to_join(caller)
            except Error as error:
                self.end(error=error)
                return

        if own:
            self.hold = own
            own.claims.append(self)
            if own.report and not self.report:
                self.report = own.report
                self.report.on_reentry(self)
            self.on_granted(own.ticket)
        else:
            # Order: set `self.hold` after `send`, so that another thread that sees the
            # hold also sees its connection.
            hold = Hold(self, caller)
            hold.send()
            self.hold = hold

    def new_ticket(self, recipient: Recipient, enclosing: Sequence[Ticket]) -> Ticket:
        options = self.options
        terms = options.terms
        ticket = Ticket(
            recipient=recipient,
            key=options.key,
            request=options.to_request(),
            ttl=terms.ttl,
            auto_renew=terms.auto_renew,
            wait_timeout=terms.wait_timeout,
            wait_end=options.wait_end or clock() + terms.wait_timeout,
        )
        if options.is_for_work:
            ticket.is_for_work = True
            ticket.needs_margin = terms.auto_renew
        if terms.wait_timeout:
            ticket.enclosing = enclosing
        return ticket

    def adopt(
        self, caller: object, ticket: Ticket, connection: Connection, done: Done[Ticket]
    ) -> Hold:
        """Like `acquire`, for a ticket that a chain has already requested."""
        self._answer = done
        hold = Hold(self, caller, ticket)
        hold.connection = connection
        self.hold = hold
        return hold

    def unlock(self, outcome: _messages.Outcome | None, done: Done[bool]) -> None:
        """Releases this claim, and the lock if it is the last claim. The result is
        false if the claim was already stopped.
        """
        is_first = not self.is_stopped
        key = self.options.key
        is_job = self.options.terms.is_job
        is_job_success = (
            is_job and outcome is not None and outcome.status == _api.OUTCOME_SUCCESS
        )
        if is_job_success and self._lacks_outcome:
            done(
                RuntimeError(
                    f"lock {key} was released without an outcome, so its job is not "
                    "recorded as successful; use `unlock(success=True)`"
                )
            )
            return
        if self.has_ended or not self.hold:
            loss = self.reason if is_job_success else self.loss
            if self.hold and self in self.sessions.blocks:
                self._leave_block(self.hold, lambda _: done(loss or False))
            else:
                done(loss or False)
            return
        if is_job and is_first:
            self._lacks_outcome = outcome is None or not outcome.status
        self.is_stopped = True
        self._unlocking += (lambda error: done(error or is_first),)
        if len(self.hold.claims) == 1:
            # A re-entry that outlives the job's own claim cannot report success for the
            # job, so record a failure.
            if self.hold.terms.is_job and not is_job:
                outcome = _options.outcome(success=False, note="")
            self.hold.release(outcome)
        else:
            self.hold.claims.remove(self)
            error = None
            if is_job_success:
                error = RuntimeError(
                    f"lock {key} still has other reentrant claims, "
                    "so its job is recorded as failed; unlock those claims first"
                )
            self.end(error=error)

    def unlock_briefly(
        self, outcome: _messages.Outcome | None, done: Done[bool]
    ) -> None:
        """Like `unlock`, but leaves the unlock in the background after `UNLOCK_SECONDS`.
        The result is then false.
        """
        waiting = [done]

        def finish(result: bool | Exception) -> None:
            if waiting:
                waiting.pop()(result)

        self.unlock(outcome, finish)
        if waiting:
            self.delay_exit()
            self.sessions.loop.call_later(UNLOCK_SECONDS, lambda: finish(False))

    def delay_exit(self) -> None:
        """Makes the process wait briefly at its exit if the claim has not ended by then."""
        on_ended = self.sessions.loop.delay_exit()
        self.watch(lambda _: on_ended())

    def withdraw(self, done: Done[None]) -> None:
        """Leaves the queue or releases the lock, on behalf of a cancelled caller.

        Calls `done` once the server has acknowledged it.
        """
        self._answer = None
        self.is_given_back = True
        if (
            self.hold
            and not self.has_ended
            and not self.is_stopped
            and len(self.hold.claims) > 1
        ):
            self.hold.claims.remove(self)
            self.end()
        if self.has_ended or not self.hold:
            done(None)
        else:
            if self._unlocking:
                self.delay_exit()
            self.unlock(None, lambda _: done(None))

    def withdraw_soon(self) -> None:
        """Like `withdraw`, without waiting. Callable from any thread."""
        self.is_in_block = False
        if not self.is_inherited():
            self.sessions.loop.post(lambda: self.withdraw(lambda _: None))

    def extend(self, ttl: float | None, done: Done[None]) -> None:
        if not self.hold or not self.valid_for():
            done(self.not_held())
            return

        def on_extended(error: Exception | None) -> None:
            if self.valid_for():
                done(error)
            else:
                done(self.not_held())

        self.hold.connection.session.requests.extend(self.hold.ticket, ttl, on_extended)
        self.hold.connection.wake()

    def detach(self, done: Done[int]) -> None:
        if not self.hold or not self.valid_for():
            done(self.not_held())
        elif len(self.hold.claims) > 1:
            done(
                RuntimeError(
                    f"lock {self.options.key} has other reentrant claims; "
                    "unlock them before calling `detach`"
                )
            )
        else:
            self.hold.detach()
            self.sessions.report_detach(self.options.key, self.hold.ticket.token, done)

    def watch(self, done: Done[None]) -> None:
        if self.has_ended:
            done(None)
        else:
            self._watching += (done,)

    def on_granted(self, ticket: Ticket) -> None:
        answer = self._answer
        self._answer = None
        if answer:
            answer(ticket)

    def on_unlock_result(self, error: Exception | None) -> None:
        unlocking = self._unlocking
        self._unlocking = ()
        for done in unlocking:
            done(error)

    def end(
        self, reason: LockLost | None = None, error: Exception | None = None
    ) -> None:
        """Ends the claim and notifies everyone who is waiting on it.

        `reason` is returned by `lost` and passed to `on_lost`. `error` goes to a caller
        that is waiting for the grant or the unlock.
        """
        if self.has_ended:
            # The lock of a block outlasts the claim that `close` has ended.
            if self in self.sessions.blocks:
                self.loss = self.loss or reason
            self.on_unlock_result(None)
            return
        # Order: set the reason first, so that another thread that sees the claim end
        # also sees why.
        self.reason = reason
        self.is_stopped = True
        self.has_ended = True
        if reason is error:
            self.loss = reason
        if reason:
            self.notify("on_lost", reason)
        if self._answer:
            # A claim that is still waiting for its grant always ends with an error.
            self._answer(cast(Exception, error))
        self.on_unlock_result(error)
        for done in self._watching:
            done(None)
        self._answer = None
        self._watching = ()
        self.on_near_end = None

    def notify(self, name: str, value: object) -> None:
        try:
            if callback := self.options.callbacks.get(name):
                callback(value)
        except Exception, asyncio.CancelledError:
            _log.exception("a callback raised an exception")

    def _leave_block(self, hold: Hold, done: Done[None]) -> None:
        """Releases the lock that `close` has kept for this claim's block."""
        self.sessions.forget_block(self)
        if hold.claims == [self]:
            self._unlocking += (done,)
            hold.release(None)
            return
        if self in hold.claims:
            hold.claims.remove(self)
        done(None)

    def _hold_to_join(self, caller: object) -> Hold | None:
        """Returns the hold to re-enter, or `None` if the caller may send a new request.

        Raises if the caller still relies on a lost lock, or if the modes conflict.
        """
        key = self.options.key
        own = self.sessions.callers.hold(caller, key)
        if own and own.ticket.deadline <= clock():
            if any(claim.is_relied_on() for claim in own.claims):
                raise own.claims[0].not_held()
            own.give_up()
            own = None

        if not own and (loss := self.sessions.callers.loss(caller, key)):
            raise loss
        if own and not own.terms.mode.admits(self.options.terms.mode):
            raise Error(
                "MODE_MISMATCH",
                f"reentrant: lock {key} is already held with different values of "
                "`shared`, `permits` or `capacity`; use the same values",
            )
        return own


class Hold:
    """A ticket and the claims that share it. Acts as the ticket's `Recipient`."""

    __slots__ = (
        "claims",
        "terms",
        "ticket",
        "connection",
        "caller",
        "noticed_at",
        "report",
        "_sessions",
        "_hops",
        "_has_queued",
        "_lost_claims",
    )
    connection: Connection

    def __init__(
        self, claim: Claim, caller: object, ticket: Ticket | None = None
    ) -> None:
        self.claims = [claim]
        self.terms = claim.options.terms
        self._sessions = claim.sessions
        if ticket:
            ticket.recipient = self
        else:
            ticket = claim.new_ticket(self, self._sessions.callers.innermost(caller))
        self.ticket: Ticket = ticket
        self.caller = caller
        # When the caller last saw that the lock was not held. A late renewal response
        # can still extend the lease past this time. Infinite once the caller has seen
        # that the lock is gone for good, or has unlocked it by its token.
        self.noticed_at = 0.0
        self.report = claim.report
        # The number of partition redirects followed so far.
        self._hops = 0
        self._has_queued = False
        # The claims that were active when a lock with a margin was lost. See
        # `abandon_if_unused`.
        self._lost_claims: Sequence[Claim] = ()
        self._sessions.holds.add(self)

    def send(self) -> None:
        if self.claims and not self.claims[0].is_stopped:
            self.connection = self._sessions.connection(self.ticket.key)
            self.connection.session.requests.lock(self.ticket)
            self.connection.wake()

    def release(self, outcome: _messages.Outcome | None) -> None:
        self._forget()
        if self.report:
            self.report.on_ended(outcome)
        if self.ticket not in self.connection.session.requests.tickets:
            # Either the request is being redirected to another session, or the lock has
            # already ended. In the latter case, a notification is pending.
            if not self.ticket.deadline:
                self._end()
            return
        self.connection.session.requests.unlock(self.ticket, outcome, clock())
        self.connection.wake()

    def detach(self) -> None:
        self.connection.session.requests.detach(self.ticket)
        if self.report:
            self.report.on_detached()
        self._end()

    def give_up(self) -> None:
        """Gives up a lock whose lease has expired, without waiting for the timer."""
        if self.ticket.phase is HELD:
            self.connection.session.requests.give_up(self.ticket)
            self.connection.wake()

    def abandon_if_unused(self) -> None:
        """Unlocks a lock that was given up at its margin, once the application has
        exited all its claims. The next holder then need not wait for the lease to
        expire.
        """
        claims = self._lost_claims
        if claims and all(claim.is_given_back for claim in claims):
            self._lost_claims = ()
            self.connection.session.requests.abandon(self.ticket)
            self.connection.wake()

    def explain(self, loss: LockLost) -> LockLost:
        return self.connection.stalls.explain(self.ticket, loss, clock())

    def outlasts_close(self) -> bool:
        return any(self._is_kept(claim) for claim in self.claims)

    def may_call_on_lost(self) -> bool:
        return self.ticket.phase is HELD and any(
            "on_lost" in claim.options.callbacks for claim in self.claims
        )

    def announce_close(self) -> bool:
        """Ends the claims because the client is closing, except those of running `run`
        callbacks. The lock stays held for those, and for claims inside a `with` block.

        Returns true if an `on_lost` callback was notified.
        """
        ending = [claim for claim in self.claims if not claim.outlasts_close]
        is_told = any("on_lost" in claim.options.callbacks for claim in ending)
        for claim in ending:
            if self.ticket.phase is HELD:
                self._close_claim(claim)
            else:
                claim.end(error=closed())
        if self.outlasts_close():
            self.claims = [claim for claim in self.claims if self._is_kept(claim)]
        return is_told and self.ticket.phase is HELD

    def on_queued(self, position: int) -> None:
        if (
            not self._has_queued
            and self._sessions.callers.hold(self.caller, self.ticket.key)
            and not self.terms.has_permits
        ):
            _log.warning(
                "this thread or task is waiting for lock %s, which it already holds; "
                "use reentrant=True",
                self.ticket.key,
            )
        self._has_queued = True
        self._notify_waiter("on_queued", position)

    def on_wait_details(self, details: WaitDetails) -> None:
        self._notify_waiter("on_wait_details", details)

    def on_answer(self, error: Error | None) -> None:
        if not error:
            if self in self._sessions.holds:
                self._sessions.callers.add(self)
                self.claims[0].on_granted(self.ticket)
            return
        if (
            self.report
            and self.ticket.phase is ENDED
            and self.report.drop_metadata(self.ticket.request, error)
        ):
            self.ticket.start_again()
            return self.send()
        delay = self._sessions.partitions.follow(
            self.ticket.key, error, self.connection.servers.current(), self._hops
        )
        if delay is None:
            # Copy the error: many requests can share it, but each needs its own
            # traceback.
            return self._end(error=copy.copy(error))
        self._hops += 1
        self.ticket.start_again()
        self._sessions.loop.call_later(delay, self.send)

    def on_overflow(self, _: None) -> None:
        self.ticket.start_again()
        self.send()

    def on_contended(self, waiters: int) -> None:
        self._notify("on_contended", waiters)

    def on_release_requested(self, request: ReleaseRequest) -> None:
        self._notify("on_release_requested", request)

    def on_near_end(self, loss: LockLost) -> None:
        for claim in self.claims.copy():
            if claim.on_near_end and not claim.is_stopped:
                claim.on_near_end(loss)

    def on_lost(self, error: LockLost) -> None:
        error = self.explain(error)
        _log.warning("%s", error)
        self._sessions.callers.record_loss(self)
        if self.claims and self.ticket.margin:
            self._lost_claims = self.claims
        self._end(error, error)

    def on_unlock_overdue(self, _: Error) -> None:
        text = (
            f"no server acknowledged the release of {self.ticket.key}; "
            "retrying until the client is closed"
        )
        for claim in self.claims:
            claim.on_unlock_result(Unavailable("UNAVAILABLE", text))

    def on_unlocked(self, error: Error | None) -> None:
        # Without claims, this answers the unlock of a lock that is already reported as
        # lost.
        if isinstance(error, LockLost) and self.claims:
            self.on_lost(error)
        else:
            self._end(error=error)

    def _close_claim(self, claim: Claim) -> None:
        # Order: another thread may be entering or leaving the block. If it enters after
        # the check below, it sees the claim's end. If it sees that end when it leaves,
        # it also sees the entry in `blocks`.
        self._sessions.blocks.add(claim)
        text = f"the client was closed while holding lock {self.ticket.key}"
        claim.end(LockLost("CLOSED", text))
        if not claim.is_in_block:
            self._sessions.blocks.discard(claim)

    def _is_kept(self, claim: Claim) -> bool:
        return claim.outlasts_close or claim in self._sessions.blocks

    def _notify_waiter(self, name: str, value: object) -> None:
        """Calls a waiter's `on_*` callback. If it raises, the request is cancelled and
        fails with that exception.
        """
        for claim in self.claims:
            try:
                callback = claim.options.callbacks.get(name)
                if callback and not claim.is_stopped:
                    callback(value)
            except Exception as error:
                claim.end(error=error)
                self.release(None)

    def _notify(self, name: str, value: object) -> None:
        running = [claim for claim in self.claims if not claim.is_stopped]
        for claim in running:
            claim.notify(name, value)

    def _end(
        self, reason: LockLost | None = None, error: Exception | None = None
    ) -> None:
        self._forget()
        if self.report:
            self.report.on_ended()
        claims = self.claims
        self.claims = []
        if claims and self.ticket.phase is ENDED:
            # Break the reference cycle, which only the garbage collector could free.
            del self.ticket.recipient
        for claim in claims:
            claim.end(reason, error)

    def _forget(self) -> None:
        if self in self._sessions.holds:
            self._sessions.holds.remove(self)
            self._sessions.callers.remove(self)
