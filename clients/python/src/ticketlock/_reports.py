"""Reports each lock request to the client's observer.

A call uses `report_waiting`, then `report_grants` if it gets all its locks, and always
`report_ends`. None of this runs for a client without an observer.

Invariant: only the caller's thread or task reports. The sessions' event loop merely
records facts, with the `on_*` methods of `Report`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ticketlock import _api, _holders
from ticketlock._client import is_closed_error
from ticketlock._observer import Observer
from ticketlock._process import clock
from ticketlock.errors import Error
from ticketlock.info import Holder, Observation
lazy from ticketlock import _messages
lazy from ticketlock._lock import Claim

# The server's default limit for the names and values of a request's metadata.
_METADATA_BYTES_MAX = 1024
# The errors that the observer's metadata can cause if the server has lower limits.
_SIZE_REASONS = ("INVALID_METADATA", "MESSAGE_TOO_LARGE")


def report_waiting(observer: Observer, claims: Sequence[Claim], caller: object) -> None:
    """Reports `waiting` for each claim, except for re-entries."""
    started = clock()
    for claim in claims:
        # The time in the observer counts toward the wait timeout.
        claim.options.wait_end = started + claim.options.terms.wait_timeout
        if not claim.is_reentry(caller):
            claim.report = Report(observer, claim, started)
            claim.report.report_waiting(claim)


def report_grants(claims: Sequence[Claim]) -> None:
    now = clock()
    for claim in claims:
        if claim.report and claim.report.is_waiting:
            claim.report.report_grant(claim, now)


def report_plain_grant(claim: Claim) -> None:
    """Reports the grant of a `lock` call. Raises `LockLost` if the observer outlasted the
    lock, so that no `with` block starts without it.
    """
    report_grants([claim])
    if claim.has_lapsed():
        claim.is_given_back = True
        raise claim.not_held()


def report_ends(claims: Sequence[Claim], error: BaseException | None = None) -> None:
    """Reports `released` or `lost` for granted claims, and `refused` with `error` for the
    others. Call it after the unlock or cancellation, so that a slow observer does not
    delay that.
    """
    reports = [(claim, claim.report) for claim in claims if claim.report]
    if not reports or claims[0].is_inherited():
        return
    refused_at = min(report.ended_at or clock() for _, report in reports)
    for claim, report in reports:
        if report.is_waiting:
            report.report_refusal(claim, _result(error), refused_at)
        elif claim.is_stopped:
            report.report_end(claim)


class Report:
    """The events of one lock request. Its re-entries share it."""

    def __init__(self, observer: Observer, claim: Claim, started: float) -> None:
        self.is_waiting = True
        # When the lock was unlocked or lost, or the request failed or was cancelled.
        self.ended_at: float | None = None
        self._observer = observer
        self._key = claim.options.key
        self._started = started
        self._waited = 0.0
        self._token = 0
        # The status of the outcome that the unlock has sent.
        self._status = 0
        # The names of the metadata entries that come from the observer.
        self._added: list[str] = []
        # The claims that the application has not ended yet. The last one reports the
        # end of the hold.
        self._claims = {claim}

    # The methods below run on the sessions' event loop.

    def on_reentry(self, claim: Claim) -> None:
        self._claims.add(claim)

    def on_ended(self, outcome: _messages.Outcome | None = None) -> None:
        if self.ended_at is None:
            self._status = outcome.status if outcome is not None else 0
            self.ended_at = clock()

    def on_detached(self) -> None:
        self._claims.clear()

    def drop_metadata(self, request: _messages.LockRequest, error: Error) -> bool:
        """Removes the observer's metadata if that may be why the server rejected the
        request. Returns true if a retry may then succeed.
        """
        if error.reason not in _SIZE_REASONS or not self._added:
            return False
        while self._added:
            del request.metadata[self._added.pop()]
        return True

    # The methods below run in the caller's thread or task.

    def report_waiting(self, claim: Claim) -> None:
        entries = self._notify("waiting").metadata
        own = claim.options.metadata or {}
        merged = entries | own
        if _is_acceptable(merged):
            self._added = [name for name in entries if name not in own]
            claim.options.metadata = merged

    def report_grant(self, claim: Claim, now: float) -> None:
        assert claim.hold
        self.is_waiting = False
        self._waited = now - self._started
        self._token = claim.hold.ticket.token
        self._notify("granted", blocker=_blocker(claim))

    def report_refusal(self, claim: Claim, result: str, refused_at: float) -> None:
        self.is_waiting = False
        self._claims.clear()
        self._waited = refused_at - self._started
        # A multi-key call that had acquired this key was blocked by a later one.
        was_acquired = claim.hold and claim.hold.ticket.deadline
        blocker = None if was_acquired else _blocker(claim)
        self._notify("refused", result=result, blocker=blocker)

    def report_end(self, claim: Claim) -> None:
        try:
            # Only one of several threads that unlock the same claim gets past this.
            self._claims.remove(claim)
        except KeyError:
            return
        if self._claims:
            return

        assert claim.hold
        held = max(0.0, (self.ended_at or clock()) - self._started - self._waited)
        if loss := claim.reason or claim.hold.ticket.loss_before_unlock:
            self._notify("lost", held=held, result=loss.reason)
        else:
            name = _api.enum_name("OutcomeStatus", self._status)
            result = name.removeprefix("OUTCOME_STATUS_")
            self._notify("released", held=held, result=result)

    def _notify(self, kind: str, **details: Any) -> Observation:
        observation = Observation(kind, self._key, self._token, self._waited, **details)
        self._observer.notify(observation)
        return observation


def _blocker(claim: Claim) -> Holder | None:
    blocker = claim.hold.ticket.blocker if claim.hold else None
    return None if blocker is None else _holders.to_holder(blocker)


def _result(error: BaseException | None) -> str:
    if isinstance(error, Error):
        return error.reason
    return "CLOSED" if is_closed_error(error) else "CANCELLED"


def _is_acceptable(metadata: Mapping[str, str]) -> bool:
    try:
        size = len("".join([*metadata, *metadata.values()]).encode())
    except TypeError, UnicodeError:
        # An entry is not a string, or has a lone surrogate.
        return False
    return size <= _METADATA_BYTES_MAX
