"""Child processes for the tests. Their output can be awaited with a timeout."""

import os
import queue
import re
import signal
import socket
import subprocess
import threading

from support.pauses import BOUND_SECONDS
from support.surroundings import remove_user_settings

remove_user_settings()
_reservations = []


def free_port() -> int:
    """Returns a local port on which nobody listens. The kernel gives it to no other test for as long as this process runs."""
    # A server can still use the port of this socket if it also sets SO_REUSEADDR.
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    _reservations.append(reservation)
    return reservation.getsockname()[1]


def binary(variable):
    """Returns the path in an environment variable. scripts/run_tests.py sets these variables."""
    path = os.environ.get(variable, "")
    if not os.path.isfile(path):
        raise RuntimeError(f"{variable} must contain the path of a program. Run `make test`, which sets it.")
    return path


class Child:
    """A process whose output is read line by line. It is stopped at the end of its `with` block."""

    def __init__(self, *command, **options):
        self.command = [str(part) for part in command]
        self.process = subprocess.Popen(
            self.command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", **options
        )
        self.seen = []
        self._lines = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def expect_since_start(self, text: str) -> None:
        """Like `expect`, but also accepts a line that an earlier call has read past."""
        if not any(text in line for line in self.seen):
            self.expect(re.escape(text))

    def expect(self, pattern, seconds=BOUND_SECONDS):
        """Waits for the next line that matches, and returns the match. Fails if the process exits or the time is over."""
        while True:
            try:
                line = self._lines.get(timeout=seconds)
            except queue.Empty:
                raise AssertionError(self._report(pattern, f"no matching line within {seconds} s")) from None
            if line is None:
                self._lines.put(None)
                raise AssertionError(self._report(pattern, "the process exited without a matching line"))
            self.seen.append(line)
            match = re.search(pattern, line)
            if match:
                return match

    def _report(self, pattern, problem):
        return "\n".join([f"{' '.join(self.command)}: {problem}: {pattern!r}; last output:", *self.seen[-40:]])

    def stop(self):
        """Sends SIGTERM, and SIGKILL if the process does not exit in time. Returns the exit status."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(BOUND_SECONDS)
            except subprocess.TimeoutExpired:
                self.process.kill()
        self._reader.join(BOUND_SECONDS)
        self.process.stdout.close()
        return self.process.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()


class Server(Child):
    """Runs `ticketlock serve` on free ports. `grpc` and `http` are its addresses."""

    def __init__(self, *flags, listen="127.0.0.1:0", http="127.0.0.1:0", store="memory:", prefix=()):
        if listen == "127.0.0.1:0":
            # The port has to stay free while a test restarts the server.
            listen = f"127.0.0.1:{free_port()}"
        command = [*prefix, binary("TICKETLOCK_BIN"), "serve", "--store", store, "--listen", listen, "--http", http, *flags]
        super().__init__(*command)
        try:
            match = self.expect(r"listening grpc=(\S+) http=(\S+)")
        except AssertionError:
            self.stop()
            raise
        self.grpc, self.http = match.groups()
