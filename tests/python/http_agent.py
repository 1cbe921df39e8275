"""An agent program (see tests/client_scenarios/agent.rs) that uses HTTP events, and renews its locks itself.

It supports `lock` without a time limit, `held` and `unlock`.
"""

import base64
import contextlib
import http.client
import itertools
import json
import os
import sys
import threading
import time
import urllib.request

from pauses import pause

OWNER = f"http/{os.getpid()}"
RETRY_SECONDS = 0.3
CALL_SECONDS = 2.0
ERRORS = (OSError, ValueError, http.client.HTTPException)
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def post(path: str, fields: dict, accept: str = "application/json", seconds: float | None = CALL_SECONDS) -> http.client.HTTPResponse:
    body = json.dumps({"owner": OWNER, **fields}).encode()
    return OPENER.open(urllib.request.Request(os.environ["TICKETLOCK_ENDPOINT"] + path, body, {"Accept": accept}), timeout=seconds)


class Lock:
    """A request, and later its lock."""

    def __init__(self, name: str, key: str, ttl_seconds: float) -> None:
        self.name, self.key, self.ttl_seconds = name, key, ttl_seconds
        self.token = ""
        self.valid_until = 0.0
        self.ended = threading.Event()
        threading.Thread(target=self._attach, daemon=True).start()

    def report(self, event: str) -> None:
        os.write(1, f"{self.name} {event}\n".encode())

    def is_held(self) -> bool:
        return not self.ended.is_set() and time.monotonic() < self.valid_until

    def unlock(self) -> None:
        self.ended.set()
        while True:
            with contextlib.suppress(*ERRORS), post("/v1/unlock", {"key": self.key, "fencing_token": self.token}):
                return self.report("unlocked")
            pause(RETRY_SECONDS)

    def _attach(self) -> None:
        request = {"key": self.key, "ttl": f"{self.ttl_seconds}s", "request_id": base64.b64encode(os.urandom(16)).decode()}
        policy = {"on_disconnect": "ON_DISCONNECT_GRACE", "client_renews": True}
        for number in itertools.count(1):
            attach = {"number": str(number), "mode": "ATTACH_MODE_ONLY" if self.token else "ATTACH_MODE_OR_CREATE"}
            with contextlib.suppress(*ERRORS), post("/v1/lock", {**request, **policy, "attach": attach}, "text/event-stream", None) as body:
                for line in body:
                    if line.startswith(b"data:"):
                        self._handle(json.loads(line.removeprefix(b"data:")))
            if self.ended.wait(RETRY_SECONDS):
                return

    def _handle(self, event: dict) -> None:
        if "granted" in event and not self.token:
            self.token = event["granted"]["fencing_token"]
            threading.Thread(target=self._renew, daemon=True).start()
        for kind in event.keys() & {"lost", "refused"}:
            self._end(f"{kind} {event[kind]['reason']}")

    def _renew(self) -> None:
        """Reports the grant after the first renewal, because the client does not know how long the grant was on its way."""
        pause = 0.0
        while not self.ended.wait(pause):
            sent, pause, is_first = time.monotonic(), RETRY_SECONDS, not self.valid_until
            with contextlib.suppress(*ERRORS), post("/v1/renew", {"items": [{"key": self.key, "fencing_token": self.token}]}) as body:
                if json.load(body)["results"][0]["status"] != "RENEW_STATUS_RENEWED":
                    return self._end("lost NOT_HELD")
                self.valid_until, pause = sent + self.ttl_seconds, self.ttl_seconds / 3
                if is_first:
                    self.report(f"granted {self.token}")

    def _end(self, event: str) -> None:
        if not self.ended.is_set():
            self.ended.set()
            self.report(event)


def main() -> None:
    locks = {}
    for line in sys.stdin:
        match line.split():
            case ["lock", name, key, ttl_ms, "-"]:
                locks[name] = Lock(name, key, int(ttl_ms) / 1000)
            case ["held", name]:
                locks[name].report(f"held {json.dumps(locks[name].is_held())}")
            case ["unlock", name]:
                locks[name].unlock()
            case _:
                sys.exit(f"unknown command: {line}")


if __name__ == "__main__":
    main()
