"""Checks the arguments of the application. Each error names its option. The server checks the ranges, because they depend on its limits."""

from __future__ import annotations

import datetime
import functools
import math
import operator
import os
from collections.abc import Callable, Mapping
from typing import Any, SupportsFloat

from ticketlock import _api

Seconds = float | datetime.timedelta
_CALLBACKS = (
    "on_queued",
    "on_wait_details",
    "on_lost",
    "on_contended",
    "on_release_requested",
)
# The limit of `google.protobuf.Duration`.
_SECONDS_MAX = 315_576_000_000
# The default of `success` in `unlock` and `release`. It cannot be `None`, which means a failure.
UNSTATED: Any = object()


class Options:
    """The options of a request, which `ticketlock.aio.Client.lock` describes."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        self.key = text("key", arguments["key"])
        values = _values(arguments)
        try:
            self.terms = _cached_terms(*values)
        except TypeError:
            # This also fails for a value that cannot be a key of the cache, but with a better message.
            self.terms = Terms(*values)
        self.metadata = (
            _metadata(arguments["metadata"])
            if arguments["metadata"] is not None
            else None
        )
        self.callbacks: dict[str, Callable[[Any], object]] = {}
        for name in _CALLBACKS:
            if callable(callback := arguments[name]):
                self.callbacks[name] = callback
            elif callback:
                raise TypeError(
                    f"{name}: expected a function with one parameter, not {type(callback).__name__}"
                )

    def to_request(self) -> Any:
        request = _api.LockRequest.FromString(self.terms.encoded)
        request.key, request.request_id = self.key, os.urandom(16)
        if self.metadata:
            request.metadata.update(self.metadata)
        if self.callbacks:
            request.events.queue_updates = (
                "on_queued" in self.callbacks or "on_wait_details" in self.callbacks
            )
            request.events.contended = "on_contended" in self.callbacks
        return request


class Terms:
    """The options that are the same for many requests, so that they are only checked and encoded once."""

    NAMES = "wait_timeout newest ttl auto_renew reentrant shared permits capacity min_hold max_hold lock_delay".split()
    NAMES += ["once", "sequence", "record_run"]

    def __init__(self, *values: Any) -> None:
        given = dict(zip(self.NAMES, values, strict=True))
        newest, self.auto_renew, self.reentrant, shared = (
            flag(it, given[it])
            for it in ("newest", "auto_renew", "reentrant", "shared")
        )
        self.wait_timeout, max_hold = (
            limit(it, given[it]) for it in ("wait_timeout", "max_hold")
        )
        ttl, min_hold, lock_delay = (
            seconds(it, given[it]) for it in ("ttl", "min_hold", "lock_delay")
        )
        permits, capacity = (
            None if given[it] is None else count(it, given[it], 32)
            for it in ("permits", "capacity")
        )
        self.has_permits = permits is not None or capacity is not None
        if shared and self.has_permits:
            raise ValueError(
                "shared: a shared lock has no permits; remove `shared`, or `permits` and `capacity`"
            )
        once, sequence, record_run = (
            _once(given["once"]),
            _sequence(given["sequence"]),
            flag("record_run", given["record_run"]),
        )
        condition = (
            "once" if once is not None else "sequence" if sequence is not None else None
        )
        # The server records the outcome of this lock.
        self.is_job = bool(condition or record_run)
        if condition and (shared or self.has_permits):
            raise ValueError(
                f"{condition}: only allowed for an exclusive lock; remove `shared`, `permits` and `capacity`"
            )
        if self.is_job and self.reentrant:
            raise ValueError(
                f"{condition or 'record_run'}: a re-entry does not reach the server; remove `reentrant`"
            )
        self.ttl = 30.0 if ttl is None else ttl
        permits = int(self.has_permits) if permits is None else permits
        self.mode = (
            "LOCK_MODE_PERMITS"
            if self.has_permits
            else "LOCK_MODE_SHARED"
            if shared
            else "LOCK_MODE_EXCLUSIVE",
            permits,
            capacity,
        )
        self.encoded: bytes = _api.LockRequest(
            on_disconnect="ON_DISCONNECT_GRACE",
            client_renews=True,
            # An older server refuses this mode, instead of ignoring the condition.
            mode=_api.EXCLUSIVE_JOB if condition else self.mode[0],
            permits=permits,
            capacity=capacity,
            ttl=_api.duration(ttl),
            wait_timeout=_api.duration(
                None if self.wait_timeout == math.inf else self.wait_timeout
            ),
            min_hold=_api.duration(min_hold),
            max_hold=_api.duration(None if max_hold == math.inf else max_hold),
            lock_delay=_api.duration(lock_delay),
            newest=newest or sequence is not None,
            once=once,
            sequence=sequence,
            record_run=record_run,
        ).SerializeToString()


_values = operator.itemgetter(*Terms.NAMES)
_cached_terms = functools.lru_cache(maxsize=256, typed=True)(Terms)


def key_function(
    lock: Callable[..., object], key: object, options: Mapping[str, Any]
) -> Callable[..., str]:
    """Checks the arguments of `locked` when the function is decorated, and not only when it is called."""
    if unknown := sorted(options.keys() - (defaults := lock.__kwdefaults__ or {})):
        raise TypeError(
            f"{unknown[0]}: not an option of `lock`; expected one of {', '.join(defaults)}"
        )
    checked = Options({**defaults, **options, "key": "" if callable(key) else key})
    return key if callable(key) else lambda *_, **__: checked.key


def held(key: str, fencing_token: int) -> tuple[str, int]:
    return text("key", key), count("fencing_token", fencing_token, 64)


def outcome(success: bool, note: str, is_job: bool = False) -> Any:
    """A job only succeeds if the caller says so, because a plain `unlock` is often in a `finally` block."""
    if success is UNSTATED:
        if is_job:
            return _api.Outcome(note=text("note", note or ""))
        success = True
    if success is True and note == "":
        return _SUCCESS
    return _api.Outcome(
        status=f"OUTCOME_STATUS_{'SUCCESS' if flag('success', success) else 'FAILURE'}",
        note=text("note", note or ""),
    )


_SUCCESS = _api.Outcome(status="OUTCOME_STATUS_SUCCESS")


def limit(name: str, value: object) -> float:
    """Returns seconds. `None` and infinity both mean that there is no limit."""
    number = (
        None if value in (math.inf, datetime.timedelta.max) else seconds(name, value)
    )
    return math.inf if number is None else number


def seconds(name: str, value: object) -> float | None:
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(
        value, SupportsFloat | datetime.timedelta
    ):
        raise TypeError(
            f"{name}: expected seconds as a number, or a timedelta, not {value!r}"
        )
    number = value.total_seconds() if isinstance(value, datetime.timedelta) else value
    if not abs(number) <= _SECONDS_MAX:  # type: ignore[arg-type, operator, unused-ignore]
        raise ValueError(
            f"{name}: expected a finite time below 10,000 years, not {value!r}"
        )
    return float(number)


def count(name: str, value: Any, bits: int) -> int:
    number = int(value) if isinstance(value, float) and value.is_integer() else value
    if isinstance(number, bool) or not hasattr(number, "__index__"):
        raise TypeError(f"{name}: expected an integer, not {value!r}")
    if not 0 <= number < 2**bits:
        raise ValueError(
            f"{name}: expected a positive integer below 2**{bits}, not {value!r}"
        )
    return operator.index(number)


def flag(name: str, value: object) -> bool:
    """A text such as "false" from a configuration would count as true."""
    if value and isinstance(value, str | bytes):
        raise TypeError(f"{name}: expected True or False, not {value!r}")
    return bool(value)


def text(name: str, value: object) -> str:
    try:
        if isinstance(value, str):
            return value if value.isascii() else value.encode().decode()
        if isinstance(value, bytes):
            return value.decode()
    except UnicodeError:
        raise ValueError(f"{name}: {value!r} is not valid Unicode") from None
    raise TypeError(f"{name}: expected a string, not {type(value).__name__}")


def _once(value: object) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str | bytes):
        raise TypeError(
            f"once: expected the id of the job as a string, such as `day.isoformat()`, not {value!r}"
        )
    if not value:
        raise ValueError(
            "once: the id is empty; pass the id of the job, or None to run it every time"
        )
    return text("once", value)


def _sequence(value: Any) -> int | None:
    if value is None:
        return None
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(
            f"sequence: expected an integer, such as the number of the build, not {value!r}"
        )
    if not 0 <= value < 2**53:
        raise ValueError(
            f"sequence: expected an integer from 0 to 2**53 - 1, not {value!r}"
        )
    return operator.index(value)


def _metadata(value: object) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise TypeError(
            f"metadata: expected a dictionary of strings, not {type(value).__name__}"
        )
    return {
        text("a name in metadata", name): text(f"metadata[{name!r}]", it)
        for name, it in value.items()
    }
