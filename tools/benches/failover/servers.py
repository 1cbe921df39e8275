"""Runs Ticketlock servers that keep their addresses across restarts."""

import contextlib
import functools
import json
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from processes import Child, free_port

# An unoptimized server on a busy machine needs this long to load a full history.
LOAD_SECONDS_MAX = 180
CAUGHT_UP = "standby has caught up with the store"


@functools.cache
def has_warm_standby(binary: Path) -> bool:
    """A baseline may lack it, and then never logs that it has caught up."""
    return CAUGHT_UP.encode() in binary.read_bytes()


class Server:
    def __init__(self, binary: Path, store: str, folder: Path) -> None:
        self.listen = f"127.0.0.1:{free_port()}"
        self.http = f"127.0.0.1:{free_port()}"
        # The address that clients use. To put a proxy in between, change it before the start.
        self.url = f"http://{self.listen}"
        self._binary = binary
        self._command: list[str | Path] = [binary, "serve", "--store", store]
        self._command += ["--listen", self.listen, "--http", self.http]
        self._command += ["--admin-socket", folder / "admin.sock"]
        self._child: Child | None = None

    @property
    def child(self) -> Child:
        assert self._child, "the server is not running"
        return self._child

    @property
    def pid(self) -> int:
        return int(self.child.process.pid)

    def is_active(self) -> bool:
        with urllib.request.urlopen(f"http://{self.listen}/v1/info") as response:
            return bool(json.load(response)["active"])

    def start(self) -> None:
        self._child = Child(*self._command, "--advertise", self.url)

    def wait_until_active(self, seconds: float = LOAD_SECONDS_MAX) -> None:
        self.child.expect("became the active server", seconds)

    def start_active(self) -> None:
        self.start()
        self.wait_until_active()

    def start_standby(self, settle_seconds: float) -> None:
        """Returns once the standby runs and, if its binary has a warm standby, has caught up with the store."""
        self.start()
        self.child.expect("running as a standby", LOAD_SECONDS_MAX)

        # A small store is loaded before the standby has seen a second entry.
        has_caught_up = any(CAUGHT_UP in line for line in self.child.seen)
        if not has_caught_up and has_warm_standby(self._binary):
            self.child.expect(CAUGHT_UP, LOAD_SECONDS_MAX)
        time.sleep(settle_seconds)

    def kill(self) -> None:
        """Also works on a server that is stopped, has exited, or was never started."""
        if self._child:
            self._child.process.kill()
            self._child.stop()
            self._child = None


@contextlib.contextmanager
def server(binary: Path, store: str) -> Iterator[Server]:
    """Returns a server that is not started yet, and kills it at the end."""
    with tempfile.TemporaryDirectory(prefix="ticketlock-failover-") as folder:
        result = Server(binary, store, Path(folder))
        try:
            yield result
        finally:
            result.kill()
