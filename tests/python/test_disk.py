"""Tests the file store of a real server on a full disk, and after a failed write or sync.

The tests need root, to mount a small file system in memory, and strace, to make one system call of the server fail.
"""

import pathlib
import subprocess
import tempfile
import time
import unittest

from processes import BOUND_SECONDS, Server, binary

UNAVAILABLE = 69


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

    def test_a_full_disk_only_refuses_new_locks(self):
        """While another program fills the disk, locks can be renewed and released, also after a restart. New locks are refused, and none is
        lost.
        """
        disk = self.directory() / "disk"
        disk.mkdir()
        mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "ticketlock-test", disk], check=False)
        self.assertEqual(mounted.returncode, 0, "this test needs root, to mount a small file system")
        self.addCleanup(subprocess.run, ["umount", disk], check=True)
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
                self.assertIn("the store of the server is full", output)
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
        trace = self.directory() / "trace"
        strace = ["strace", "-f", "-qq", "-o", trace, "-e", f"trace={call}"]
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
        server.expect(f"the store failed: .*{message}.*nothing is acknowledged any more")
        self.assertEqual(server.process.wait(BOUND_SECONDS), 1)
        server = self.serve(store)
        recovered = keys(server)
        self.assertLessEqual(acquired, recovered, "acknowledged locks are lost")
        self.assertLessEqual(len(recovered - acquired), 1, "there are more locks than requests")
        self.assertEqual(server.stop(), 0)

    def test_the_server_exits_after_a_failed_sync(self):
        self.check_failed_call("fdatasync", 60, "flushing data")

    def test_the_server_exits_if_a_sync_finds_no_space(self):
        """Some file systems only report a full disk when they sync. Earlier writes may be lost then, as after any failed sync."""
        self.check_failed_call("fdatasync", 60, "flushing data", "ENOSPC")

    def test_the_server_exits_after_a_failed_write(self):
        # The write can belong to the database or to the file with the number of the last entry.
        self.check_failed_call("pwrite64", 400, "(writing to disk|Input/output error)")
