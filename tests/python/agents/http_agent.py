"""The agent program for the HTTP API: see `api_agent.py`."""

import contextlib
import http.client
import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator

from agents.api_agent import (
    CALL_SECONDS,
    CallError,
    Message,
    access_headers,
    authority,
    endpoints,
    serve,
)

OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}),
    urllib.request.HTTPSHandler(context=ssl.create_default_context(cadata=authority())),
)
PATHS = {
    "Lock": "/v1/lock",
    "TryLock": "/v1/try-lock",
    "Renew": "/v1/renew",
    "Unlock": "/v1/unlock",
}
REFUSED = 409


class HttpApi:
    """Goes to the next server after a failure."""

    def __init__(self) -> None:
        self.servers = endpoints()
        self.current = 0

    def call(self, method: str, request: Message) -> Message:
        with self._post(method, request, "application/json", CALL_SECONDS) as body:
            return json.load(body)

    def lock(self, request: Message, *, is_detached: bool) -> Iterator[Message]:
        if is_detached:
            with self._post("Lock", request, "application/json", None) as body:
                yield json.load(body)
            return
        with self._post("Lock", request, "text/event-stream", None) as body:
            for line in body:
                if line.startswith(b"data:"):
                    yield json.loads(line.removeprefix(b"data:"))

    @contextlib.contextmanager
    def _post(
        self, method: str, fields: Message, accept: str, seconds: float | None
    ) -> Iterator[http.client.HTTPResponse]:
        server = self.current
        request = urllib.request.Request(
            self.servers[server] + PATHS[method],
            json.dumps(fields).encode(),
            {"Accept": accept, **access_headers()},
        )
        try:
            try:
                response = OPENER.open(request, timeout=seconds)
            except urllib.error.HTTPError as error:
                if error.code != REFUSED or error.headers["ticketlock-reason"]:
                    raise
                response = error
            with response:
                yield response
        except (OSError, ValueError, http.client.HTTPException) as error:
            self.current = (server + 1) % len(self.servers)
            raise CallError from error


if __name__ == "__main__":
    serve(HttpApi())
