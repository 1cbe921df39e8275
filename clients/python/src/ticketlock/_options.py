"""Validates the application's arguments.

Each error names the offending option. Range checks are left to the server, because they
depend on its configured limits.
"""

from __future__ import annotations

import datetime
import functools
import math
import operator
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from numbers import Real
from typing import Any, NamedTuple, SupportsFloat, TypedDict

from ticketlock import _api, _process
from ticketlock.errors import Error, LockLost
from ticketlock.info import ReleaseRequest, WaitDetails
lazy from ticketlock import _messages

Seconds = float | datetime.timedelta
# The maximum value of `google.protobuf.Duration`.
_SECONDS_MAX = 315_576_000_000
# Replaces a slightly negative wait timeout. With 0, the request would fail with
# `WOULD_WAIT` instead of `WAIT_TIMEOUT`.
_WAIT_MIN_SECONDS = 0.001
# The strings that mean "false" in a configuration, although they are truthy.
_NEGATIONS = ("0", "f", "false", "n", "no", "none", "null", "off")
# The strings that count as true in a flag, which often comes from the environment.
_AFFIRMATIONS = ("1", "on", "t", "true", "y", "yes")
# A job ID that a shell, a template engine or `strftime` should have expanded. Before a
# hexadecimal digit, `%F` is percent-encoding.
_TEMPLATE = re.compile(
    r"\$\(date|\$\{.*\}|\{\{.*\}\}|%Y|%F(?![0-9A-Fa-f])|^\{[A-Za-z_]\w*\}$", re.ASCII
)
# Sentinel for an omitted `success` in `unlock` and `release`. `None` cannot be used,
# because it reports a failure.
UNSTATED: Any = object()


class TryLockOptions(TypedDict, total=False):
    """The options of `try_lock`, as documented in `ticketlock.aio.Client.lock`."""

    ttl: Seconds
    auto_renew: bool
    reentrant: bool
    shared: bool
    permits: int | None
    capacity: int | None
    min_hold: Seconds
    max_hold: Seconds | None
    lock_delay: Seconds
    once: str | None
    sequence: int | None
    record_run: bool
    metadata: Mapping[str, str] | None
    on_queued: Callable[[int], object] | None
    on_wait_details: Callable[[WaitDetails], object] | None
    on_lost: Callable[[LockLost], object] | None
    on_contended: Callable[[int], object] | None
    on_release_requested: Callable[[ReleaseRequest], object] | None


class LockOptions(TryLockOptions, total=False):
    """The options of a request that can wait."""

    wait_timeout: Seconds | None
    newest: bool


class Options:
    """A lock request's key and validated `LockOptions`."""

    # The wait deadline, if it is fixed before the request is sent: several requests
    # share one `wait_timeout`, or an observer runs first.
    wait_end: float | None = None
    # Whether the request comes from `run`, `run_many` or `lead`.
    is_for_work = False

    def __init__(
        self,
        key: object,
        *,
        wait_timeout: Seconds | None = None,
        newest: bool = False,
        ttl: Seconds = 30.0,
        auto_renew: bool = True,
        reentrant: bool = False,
        shared: bool = False,
        permits: int | None = None,
        capacity: int | None = None,
        min_hold: Seconds = 0.0,
        max_hold: Seconds | None = None,
        lock_delay: Seconds = 0.0,
        once: str | None = None,
        sequence: int | None = None,
        record_run: bool = False,
        metadata: Mapping[str, str] | None = None,
        on_queued: Callable[[int], object] | None = None,
        on_wait_details: Callable[[WaitDetails], object] | None = None,
        on_lost: Callable[[LockLost], object] | None = None,
        on_contended: Callable[[int], object] | None = None,
        on_release_requested: Callable[[ReleaseRequest], object] | None = None,
    ) -> None:
        self.key = text("key", key)
        # The parameters of `Terms`, in order. They are positional because the cache is
        # slower with keyword arguments.
        values = (
            wait_timeout,
            newest,
            ttl,
            auto_renew,
            reentrant,
            shared,
            permits,
            capacity,
            min_hold,
            max_hold,
            lock_delay,
            once,
            sequence,
            record_run,
        )
        try:
            self.terms = _cached_terms(*values)
        except TypeError:
            # The cache raises `TypeError` for an unhashable value. Bypass it, so that
            # `Terms` reports an invalid value with a better message.
            self.terms = Terms(*values)
        self.metadata = None if metadata is None else _metadata(metadata)
        self.callbacks: dict[str, Callable[[Any], object]] = {}
        if on_queued is not None:
            self._add_callback("on_queued", on_queued)
        if on_wait_details is not None:
            self._add_callback("on_wait_details", on_wait_details)
        if on_lost is not None:
            self._add_callback("on_lost", on_lost)
        if on_contended is not None:
            self._add_callback("on_contended", on_contended)
        if on_release_requested is not None:
            self._add_callback("on_release_requested", on_release_requested)

    def to_request(self) -> _messages.LockRequest:
        request: _messages.LockRequest = _api.LockRequest.FromString(self.terms.encoded)
        request.key = self.key
        request.request_id = _process.new_id()
        if self.metadata:
            request.metadata.update(self.metadata)
        if self.callbacks:
            request.events.queue_updates = (
                "on_queued" in self.callbacks or "on_wait_details" in self.callbacks
            )
            request.events.contended = "on_contended" in self.callbacks
        return request

    def _add_callback(self, name: str, callback: object) -> None:
        if callable(callback):
            self.callbacks[name] = callback
        elif callback:
            raise TypeError(
                f"{name}: expected a function that takes one argument, "
                f"got {type(callback).__name__}"
            )


class Mode(NamedTuple):
    """The lock mode of a request: exclusive, shared or semaphore."""

    # The name of a `LockMode`.
    name: str
    permits: int
    capacity: int | None

    def admits(self, reentry: Mode) -> bool:
        """True if a hold in this mode can be re-entered in the mode `reentry`. The
        modes must be equal, except that a shared request may re-enter an exclusive
        lock.
        """
        is_writer = self.name == "LOCK_MODE_EXCLUSIVE"
        return reentry == self or (is_writer and reentry.name == "LOCK_MODE_SHARED")


class Terms:
    """The options that many requests have in common. Instances are cached, so that the
    options are validated and encoded only once.
    """

    def __init__(
        self,
        wait_timeout: Seconds | None,
        newest: bool,
        ttl: Seconds,
        auto_renew: bool,
        reentrant: bool,
        shared: bool,
        permits: int | None,
        capacity: int | None,
        min_hold: Seconds,
        max_hold: Seconds | None,
        lock_delay: Seconds,
        once: str | None,
        sequence: int | None,
        record_run: bool,
    ) -> None:
        newest = flag("newest", newest)
        self.auto_renew = flag("auto_renew", auto_renew)
        self.reentrant = flag("reentrant", reentrant)
        shared = flag("shared", shared)
        self.wait_timeout = _wait_timeout(wait_timeout)
        max_hold_seconds = limit("max_hold", max_hold)
        ttl_seconds = seconds("ttl", ttl)
        self.ttl = 30.0 if ttl_seconds is None else ttl_seconds
        min_hold_seconds = seconds("min_hold", min_hold)
        lock_delay_seconds = seconds("lock_delay", lock_delay)
        self.mode = _mode(shared, permits, capacity)
        self.has_permits = self.mode.name == "LOCK_MODE_PERMITS"
        once = _once(once)
        sequence = _sequence(sequence)
        record_run = flag("record_run", record_run)

        # The name of the option that can make the server skip this job, if any.
        condition = None
        if once is not None:
            condition = "once"
        elif sequence is not None:
            condition = "sequence"
        # Whether the server records this request's outcome.
        self.is_job = bool(condition or record_run)
        # Whether a success makes the server skip later requests.
        self.is_skippable = condition is not None
        # Whether the request can be chained: releasing such a lock unused has no side
        # effects.
        self.is_plain = not (
            self.is_job or newest or min_hold_seconds or lock_delay_seconds
        )
        if condition and (shared or self.has_permits):
            raise ValueError(
                f"{condition}: requires an exclusive lock; remove `shared`, "
                "`permits` and `capacity`"
            )
        if self.is_job and self.reentrant:
            raise ValueError(
                f"{condition or 'record_run'}: has no effect because the client "
                "handles a reentrant acquisition locally; remove `reentrant`"
            )

        self.encoded: bytes = _api.LockRequest(
            on_disconnect="ON_DISCONNECT_GRACE",
            client_renews=True,
            reports_detach=True,
            queues_again=self.has_permits and not newest,
            mode=self.mode.name,
            permits=self.mode.permits,
            capacity=self.mode.capacity,
            ttl=_api.duration(ttl_seconds),
            wait_timeout=_duration_of_limit(self.wait_timeout),
            min_hold=_api.duration(min_hold_seconds),
            max_hold=_duration_of_limit(max_hold_seconds),
            lock_delay=_api.duration(lock_delay_seconds),
            newest=newest or sequence is not None,
            once=once,
            sequence=sequence,
            record_run=record_run,
        ).SerializeToString()


_cached_terms = functools.lru_cache(maxsize=256, typed=True)(Terms)


def key_function(key: object, options: LockOptions) -> Callable[..., str]:
    """Returns the function that computes the key for `locked`. Validates the arguments
    at decoration time, rather than only when the function is called.
    """
    if callable(key):
        # The key differs per call, so only the options can be validated now.
        for_lock("", options)
        return key
    checked = for_lock(key, options)
    return lambda *_, **__: checked.key


def check_decorated(function: object) -> None:
    """Rejects the first argument of a call if `locked` was used without parentheses. The
    decorated function then serves as the key, and would never run.
    """
    if not callable(function):
        raise TypeError(
            f"locked: expected a function to decorate, got {type(function).__name__}; "
            "pass the key, as in `@client.locked(key)`"
        )


def for_lock(key: object, options: LockOptions) -> Options:
    _check_names(options, LockOptions.__optional_keys__, "lock")
    return Options(key, **options)


def for_try_lock(key: object, options: TryLockOptions) -> Options:
    _check_names(options, TryLockOptions.__optional_keys__, "try_lock")
    return Options(key, wait_timeout=0, **options)


def for_work(key: object, options: LockOptions) -> Options:
    """Returns the options for one key of `run`, `run_many` or `lead`."""
    hint = "; `run` and `run_many` also take timeout"
    _check_names(options, LockOptions.__optional_keys__, "lock", hint)
    checked = Options(key, **options)
    checked.is_for_work = True
    return checked


def _check_names(
    options: Mapping[str, object], names: frozenset[str], method: str, hint: str = ""
) -> None:
    """Rejects options that `method` does not take. `hint` ends the error message."""
    if not names.issuperset(options):
        raise TypeError(
            f"{min(options.keys() - names)}: not an option of `{method}`; "
            f"expected one of {', '.join(sorted(names))}{hint}"
        )


def sorted_keys(keys: object) -> list[str]:
    """Deduplicates and sorts the keys. All clients lock in UTF-8 byte order, which is
    the same as Python's code point order.
    """
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise TypeError(
            f"keys: expected a list of strings, got {type(keys).__name__}; "
            "use `run` for one key"
        )
    unique = {text("keys", key) for key in keys}
    if not unique:
        raise Error("INVALID_KEY", "keys: the list is empty; pass at least one key")
    return sorted(unique)


def held(key: str, fencing_token: int) -> tuple[str, int]:
    return text("key", key), count("fencing_token", fencing_token, 64)


def outcome(success: bool, note: str, is_job: bool = False) -> _messages.Outcome:
    """Builds the outcome that an unlock reports. A job succeeds only if the caller says
    so explicitly, because a bare `unlock` is often in a `finally` block.
    """
    if success is UNSTATED and not is_job:
        success = True
    if success is True and note == "":
        return _SUCCESS
    if success is UNSTATED:
        status = "OUTCOME_STATUS_UNSPECIFIED"
    elif _success(success, is_job):
        status = "OUTCOME_STATUS_SUCCESS"
    else:
        status = "OUTCOME_STATUS_FAILURE"
    note = text("note", note or "")
    message: _messages.Outcome = _api.Outcome(status=status, note=note)
    return message


_SUCCESS: _messages.Outcome = _api.Outcome(status="OUTCOME_STATUS_SUCCESS")


def limit(name: str, value: object) -> float:
    """Converts a time limit to seconds. `None` and anything over 10,000 years mean no
    limit, and return infinity.
    """
    if value is None:
        return math.inf
    if isinstance(value, datetime.timedelta):
        value = value.total_seconds()
    if value == math.inf or (isinstance(value, int | float) and value > _SECONDS_MAX):
        return math.inf
    number = seconds(name, value)
    return math.inf if number is None else number


def seconds(name: str, value: object) -> float | None:
    if value is None:
        return None
    # Accept `False` as 0, because an expression like `blocking and 30` produces it.
    if value is True or not isinstance(value, SupportsFloat | datetime.timedelta):
        raise TypeError(
            f"{name}: expected a number of seconds or a timedelta, got {value!r}"
        )
    number = value.total_seconds() if isinstance(value, datetime.timedelta) else value
    if not abs(number) <= _SECONDS_MAX:  # type: ignore[arg-type, operator, unused-ignore]
        raise ValueError(
            f"{name}: expected a finite duration of less than 10,000 years, "
            f"got {value!r}"
        )
    return float(number)


def count(name: str, value: Any, bits: int) -> int:
    number = int(value) if isinstance(value, float) and value.is_integer() else value
    if isinstance(number, bool) or not hasattr(number, "__index__"):
        raise TypeError(f"{name}: expected an integer, got {value!r}")
    if not 0 <= number < 2**bits:
        raise ValueError(
            f"{name}: expected a positive integer below 2**{bits}, got {value!r}"
        )
    return operator.index(number)


def flag(name: str, value: object) -> bool:
    """Converts to `bool`. Accepts numbers and configuration strings such as "true", but
    rejects other values that would be truthy, such as "false" or "exclusive".
    """
    word = value.decode("latin-1") if isinstance(value, bytes) else value
    if isinstance(word, str) and word.strip().lower() in _AFFIRMATIONS:
        return True
    if value is None or isinstance(value, Real) or _is_bool(value) or word == "":
        return bool(value)
    raise TypeError(f"{name}: expected True or False, got {value!r}")


def _success(value: object, may_be_job: bool) -> bool:
    """Converts `success`. A job needs a boolean, because an error, a message or a nonzero
    exit status would mark it as done. For other locks, a result counts by its truth.
    """
    if value is None or _is_bool(value):
        return bool(value)
    word = value.decode("latin-1") if isinstance(value, bytes) else value
    is_negation = isinstance(word, str) and word.strip().lower() in _NEGATIONS
    is_no_result = isinstance(value, BaseException | Awaitable) or callable(value)
    if may_be_job or is_negation or is_no_result:
        raise TypeError(
            f"success: expected True or False, got {type(value).__name__}; "
            "pass a condition, such as `success=error is None`"
        )
    return bool(value)


def _is_bool(value: object) -> bool:
    """Also true for NumPy's booleans, which comparisons in pandas return."""
    return type(value).__name__ in ("bool", "bool_")


def text(name: str, value: object) -> str:
    try:
        if isinstance(value, str):
            if not value.isascii():
                # Raises for a lone surrogate, which Protobuf cannot encode.
                return value.encode().decode()
            return value
        if isinstance(value, bytes):
            return value.decode()
    except UnicodeError:
        raise ValueError(f"{name}: {value!r} is not valid Unicode") from None
    raise TypeError(f"{name}: expected a string, got {type(value).__name__}")


def _wait_timeout(value: object) -> float:
    """Converts `wait_timeout` to seconds. Accepts slightly negative values, which
    `deadline - time.monotonic()` produces just after the deadline.

    -1 remains invalid, because it means "no limit" in the `threading` module.
    """
    number = limit("wait_timeout", value)
    return _WAIT_MIN_SECONDS if -1 < number < 0 else number


def _mode(shared: bool, permits: int | None, capacity: int | None) -> Mode:
    if permits is None and capacity is None:
        name = "LOCK_MODE_SHARED" if shared else "LOCK_MODE_EXCLUSIVE"
        return Mode(name, permits=0, capacity=None)
    permits = 1 if permits is None else count("permits", permits, 32)
    if capacity is not None:
        capacity = count("capacity", capacity, 32)
    if shared:
        raise ValueError(
            "shared cannot be combined with permits or capacity; "
            "remove either shared or the semaphore options"
        )
    return Mode("LOCK_MODE_PERMITS", permits, capacity)


def _duration_of_limit(seconds: float) -> _messages.Duration | None:
    """Returns `None` for an infinite limit, so that the request omits the field."""
    return None if seconds == math.inf else _api.duration(seconds)


def _once(value: object) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str | bytes):
        raise TypeError(
            "once: expected the job ID as a string, such as `day.isoformat()`, "
            f"got {value!r}"
        )
    if not value:
        raise ValueError(
            "once: the ID is empty; pass the job ID, or None to run the job every time"
        )
    once = text("once", value)
    if _TEMPLATE.search(once):
        raise ValueError(
            f"once: the ID {once!r} is an unexpanded template, so the job would be "
            "skipped forever after its first success; pass the actual value, such as "
            "`day.isoformat()`"
        )
    return once


def _sequence(value: Any) -> int | None:
    if value is None:
        return None
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(
            f"sequence: expected an integer, such as the build number, got {value!r}"
        )
    if not 0 <= value < 2**53:
        raise ValueError(
            f"sequence: expected an integer from 0 to 2**53 - 1, got {value!r}"
        )
    return operator.index(value)


def _metadata(value: Any) -> dict[str, str]:
    """Validates metadata, given as a mapping or as a list of pairs."""
    try:
        entries = dict(value)
    except TypeError, ValueError:
        raise TypeError(
            f"metadata: expected a dictionary of strings, got {type(value).__name__}"
        ) from None
    return {
        text("metadata key", name): text(f"metadata[{name!r}]", entry)
        for name, entry in entries.items()
    }
