"""Tests the file store of a real server on a full disk, and after a failed write or sync.

The tests need root, to mount a small file system in memory, and strace, to make one system call of the server fail.
"""

import pathlib
import re
import subprocess
import tempfile
import time
import unittest

from processes import BOUND_SECONDS, Server, binary

UNAVAILABLE = 69
LOG = "journal.db-wal"
# The server syncs the log itself. The second text is that of SQLite, which syncs during a checkpoint.
FAILED_SYNC = "(failed to fsync|flushing data)"
# Calls in the output of strace: a write with its offset and length, and a sync with its result.
WRITE = re.compile(r"pwrite64\(.*, (\d+)\) += (\d+)$")
SYNC = re.compile(r"sync\(\d+\) += (-1|0)")


def ticketlock(server, *arguments):
    """Runs a command of `ticketlock`. Returns its exit status and output."""
    command = [binary("TICKETLOCK_BIN"), *arguments, "--endpoint", f"http://{server.grpc}"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=BOUND_SECONDS)
    return done.returncode, done.stdout.strip()


def lock(server, key):
    return ticketlock(server, "lock", key, "--detach", "--ttl", "2m", "--no-wait")


def keys(server):
    status, listed = ticketlock(server, "ls", "-o", "json")
    assert status == 0, listed
    return {line.split('"key":"', 1)[1].split('"', 1)[0] for line in listed.splitlines()}


class TracedFile:
    """Follows the writes and syncs of servers to one file, to find out which of its bytes the disk lacks.

    After a failed sync, Linux keeps the data in its cache, but no later sync stores it unless it is written again.
    """

    def __init__(self, path, trace):
        self.path = path
        self.trace = trace

    def strace(self, fault=None, all_threads=True):
        """Returns the prefix for the command of a server. The first thread opens the store, and another one appends the entries."""
        command = ["strace", "-D", "-qq", "-A", "-o", self.trace, "-P", self.path, "-e", "trace=pwrite64,fsync,fdatasync"]
        if all_threads:
            command.append("-f")
        if fault:
            command += ["-e", f"inject={fault}"]
        return [*command, "--"]

    def lost_offsets(self):
        written = set()
        lost = set()
        for line in self.trace.read_text().splitlines():
            if write := WRITE.search(line):
                offset, length = map(int, write.groups())
                written.update(range(offset, offset + length))
            elif sync := SYNC.search(line):
                if sync.group(1) == "0":
                    lost -= written
                else:
                    lost |= written
                written.clear()
        return lost

    def lose_power(self):
        """Replaces the bytes that the disk lacks with zeros."""
        content = bytearray(self.path.read_bytes())
        for offset in self.lost_offsets():
            content[offset] = 0
        self.path.write_bytes(content)


class DiskTest(unittest.TestCase):
    def directory(self):
        directory = tempfile.TemporaryDirectory(prefix="ticketlock-disk-")
        self.addCleanup(directory.cleanup)
        return pathlib.Path(directory.name)

    def serve(self, store, prefix=()):
        server = Server(store=f"file:{store}", prefix=prefix)
        self.addCleanup(server.stop)
        return server

    def wait_until(self, condition, message):
        end = time.monotonic() + BOUND_SECONDS
        while not condition():
            self.assertLess(time.monotonic(), end, message)

    def mount_disk(self, size):
        disk = self.directory() / "disk"
        disk.mkdir()
        mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "ticketlock-test", disk], check=False)
        self.assertEqual(mounted.returncode, 0, "this test needs root, to mount a small file system")
        self.addCleanup(subprocess.run, ["umount", disk], check=True)
        return disk

    def largest_log(self, disk_size, prefix=()):
        """Writes at least 20,000 entries, which must all succeed. Returns the size of the log in MiB."""
        store = self.mount_disk(disk_size) / "store"
        server = self.serve(store, prefix=list(prefix))
        while int.from_bytes((store / "progress").read_bytes()[:8], "little") < 20_000:
            status, output = ticketlock(server, "bench", "pairs", "--workers", "1", "--duration", "1s")
            self.assertEqual(status, 0, output)
        self.assertEqual(lock(server, "later")[0], 0)
        size = (store / LOG).stat().st_size / 2**20
        self.assertEqual(server.stop(), 0)
        return size

    def test_the_log_stays_small_on_a_small_disk(self):
        self.assertLess(self.largest_log("24m"), 5)

    def test_the_log_stays_small_under_a_quota(self):
        """The first allocation is that of the reserve."""
        strace = ["strace", "-D", "-f", "-qq", "--seccomp-bpf", "-o", self.directory() / "trace", "-e", "trace=fallocate"]
        self.assertLess(self.largest_log("1g", [*strace, "-e", "inject=fallocate:error=EDQUOT:when=2+", "--"]), 5)

    def test_the_log_has_a_limit_on_a_large_disk(self):
        self.assertAlmostEqual(self.largest_log("1g"), 32, delta=1)

    def test_a_full_disk_only_refuses_new_locks(self):
        """While another program fills the disk, locks can be renewed and released, also after a restart. New locks are refused, and none is
        lost.
        """
        disk = self.mount_disk("32m")
        server = self.serve(disk / "store")
        tokens = {}
        for key in ("kept", "released"):
            status, tokens[key] = lock(server, key)
            self.assertEqual(status, 0, tokens[key])
        filler = disk / "filler"
        fill = subprocess.Popen(["sh", "-c", 'while :; do cat /dev/zero >> "$0"; done', filler], stderr=subprocess.DEVNULL)
        self.addCleanup(fill.wait)
        self.addCleanup(fill.kill)

        acquired = []

        def is_refused():
            status, output = lock(server, f"new {len(acquired)}")
            if status == 0:
                acquired.append(f"new {len(acquired)}")
                return False
            self.assertEqual(status, UNAVAILABLE, output)
            if "STORE_UNAVAILABLE" not in output:
                self.assertIn("the server's store is full", output)
            return True

        self.wait_until(is_refused, "the disk is full, but new locks are still granted")
        server.expect("the store is full")
        renew = lambda key: ticketlock(server, "renew", key, "--token", tokens[key])[0] == 0
        self.wait_until(lambda: renew("kept"), "the lock cannot be renewed on a full disk")
        self.assertEqual(server.stop(), 0)
        server = self.serve(disk / "store")
        self.wait_until(lambda: renew("kept"), "the lock cannot be renewed after a restart on a full disk")
        server.process.kill()
        server.process.wait()
        server = self.serve(disk / "store")
        unlock = lambda key: ticketlock(server, "unlock", key, "--token", tokens[key])[0] == 0
        self.wait_until(lambda: unlock("released"), "the lock cannot be released on a full disk")
        self.assertEqual(lock(server, "another")[0], UNAVAILABLE)

        fill.kill()
        fill.wait()
        filler.unlink()
        self.wait_until(lambda: lock(server, "later")[0] == 0, "there is space again, but new locks are still refused")
        self.assertEqual(keys(server), {"kept", "later", *acquired})
        self.assertEqual(server.stop(), 0)
        server = self.serve(disk / "store")
        self.assertEqual(keys(server), {"kept", "later", *acquired}, "after a restart")
        self.assertTrue(renew("kept"), "the token is not valid after a restart")
        self.assertEqual(server.stop(), 0)

    def test_a_reached_quota_is_a_full_disk(self) -> None:
        """The server continues after a write has failed with EDQUOT, and keeps all acknowledged locks."""
        store = self.directory() / "store"
        # Create the store first, because that takes hundreds of writes.
        self.assertEqual(self.serve(store).stop(), 0)
        strace = ["strace", "-D", "-f", "-qq", "-o", self.directory() / "trace", "-e", "inject=pwrite64:error=EDQUOT:when=200..203"]
        server = self.serve(store, prefix=[*strace, "-e", "trace=pwrite64", "--"])
        acquired = {key for key in map(str, range(80)) if lock(server, key)[0] == 0}
        server.expect("the store is full")
        self.wait_until(lambda: lock(server, "later")[0] == 0, "there is space again, but new locks are still refused")
        self.assertEqual(server.stop(), 0)
        self.assertLessEqual(acquired, keys(self.serve(store)))

    def check_failed_call(self, call, when, message, error="EIO"):
        """Makes one system call of the server fail. The server must exit with a message, and keep all acknowledged locks."""
        store = self.directory() / "store"
        self.assertEqual(self.serve(store).stop(), 0)
        trace = self.directory() / "trace"
        # Only the log, because the server tolerates a failure to save its active time.
        strace = ["strace", "-f", "-qq", "-o", trace, "-P", store / LOG, "-e", f"trace={call}"]
        strace += ["-e", f"inject={call}:error={error}:when={when}"]
        server = self.serve(store, prefix=[*strace, "--"])
        acquired = set()
        for number in range(1_000):
            key = f"key {number}"
            status, output = lock(server, key)
            if status != 0:
                self.assertEqual(status, UNAVAILABLE, output)
                break
            acquired.add(key)
        self.assertGreater(len(acquired), 0)
        server.expect(f"the store failed: .*{message}.*cannot commit any more changes")
        self.assertEqual(server.process.wait(BOUND_SECONDS), 1)
        server = self.serve(store)
        recovered = keys(server)
        self.assertLessEqual(acquired, recovered, "acknowledged locks are lost")
        self.assertLessEqual(len(recovered - acquired), 1, "there are more locks than requests")
        self.assertEqual(server.stop(), 0)

    def test_the_server_exits_after_a_failed_sync(self):
        self.check_failed_call("fdatasync", 60, FAILED_SYNC)

    def test_the_server_exits_if_a_sync_finds_no_space(self):
        """Some file systems only report a full disk when they sync. Earlier writes may be lost then, as after any failed sync."""
        self.check_failed_call("fdatasync", 60, FAILED_SYNC, "ENOSPC")

    def test_the_server_exits_after_a_failed_write(self):
        # The write can be SQLite's, or the one that extends the log.
        # 778 is SQLITE_IOERR_WRITE.
        self.check_failed_call("pwrite64", 400, "(778: disk I/O error|Input/output error)")

    def fail_a_sync_of_the_log(self, store):
        """Runs a server until a sync fails. Returns the log and the acknowledged locks."""
        log = TracedFile(store / LOG, self.directory() / "trace")
        server = self.serve(store, prefix=log.strace("fdatasync:error=EIO:when=50+"))
        acquired = set()
        for key in map(str, range(100)):
            if lock(server, key)[0] != 0:
                break
            acquired.add(key)
        self.assertEqual(server.process.wait(BOUND_SECONDS), 1)
        server.stop()
        self.assertTrue(log.lost_offsets(), "no sync has failed")
        return log, acquired

    def check_power_loss(self, server, log, acquired):
        """Acquires another lock. All locks must survive a power loss."""
        self.assertEqual(lock(server, "later")[0], 0)
        server.process.kill()
        server.stop()
        log.lose_power()
        self.assertLessEqual({"later", *acquired}, keys(self.serve(log.path.parent)))

    def test_a_power_loss_after_a_failed_sync_loses_no_lock(self):
        """The restarted server reads an entry that the disk lacks. SQLite would ignore all entries behind this gap."""
        store = self.directory() / "store"
        log, acquired = self.fail_a_sync_of_the_log(store)
        self.check_power_loss(self.serve(store, prefix=log.strace()), log, acquired)

    def test_the_server_does_not_start_while_syncs_fail(self):
        store = self.directory() / "store"
        log, acquired = self.fail_a_sync_of_the_log(store)
        with self.assertRaisesRegex(AssertionError, f"failed to fsync {LOG}"):
            self.serve(store, prefix=log.strace("fdatasync:error=EIO:when=1", all_threads=False))
        self.check_power_loss(self.serve(store, prefix=log.strace()), log, acquired)

    def test_the_server_starts_on_a_full_disk_after_a_failed_sync(self):
        """Some file systems need free space even to overwrite data."""
        store = self.directory() / "store"
        log, acquired = self.fail_a_sync_of_the_log(store)
        server = self.serve(store, prefix=log.strace("pwrite64:error=ENOSPC:when=1", all_threads=False))
        self.wait_until(lambda: lock(server, "first")[0] == 0, "there is space again, but new locks are still refused")
        self.check_power_loss(server, log, acquired)

    def test_a_failed_sync_of_a_checkpoint_loses_no_lock(self):
        """The log must stay until a later checkpoint has written the same pages again."""
        store = self.directory() / "store"
        self.assertEqual(self.serve(store).stop(), 0)
        database = TracedFile(store / "journal.db", self.directory() / "trace")
        server = self.serve(store, prefix=database.strace("fdatasync:error=EIO"))
        self.assertEqual(lock(server, "kept")[0], 0)
        server.stop()
        self.assertTrue(database.lost_offsets(), "no sync has failed")
        self.assertEqual(self.serve(store, prefix=database.strace()).stop(), 0)
        database.lose_power()
        self.assertEqual(keys(self.serve(store)), {"kept"})
