"""An agent program (see tests/client_scenarios/agent.rs) without a client library. It follows the rules in writing-a-client.md.

Messages are dictionaries in the JSON form of the API. `http_agent.py` and `stub_agent.py` send them. The further option `reenter_last` is
like `reenter`, but leaves the inner entry after the outer one, with a success. With `states_facts`, a request sets `reports_detach`, and
its unlock by token has an `unlock_id`. Without it, the request is like those of release 0.4.
"""

import base64
import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from support.pauses import pause

RETRY_SECONDS = 0.3
CALL_SECONDS = 2.0
# The share of a lease on which a client may rely, because clocks differ.
CERTAIN_SHARE = 0.98
TRY_LOCK_LACKS = (
    "wait_timeout",
    "on_disconnect",
    "grace",
    "client_renews",
    "events",
    "detect_deadlock",
)
Message = dict[str, Any]


class CallError(Exception):
    """The server was not reached, or has answered with an error."""


class Api(Protocol):
    """Each method raises `CallError` after a failure."""

    def call(self, method: str, request: Message) -> Message: ...

    def lock(self, request: Message, *, is_detached: bool) -> Iterator[Message]:
        """Returns the events of a `Lock` call. For a lock that will be detached, they may end with the grant."""


def duration(milliseconds: str) -> str:
    return f"{int(milliseconds) / 1000}s"


def new_request_id() -> str:
    return base64.b64encode(os.urandom(16)).decode()


def lock_request(
    name: str, key: str, ttl_ms: str, wait_ms: str, options: list[str]
) -> Message:
    request: Message = {
        "key": key,
        "owner": f"{name}/{os.getpid()}",
        "request_id": new_request_id(),
        "ttl": duration(ttl_ms),
        "on_disconnect": "ON_DISCONNECT_GRACE",
        "client_renews": True,
    }
    if wait_ms != "-":
        request["wait_timeout"] = duration(wait_ms)
    for option in options:
        match option.replace("/", "=").split("="):
            case ["shared"]:
                request["mode"] = "LOCK_MODE_SHARED"
            case ["permits", permits, capacity]:
                request.update(
                    mode="LOCK_MODE_PERMITS", permits=permits, capacity=capacity
                )
            case ["once", job_id]:
                request.update(mode="LOCK_MODE_EXCLUSIVE_JOB", once=job_id)
            case ["sequence", number]:
                request.update(
                    mode="LOCK_MODE_EXCLUSIVE_JOB", sequence=number, newest=True
                )
            case ["newest" | "record_run" | "detect_deadlock" as field]:
                request[field] = True
            case [
                "min_hold" | "max_hold" | "lock_delay" | "grace" as field,
                milliseconds,
            ]:
                request[field] = duration(milliseconds)
            case ["on_disconnect", policy]:
                request["on_disconnect"] = f"ON_DISCONNECT_{policy.upper()}"
            case ["server_renews"]:
                request["client_renews"] = False
            case ["notify"]:
                request["events"] = {
                    "queue_updates": True,
                    "contended": True,
                    "expiring": True,
                }
            case ["label", text]:
                request["metadata"] = {"label": text}
            case ["detach"]:
                request["on_disconnect"] = "ON_DISCONNECT_LEASE"
            case ["states_facts"]:
                request["reports_detach"] = True
            case ["reenter"]:
                pass
            case ["reenter_last"]:
                request["record_run"] = True
            case _:
                sys.exit(f"unknown option: {option}")
    return request


def report(name: str, event: str) -> None:
    os.write(1, f"{name} {event}\n".encode())


def call_until_answered(api: Api, method: str, request: Message) -> Message:
    while True:
        with contextlib.suppress(CallError):
            return api.call(method, request)
        pause(RETRY_SECONDS)


def seconds_renewed(response: Message) -> float:
    """Returns the lease on which the client may rely, or 0 if the lock has ended."""
    ttl = response["results"][0].get("ttl") or "0s"
    return float(ttl.removesuffix("s")) * CERTAIN_SHARE


class Lock:
    """A request, and later its lock."""

    def __init__(
        self, api: Api, name: str, request: Message, options: list[str]
    ) -> None:
        self.api = api
        self.name = name
        self.request = request
        self.options = options
        self.grant: Message = {}
        # With `reenter_last`, the identity of the inner entry, which ends after this one and reports a success.
        self.inner: Message = {}
        self.was_queued = False
        self.valid_until = 0.0
        self.ended = threading.Event()
        self._ending = threading.Lock()
        is_try = (
            request.get("wait_timeout") == duration("0") and "newest" not in request
        )
        threading.Thread(
            target=self._try if is_try else self._attach, daemon=True
        ).start()

    def valid_for(self) -> float:
        return (
            0.0
            if self.ended.is_set()
            else max(0.0, self.valid_until - time.monotonic())
        )

    def unlock(self, outcome: Message) -> None:
        if not self._end():
            return
        response = call_until_answered(
            self.api, "Unlock", {**self._identity(), "outcome": outcome}
        )
        # The inner entry has no stream, so its lease may have ended by itself.
        if self.inner and response.get("hold_count"):
            success = {"status": "OUTCOME_STATUS_SUCCESS"}
            response = call_until_answered(
                self.api, "Unlock", {**self.inner, "outcome": success}
            )
        if response["result"] == "UNLOCK_RESULT_RELEASED":
            report(self.name, "unlocked")
        elif (
            response.get("ended_by", "LOST_REASON_UNSPECIFIED")
            != "LOST_REASON_UNSPECIFIED"
        ):
            report(self.name, f"lost {response['ended_by']}")
        elif response.get("released_by") == "RELEASED_BY_OTHER":
            report(self.name, "lost UNLOCKED")
        elif outcome or response["result"] != "UNLOCK_RESULT_ALREADY_RELEASED":
            report(
                self.name, f"failed {response['result']}: the outcome is not confirmed"
            )
        else:
            # An earlier attempt has released the lock.
            report(self.name, "unlocked")

    def cancel(self) -> None:
        if not self.valid_until and self._end():
            call_until_answered(self.api, "Unlock", self._identity())
            report(self.name, "cancelled")

    def _identity(self) -> Message:
        identity = {
            field: self.request[field] for field in ("key", "owner", "request_id")
        }
        return {**identity, "fencing_token": self.grant.get("fencing_token", 0)}

    def _try(self) -> None:
        request = {
            field: value
            for field, value in self.request.items()
            if field not in TRY_LOCK_LACKS
        }
        self._handle(call_until_answered(self.api, "TryLock", request))

    def _attach(self) -> None:
        is_detached = "detach" in self.options
        for number in itertools.count(1):
            # A new ticket would count as the newest one.
            keeps_place = (
                self.was_queued
                and "newest" in self.request
                and "sequence" not in self.request
            )
            mode = (
                "ATTACH_MODE_ONLY"
                if self.grant or keeps_place
                else "ATTACH_MODE_OR_CREATE"
            )
            request = {**self.request, "attach": {"number": str(number), "mode": mode}}
            with contextlib.suppress(CallError):
                for event in self.api.lock(request, is_detached=is_detached):
                    self._handle(event)
                    if is_detached and self.grant:
                        return
            if self.ended.wait(RETRY_SECONDS):
                return

    def _handle(self, event: Message) -> None:
        if "queued" in event and not self.was_queued:
            self.was_queued = True
            report(self.name, f"queued {event['queued'].get('position', 0)}")
        if "granted" in event and not self.grant:
            self.grant = event["granted"]
            threading.Thread(target=self._renew, daemon=True).start()
        for kind in event.keys() & {"lost", "refused"}:
            if self._end():
                reason = event[kind]["reason"].partition("_REASON_")[2]
                # A holder that is refused when it reconnects has lost its lock.
                word = "lost" if self.valid_until else kind
                report(self.name, f"{word} {reason}")

    def _renew(self) -> None:
        """Reports the grant after the first renewal, because the client does not know how long the grant was on its way."""
        item = {
            "key": self.request["key"],
            "fencing_token": self.grant["fencing_token"],
        }
        if "detach" in self.options and "states_facts" in self.options:
            item["detach"] = True
        next_pause = 0.0
        while not self.ended.wait(next_pause):
            sent = time.monotonic()
            try:
                seconds = seconds_renewed(
                    self.api.call(
                        "Renew", {"owner": self.request["owner"], "items": [item]}
                    )
                )
            except CallError:
                next_pause = RETRY_SECONDS
                continue
            if not seconds:
                if self._end():
                    report(self.name, "lost NOT_HELD")
                return
            is_first = not self.valid_until
            self.valid_until = sent + seconds
            next_pause = max(seconds / 3, 0.05)
            if is_first:
                self._hand_over()

    def _hand_over(self) -> None:
        token = self.grant["fencing_token"]
        if "detach" in self.options:
            if self._end():
                report(self.name, f"detached {token}")
        elif not self.ended.is_set():
            report(self.name, f"granted {token}")
            if "reenter" in self.options or "reenter_last" in self.options:
                threading.Thread(target=self._reenter, daemon=True).start()

    def _reenter(self) -> None:
        fields = self.request.keys() & {
            "key",
            "owner",
            "ttl",
            "mode",
            "permits",
            "capacity",
            "reports_detach",
        }
        request = {field: self.request[field] for field in fields}
        if request.get("mode") == "LOCK_MODE_EXCLUSIVE_JOB":
            del request["mode"]
        request.update(request_id=new_request_id(), same_owner="SAME_OWNER_REENTER")
        response = call_until_answered(self.api, "TryLock", request)
        if "granted" not in response:
            report(self.name, f"refused {response['refused']['reason']}")
            return
        inner = {field: request[field] for field in ("key", "owner", "request_id")}
        if "reenter_last" in self.options:
            self.inner = inner
        else:
            call_until_answered(self.api, "Unlock", inner)
        report(self.name, f"reentered {response['granted']['fencing_token']}")

    def _end(self) -> bool:
        """Returns false if the request had ended before."""
        with self._ending:
            is_first = not self.ended.is_set()
            self.ended.set()
        return is_first


def answer(api: Api, locks: dict[str, Lock], command: list[str]) -> None:
    match command:
        case ["held", name]:
            report(name, "held true" if locks[name].valid_for() else "held false")
        case ["lease", name]:
            report(name, f"lease {int(locks[name].valid_for() * 1000)}")
        case ["slot" | "member" as field, name]:
            report(name, f"{field} {locks[name].grant[field]}")
        case ["members", name]:
            report(name, f"members {','.join(locks[name].grant['members'])}")
        case ["cancel", name]:
            locks[name].cancel()
        case ["unlock", name]:
            locks[name].unlock({})
        case ["finish", name, outcome]:
            locks[name].unlock(
                {"status": f"OUTCOME_STATUS_{outcome.upper()}", "note": name}
            )
        case ["renew", name, key, token, ttl_ms]:
            item = {"key": key, "fencing_token": token, "ttl": duration(ttl_ms)}
            response = call_until_answered(api, "Renew", {"items": [item]})
            report(name, f"valid {int(seconds_renewed(response))}")
        case ["unlock_token", name, key, token]:
            request = {
                "key": key,
                "fencing_token": token,
                "outcome": {"status": "OUTCOME_STATUS_SUCCESS"},
            }
            if name in locks and "states_facts" in locks[name].options:
                request["unlock_id"] = new_request_id()
            is_released = (
                call_until_answered(api, "Unlock", request)["result"]
                == "UNLOCK_RESULT_RELEASED"
            )
            report(name, "released true" if is_released else "released false")
        case _:
            report(command[1], f"failed unknown command: {command[0]}")


def serve(api: Api) -> None:
    """Runs the commands on standard input."""
    locks = {}
    for line in sys.stdin:
        match line.split():
            case ["lock", name, key, ttl_ms, wait_ms, *options]:
                locks[name] = Lock(
                    api,
                    name,
                    lock_request(name, key, ttl_ms, wait_ms, options),
                    options,
                )
            case command:
                threading.Thread(
                    target=answer, args=(api, locks, command), daemon=True
                ).start()


def endpoints() -> list[str]:
    return os.environ["TICKETLOCK_ENDPOINT"].split(",")


def authority() -> str | None:
    """Returns the certificate to trust, in PEM, if the servers use TLS."""
    path = os.environ.get("TICKETLOCK_CA")
    return Path(path).read_text() if path else None


def access_headers() -> dict[str, str]:
    path = os.environ.get("TICKETLOCK_TOKEN_FILE")
    return {"authorization": f"Bearer {Path(path).read_text().strip()}"} if path else {}
