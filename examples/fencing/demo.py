#!/usr/bin/env python3
"""Shows why fencing tokens are necessary: a client that is paused for longer than its lease overwrites the data of the next
holder, unless the resource checks the fencing token.

    python3 examples/fencing/demo.py --ticketlock target/release/ticketlock

Copy `Resource` to your own code. `worker` is a client that checks its lock as well as a client can. The rest of the code
pauses the workers at the right moment.
"""

import argparse
import contextlib
import fcntl
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile

KEY = "counter"
TTL = "500ms"
NOT_HELD = 76  # Exit status of `ticketlock` if the lock is no longer held.
ROUND_SECONDS_MAX = 60


class StaleToken(Exception):
    """The token of a request is smaller than that of an earlier request."""


class Resource:
    """Stores a text, and the highest token of all requests, in one file. It represents a storage service."""

    def __init__(self, folder, fencing):
        self.file = pathlib.Path(folder, f"fencing-{fencing}.json")
        self.fencing = fencing == "on"

    def create(self, text):
        self._replace({"highest_token": 0, "text": text})

    def read(self, token):
        """Reads need the token, too. Otherwise, an earlier holder could write after this read, and its update would be lost."""
        return self._request(token)

    def write(self, token, text):
        self._request(token, text)

    def _request(self, token, text=None):
        # This file lock makes the check and the change of one request atomic. The lock of the clients has another purpose: a
        # client holds it from its read until its write.
        with open(self.file.with_suffix(".lock"), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            state = json.loads(self.file.read_text())
            if self.fencing and token < state["highest_token"]:
                raise StaleToken(f"token {token} is smaller than {state['highest_token']}")
            text = state["text"] if text is None else text
            self._replace({"highest_token": max(token, state["highest_token"]), "text": text})
            return text

    def _replace(self, state):
        # The token and the text change atomically, and are synced before the request is answered.
        new = self.file.with_suffix(".new")
        with open(new, "w") as file:
            json.dump(state, file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(new, self.file)
        folder = os.open(self.file.parent, os.O_RDONLY)
        os.fsync(folder)
        os.close(folder)


def worker(ticketlock, folder, fencing):
    """Increments the number in the resource under the lock. Prints its token before the write, and then the result."""
    resource = Resource(folder, fencing)
    while True:
        token = int(run_command(ticketlock, "lock", KEY, "--detach", "--ttl", TTL))
        value = int(resource.read(token))
        # The last check before the write. If it succeeds, the lock is held for another full lease.
        if run_command(ticketlock, "renew", KEY, f"--token={token}") is not None:
            break
    print(token, flush=True)
    # In reality, a pause can happen at any time. Here the worker waits for a line, so that it is paused after the check.
    sys.stdin.readline()
    try:
        resource.write(token, str(value + 1))
        print("written", flush=True)
    except StaleToken:
        print("refused", flush=True)  # A real client would acquire the lock again, and start from the beginning.
    run_command(ticketlock, "unlock", KEY, f"--token={token}")


def run_command(ticketlock, *arguments):
    """Runs `ticketlock`. Returns its output, or None if the lock is no longer held."""
    done = subprocess.run([ticketlock, *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode not in (0, NOT_HELD):
        sys.exit(f"`ticketlock {' '.join(arguments)}` failed with status {done.returncode}: {done.stderr.strip()}")
    return done.stdout if done.returncode == 0 else None


@contextlib.contextmanager
def running(command, **options):
    """Starts a process, and kills it with all its children at the end of the `with` block."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


@contextlib.contextmanager
def server(ticketlock):
    """Starts a server on free ports. Yields the environment variables for its clients."""
    # Ignores the user's own settings, which may contain the address of another server.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TICKETLOCK_")}
    command = "serve --store memory: --listen 127.0.0.1:0 --http 127.0.0.1:0 --log error"
    with running([ticketlock, *command.split()], env=environment) as process:
        address = process.stdout.readline().partition("grpc=")[2].split()
        if not address:
            sys.exit(f"`{ticketlock} {command}` did not start; see its error above")
        yield {**environment, "TICKETLOCK_ENDPOINT": f"http://{address[0]}"}


def run_round(start):
    """Pauses worker A between its check and its write, and runs worker B meanwhile. Returns the results of both writes."""
    with start("A") as a:
        token_a = int(read_line(a))
        os.killpg(a.pid, signal.SIGSTOP)
        if not os.WIFSTOPPED(os.waitpid(a.pid, os.WUNTRACED)[1]):
            sys.exit("worker A exited instead of being paused")
        # B waits in the queue. It is only granted the lock after A's lease has expired.
        with start("B") as b:
            token_b, result_b = int(read_line(b)), resume(b)
        if token_b <= token_a or result_b != "written":
            sys.exit(f"worker B got token {token_b} after {token_a}, and its write was {result_b}")
        return [resume(a), result_b]


def read_line(process):
    return process.stdout.readline().strip() or sys.exit("a worker exited too early; see its error above")


def resume(process):
    """Lets a worker continue with its write, also if it is paused. Returns the result of the write."""
    print(file=process.stdin, flush=True)
    os.killpg(process.pid, signal.SIGCONT)
    result = read_line(process)
    return result if process.wait() == 0 else sys.exit("a worker failed; see its error above")


def run_rounds(ticketlock, folder, environment, fencing, rounds):
    """Runs all rounds. Returns the number of lost updates, and the number of refused writes."""
    resource = Resource(folder, fencing)
    resource.create("0")

    def start(name):
        command = [sys.executable, __file__, "worker", ticketlock, folder, fencing]
        return running(command, stdin=subprocess.PIPE, env={**environment, "TICKETLOCK_OWNER": name})

    results = []
    for _ in range(rounds):
        signal.alarm(ROUND_SECONDS_MAX)
        results += run_round(start)
    signal.alarm(0)
    # Each successful write incremented the number. The difference is the number of lost updates.
    return results.count("written") - int(json.loads(resource.file.read_text())["text"]), results.count("refused")


def main():
    parser = argparse.ArgumentParser(description="A paused lock holder corrupts a file; a fencing token prevents it.")
    parser.add_argument("--ticketlock", metavar="PATH", default="ticketlock", help="path to the ticketlock binary (default: search PATH)")
    parser.add_argument("--rounds", type=int, default=20, help="stalled writers per mode (default: 20)")
    arguments = parser.parse_args()
    ticketlock = shutil.which(arguments.ticketlock)
    if ticketlock is None:
        parser.error(f"{arguments.ticketlock} does not exist; build it, and use --ticketlock target/release/ticketlock")
    if (n := arguments.rounds) < 1:
        parser.error("--rounds must be at least 1")
    # Signals raise an exception, so that all started processes are killed.
    signal.signal(signal.SIGINT, lambda *_: sys.exit(130))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"a round took longer than {ROUND_SECONDS_MAX} s"))
    temporary = tempfile.TemporaryDirectory(prefix="ticketlock-fencing-")
    with temporary as folder, server(ticketlock) as environment:
        off = run_rounds(ticketlock, folder, environment, "off", n)
        print(f"fencing off: {n} stalled writers, {off[0]} updates lost", flush=True)
        on = run_rounds(ticketlock, folder, environment, "on", n)
        print(f"fencing on: {n} stalled writers, {on[0]} updates lost, {on[1]} stale writes refused", flush=True)
    if off != (n, 0) or on != (0, n):
        sys.exit(f"expected {n} lost and 0 refused without fencing, 0 lost and {n} refused with it; got {off} and {on}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["worker"]:
        worker(*sys.argv[2:])
    else:
        main()
