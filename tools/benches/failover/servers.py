"""Runs Ticketlock servers that keep their addresses across restarts."""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from processes import Child, free_port

from failover.usage import cpu_seconds, resident_megabytes

# An unoptimized server on a busy machine needs this long to load a full history.
LOAD_SECONDS_MAX = 180


class Server:
    def __init__(self, binary: Path, store: str, folder: Path) -> None:
        self.listen = f"127.0.0.1:{free_port()}"
        self.http = f"127.0.0.1:{free_port()}"
        # The address that clients use. To put a proxy in between, change it before the start.
        self.url = f"http://{self.listen}"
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

    def start(self) -> None:
        self._child = Child(*self._command, "--advertise", self.url)

    def wait_until_active(self, seconds: float = LOAD_SECONDS_MAX) -> None:
        self.child.expect("became the active server", seconds)

    def start_active(self) -> None:
        self.start()
        self.wait_until_active()

    def start_standby(self, settle_seconds: float) -> None:
        """Returns once the standby has stopped loading: for a second, it was mostly idle and its memory did not grow."""
        self.start()
        self.child.expect("running as a standby", LOAD_SECONDS_MAX)

        for _ in range(LOAD_SECONDS_MAX):
            cpu = cpu_seconds(self.pid)
            memory = resident_megabytes(self.pid)
            time.sleep(1)
            is_idle = cpu_seconds(self.pid) - cpu < 0.15
            if is_idle and resident_megabytes(self.pid) - memory < 2:
                time.sleep(settle_seconds)
                return
        raise TimeoutError(f"the standby is still busy after {LOAD_SECONDS_MAX} s")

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
