"""Reads a server's health, and sends it requests over HTTP."""

import http.client
import json
import re

from processes import BOUND_SECONDS

MAINTENANCE_WARNING = 'ticketlock_warning{kind="maintenance_failed"}'
# The server option that `churn` needs.
LARGE_METADATA = "--metadata-bytes-max=4096"


def fetch(address, path, body=None):
    """Returns the response body, whatever its status."""
    connection = http.client.HTTPConnection(address, timeout=BOUND_SECONDS)
    try:
        connection.request("GET" if body is None else "POST", path, body)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def post(server, call, request):
    return json.loads(fetch(server.grpc, f"/v1/{call}", json.dumps(request)))


def readyz(server):
    return fetch(server.http, "/readyz")


def is_ready(server):
    return readyz(server).startswith("ready")


def metric(server, name):
    """Returns 0 for a metric that the server does not export."""
    found = re.search(
        rf"^{re.escape(name)} (\S+)", fetch(server.http, "/metrics"), re.M
    )
    return float(found[1]) if found else 0


def churn(server, pairs, metadata_bytes=3_900):
    """Acquires and releases a lock with large metadata, which fills the journal with obsolete entries."""
    request = {"key": "churn", "owner": "test", "ttl": "60s"}
    request["metadata"] = {"text": "x" * metadata_bytes}
    for _ in range(pairs):
        response = post(server, "try-lock", request)
        assert "granted" in response, response
        token = response["granted"]["fencing_token"]
        response = post(server, "unlock", {"key": "churn", "fencing_token": token})
        assert "title" not in response, response
