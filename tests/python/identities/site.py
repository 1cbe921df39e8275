"""A server that trusts the test's OIDC provider, and plain calls to it."""

import json
import signal
import tempfile
import unittest
import urllib.request
from pathlib import Path
from typing import Any

import grpc
from processes import Server, binary, free_port
from stubs import lock_pb2, service_pb2_grpc
from support.commands import run
from support.pauses import BOUND_SECONDS, wait_for

from identities.provider import Provider

RULES = """
[[rule]]
identity = "web"
allow = ["acquire", "inspect", "freeze"]
[[rule]]
identity = "*"
allow = ["acquire", "inspect"]
[[rule]]
identity = "anonymous"
allow = ["inspect"]
"""
OK = "OK"


def bearer(token: str) -> list[tuple[str, str]]:
    return [("authorization", f"Bearer {token}")]


def save(file: Path, text: str) -> None:
    """Replaces a file atomically, as the kubelet does."""
    new = file.with_suffix(".new")
    new.write_text(text)
    new.replace(file)


def outcome(locks: Any, token: str) -> str:
    """Returns `OK`, or the reason and the message with which the server rejects the token."""
    try:
        request = lock_pb2.GetLockRequest(key="jobs/a")
        locks.GetLock(
            request, metadata=bearer(token), timeout=BOUND_SECONDS, wait_for_ready=True
        )
    except grpc.RpcError as error:
        reason = dict(error.trailing_metadata()).get("ticketlock-reason")
        return f"{reason}: {error.details()}"
    return OK


class IssuerTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.provider = self.enterContext(Provider(self.folder))
        self.access = self.folder / "access.toml"
        self.access.write_text(RULES + self.provider.entry())
        self.listen = f"127.0.0.1:{free_port()}"
        self.endpoint = f"http://{self.listen}"

    def start(self, *prefix: str) -> None:
        options = [f"--access={self.access}", f"--audit-log={self.folder}/audit.log"]
        store = f"file:{self.folder}/data"
        self.server = self.enterContext(
            Server(*options, listen=self.listen, store=store, prefix=prefix)
        )
        channel = self.enterContext(grpc.insecure_channel(self.listen))
        self.locks = service_pb2_grpc.LockServiceStub(channel)

    def start_with_keys(self) -> None:
        self.start()
        self.wait_for_outcome(self.provider.token(), OK)

    def reload(self, text: str) -> None:
        save(self.access, text)
        self.server.process.send_signal(signal.SIGHUP)

    def outcome(self, token: str) -> str:
        return outcome(self.locks, token)

    def wait_for_outcome(self, token: str, start: str) -> None:
        wait_for(
            start,
            lambda: self.outcome(token).startswith(start),
            details=lambda: self.outcome(token),
        )

    def wait_for_expiry(self, token: str) -> None:
        self.wait_for_outcome(token, "UNAUTHENTICATED: the JWT has expired")

    def command(self, *arguments: str, token: str = "", status: int | None = 0) -> str:
        variables = {"TICKETLOCK_ENDPOINT": self.endpoint, "TICKETLOCK_TOKEN": token}
        return run(
            binary("TICKETLOCK_BIN"),
            *arguments,
            env=variables,
            status=status,
            merge_stderr=True,
        ).stdout

    def tickets(self, key: str, kind: str) -> list[dict[str, Any]]:
        """Returns the `holders` or `waiters` of a key."""
        shown = self.command("show", key, "-o", "json", token=self.provider.token())
        return list(json.loads(shown)[kind])

    def metrics(self) -> str:
        with urllib.request.urlopen(f"http://{self.server.http}/metrics") as response:
            return str(response.read().decode())

    def stop_and_read_log(self) -> str:
        self.server.process.terminate()
        self.server.expect(r"\bstopped$")
        return "\n".join(self.server.seen)
