"""Kills a real server with the file store immediately before and after certain system calls.

The test needs root and strace, which sends a signal when the server makes such a call. After SIGKILL, the kernel does not
execute the call. SIGUSR1, which the server does not handle, kills it after the call.
"""

import json
import os
import pathlib
import random
import re
import signal
import subprocess
import tempfile
import time
import unittest
from typing import NamedTuple

from processes import BOUND_SECONDS, Child, Server, binary

SEED = int(os.environ.get("TICKETLOCK_SEED", "8476"))
SIGNALS = {"before": signal.SIGKILL, "after": signal.SIGUSR1}
# A call with its result in the output of strace. The result is a question mark if the call was not executed.
CALL = re.compile(r"^\w+\(.*\) += (\?|\d+)$", re.MULTILINE)
# The minimum duration of the kills under load. Each point is used at least once, even if that takes longer.
KILLING_SECONDS = 20
# The number of grants per kill that must be exceeded, so that the kills happen under load.
MIN_GRANTS_PER_KILL = 50
# The number of changed locks before each shutdown, so that the server is under load.
CHANGES_BEFORE_SHUTDOWN = 100


class Point(NamedTuple):
    """The n-th call of one thread, where n is a random number from `first` to `last`. With `file`, only its calls count."""

    name: str
    call: str
    file: str | None
    first: int
    last: int


# The server creates the database under a temporary name, renames it, and syncs the directory. Until then, SQLite uses a rollback
# journal, whose removal completes a transaction. Then it switches to a write-ahead log (WAL), to which the server writes its
# first entry.
CREATION = [
    Point("write to the new database", "pwrite64", "journal.db.new", 1, 4),
    Point("sync of the new database", "fdatasync", "journal.db.new", 1, 2),
    Point("write to the rollback journal", "pwrite64", "journal.db.new-journal", 1, 10),
    Point("sync of the rollback journal", "fdatasync", "journal.db.new-journal", 1, 4),
    Point("removal of the rollback journal", "unlink", "journal.db.new-journal", 1, 2),
    Point("rename of the new database", "rename", None, 1, 1),
    Point("sync of the directory", "fsync", ".", 1, 1),
    Point("switch to the WAL", "pwrite64", "journal.db", 1, 1),
    Point("first write to the WAL", "pwrite64", "journal.db-wal", 1, 3),
    Point("first sync of the WAL", "fdatasync", "journal.db-wal", 1, 2),
    Point("first write of the progress file", "pwrite64", "progress", 1, 1),
    Point("allocation of the reserved space", "fallocate", None, 1, 1),
]

# Calls of the thread `journal` while the server is under load. For each entry, it writes one or more pages to the WAL, syncs it
# once, and writes the progress file once. On a small disk, after 500 entries, a checkpoint copies them to the database.
ENTRIES = [
    Point("write of an entry", "pwrite64", "journal.db-wal", 300, 900),
    Point("sync of an entry", "fdatasync", "journal.db-wal", 100, 300),
    Point("progress of an entry", "pwrite64", "progress", 100, 300),
    Point("write of a checkpoint", "pwrite64", "journal.db", 1, 30),
    Point("sync of a checkpoint", "fdatasync", "journal.db", 1, 1),
]

# Calls of any thread. The first one that reaches the number counts.
RESPONSES = [Point("response to a client", "writev", None, 50, 150)]

# Calls of the thread `journal` during a graceful shutdown. It writes entries for requests in progress, and always a last one.
SHUTDOWN = [
    Point("sync of a shutdown", "fdatasync", "journal.db-wal", 1, 1),
    Point("progress of a shutdown", "pwrite64", "progress", 1, 1),
]

# Calls of any thread at the end of a graceful shutdown, when one of them closes the database. This includes the last checkpoint.
CLOSING = [
    Point("last sync of the WAL", "fdatasync", "journal.db-wal", 1, 1),
    Point("write of the last checkpoint", "pwrite64", "journal.db", 1, 1),
    Point("sync of the last checkpoint", "fdatasync", "journal.db", 1, 1),
    Point("removal of the WAL", "unlink", "journal.db-wal", 1, 1),
]

# Calls during a start after one of the kills above, so the recovery is killed. The server takes over the journal with one entry,
# and acquires each of the 32 shards with another one.
RECOVERY = [
    Point("write of the first entries", "pwrite64", "journal.db-wal", 1, 60),
    Point("sync of the first entries", "fdatasync", "journal.db-wal", 1, 30),
    Point("progress after taking over", "pwrite64", "progress", 1, 1),
    Point("progress after acquiring a shard", "pwrite64", "progress", 2, 30),
]


class KillPointsTest(unittest.TestCase):
    def setUp(self):
        print(f"seed {SEED}")
        self.rng = random.Random(SEED)
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-points-")))

    def strace(self, point, side, store, *process):
        """Returns the command that kills a server at this point, the folder of its output, and the number of the call."""
        number = self.rng.randint(point.first, point.last)
        folder = pathlib.Path(tempfile.mkdtemp(dir=self.folder))
        command = ["strace", "-y", "-o", folder / "calls", "-e", f"trace={point.call}"]
        command += ["-e", f"inject={point.call}:signal={SIGNALS[side].name}:when={number}"]
        if point.file:
            command += ["-P", store / point.file]
        return [*command, *process], folder, number

    def check_killed(self, point, side, server, strace, folder, number):
        """Checks that the call was the last one of its thread, and that it was executed only if the kill came after it."""
        description = f"{side} {point.name}: {point.call} {number}"
        try:
            self.assertEqual(server.process.wait(BOUND_SECONDS), -SIGNALS[side], description)
        except subprocess.TimeoutExpired:
            self.fail(f"the server did not reach this call: {description}")
        # The output is complete after strace has exited.
        strace.stop()
        threads = [CALL.findall(calls.read_text()) for calls in folder.iterdir()]
        results = [calls[-1] for calls in threads if len(calls) == number]
        self.assertIn(side == "after", [result != "?" for result in results], description)
        print(f"  {description}", flush=True)

    def kill_during_start(self, point, side, store, listen="127.0.0.1:0"):
        command, folder, number = self.strace(point, side, store, "-D", "-ff", "--")
        command += [binary("TICKETLOCK_BIN"), "serve", "--store", f"file:{store}"]
        with Child(*command, "--listen", listen, "--http", "127.0.0.1:0") as server:
            self.check_killed(point, side, server, server, folder, number)

    def kill(self, point, side, store, server):
        """Kills a running server under load. For points in SHUTDOWN and CLOSING, starts a graceful shutdown first."""
        pid = server.process.pid
        is_shutdown = point in SHUTDOWN + CLOSING
        process = ["-ff", "-p", pid] if point in RESPONSES + CLOSING else ["-p", find_journal_thread(pid)]
        command, folder, number = self.strace(point, side, store, *process)
        if is_shutdown:
            self.wait_for_load(server)
            os.kill(pid, signal.SIGTERM)
            server.expect("stopping")
            # The shutdown waits 200 ms for the clients. Pauses the server, so that strace is attached before the last entry.
            os.kill(pid, signal.SIGSTOP)
        with Child(*command) as strace:
            strace.expect("attached")
            if is_shutdown:
                os.kill(pid, signal.SIGCONT)
            self.check_killed(point, side, server, strace, folder, number)

    def wait_for_load(self, server):
        """Waits until the clients use the server."""
        with Child(binary("TICKETLOCK_BIN"), "watch", "--endpoint", f"http://{server.grpc}") as watch:
            for _ in range(CHANGES_BEFORE_SHUTDOWN):
                watch.expect(r"^\S")

    def inspect(self, store):
        command = [binary("TICKETLOCK_BIN"), "inspect", store, "-o", "json"]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, timeout=BOUND_SECONDS)

    def inspect_intact(self, store):
        done = self.inspect(store)
        self.assertEqual(done.returncode, 0, done.stderr)
        return json.loads(done.stdout)

    def finish(self, verify):
        """Ends the load. Fails if `ticketlock verify` found a violation, and returns the number of grants otherwise."""
        verify.send_signal(signal.SIGTERM)
        report, errors = verify.communicate(timeout=BOUND_SECONDS * 2)
        self.assertEqual(verify.returncode, 0, errors)
        return json.loads(report)["grants"]

    def test_kills_during_the_creation_of_a_store(self):
        """After a kill during the first start, the next start creates an intact store from whatever is in the directory."""
        for number, point in enumerate(CREATION):
            for side in SIGNALS:
                store = self.folder / f"store {number} {side}"
                self.kill_during_start(point, side, store)
                done = self.inspect(store)
                if (store / "journal.db").exists():
                    self.assertEqual(done.returncode, 0, done.stderr)
                else:
                    self.assertIn("does not contain a store", done.stderr)
                with Server(store=f"file:{store}") as server:
                    lock = [binary("TICKETLOCK_BIN"), "lock", "a key", "--detach", "--endpoint", server.grpc]
                    token = int(subprocess.check_output(lock, timeout=BOUND_SECONDS))
                    self.assertEqual(server.stop(), 0)
                (holder,) = self.inspect_intact(store)["holders"]
                self.assertEqual(holder["fencing_token"], token)

    def test_kills_under_load(self):
        """No acknowledged change is lost, whenever the server is killed. The clients keep working during all kills."""
        disk = self.folder / "disk"
        disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m", "ticketlock-test", disk], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", disk], check=True)
        store = disk / "store"
        server = self.enterContext(Server(store=f"file:{store}"))
        listen = server.grpc
        command = [binary("TICKETLOCK_BIN"), "verify", "--against", f"http://{listen}", "--seed", str(SEED)]
        command += ["--for", "1h", "--ttl", "1s", "-o", "json"]
        verify = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.addCleanup(verify.kill)
        both_sides = lambda points: [(point, side) for point in points for side in SIGNALS]
        points, starts = both_sides(ENTRIES + RESPONSES + SHUTDOWN + CLOSING), both_sides(RECOVERY)
        self.rng.shuffle(points)
        self.rng.shuffle(starts)
        started, kills = time.monotonic(), 0
        try:
            while kills < len(points) or time.monotonic() - started < KILLING_SECONDS:
                self.kill(*points[kills % len(points)], store, server)
                self.kill_during_start(*starts[kills % len(starts)], store, listen)
                entries = self.inspect_intact(store)["entries"]
                self.assertIsNone(verify.poll(), "the load has ended")
                server = self.enterContext(Server(store=f"file:{store}", listen=listen))
                kills += 1
        except AssertionError:
            # A violation that `ticketlock verify` found may be the reason.
            self.finish(verify)
            raise
        grants = self.finish(verify)
        print(f"{kills} kills under load, {kills} kills during a start, {grants} grants")
        self.assertGreater(grants, MIN_GRANTS_PER_KILL * kills)
        self.assertEqual(server.stop(), 0)
        self.assertGreater(self.inspect_intact(store)["entries"], entries)


def find_journal_thread(pid):
    """Returns the id of the thread that writes to the store."""
    for thread in pathlib.Path(f"/proc/{pid}/task").iterdir():
        if (thread / "comm").read_text().strip() == "journal":
            return thread.name
    raise AssertionError("the server has no thread named journal")
