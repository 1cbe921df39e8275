"""Jumps of the wall clock do not affect leases, because the server measures them with its monotonic clock.

The test changes the wall clock of a real server with libfaketime. It fails if the package faketime is not installed.
"""

import glob
import json
import os
import pathlib
import subprocess
import tempfile
import time
import unittest

from processes import BOUND_SECONDS, Server, binary

JUMPS = 50
OFFSETS = ["+3600", "-3600", "+86400", "-86400", "+1", "+0"]
# The time between the server's reading of its clock and its use, on a busy machine.
TOLERANCE_SECONDS = 1.0
# The time by which a busy server may be late with the end of a lease.
LATE_SECONDS = 10.0


class ClockTest(unittest.TestCase):
    def setUp(self):
        found = glob.glob("/usr/lib/*/faketime/libfaketime.so.1")
        self.assertTrue(found, "libfaketime is missing: install the package faketime")
        directory = tempfile.TemporaryDirectory(prefix="ticketlock-clock-")
        self.addCleanup(directory.cleanup)
        self.offset = pathlib.Path(directory.name) / "offset"
        self.set_clock("+0")
        fake = {
            "LD_PRELOAD": found[0],
            "FAKETIME_TIMESTAMP_FILE": str(self.offset),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        prefix = ["env", *(f"{name}={value}" for name, value in fake.items())]
        store = f"file:{directory.name}/store"
        self.server = Server(store=store, prefix=prefix)
        self.addCleanup(self.server.stop)

    def set_clock(self, offset):
        """Sets the offset of the server's wall clock. The file is renamed, so that the server never reads a partial value."""
        new = self.offset.with_suffix(".new")
        new.write_text(offset + "\n", encoding="ascii")
        os.replace(new, self.offset)

    def ticketlock(self, *arguments):
        command = [binary("TICKETLOCK_BIN"), *arguments, "--endpoint", f"http://{self.server.grpc}"]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=BOUND_SECONDS, check=True)
        return done.stdout

    def holders(self, key):
        return json.loads(self.ticketlock("show", key, "-o", "json"))["holders"]

    def test_leases_run_on_while_the_wall_clock_jumps(self):
        """During 50 jumps of up to a day, the rest of a lease only shrinks by the time that has passed."""
        started = time.monotonic()
        self.ticketlock("lock", "long", "--detach", "--ttl", "10m")
        granted = time.monotonic()
        for jump in range(JUMPS):
            self.set_clock(OFFSETS[jump % len(OFFSETS)])
            # The readings before and after both commands enclose the age of the lease, however long the commands take.
            age_min = time.monotonic() - granted
            (holder,) = self.holders("long")
            age_max = time.monotonic() - started
            age = 600 - holder["lease_left_ms"] / 1000
            self.assertGreaterEqual(age, age_min - TOLERANCE_SECONDS)
            self.assertLessEqual(age, age_max + TOLERANCE_SECONDS)

    def test_leases_end_on_time_after_a_jump(self):
        """A lease ends neither early after a jump forward, nor late after a jump back."""
        for offset in ("+86400", "-86400"):
            started = time.monotonic()
            self.ticketlock("lock", f"key {offset}", "--detach", "--ttl", "2s")
            granted = time.monotonic()
            self.set_clock(offset)
            asked = time.monotonic()
            while self.holders(f"key {offset}"):
                self.assertLess(asked - granted, 2 + LATE_SECONDS, "the lease ended too late")
                asked = time.monotonic()
            elapsed = time.monotonic() - started
            self.assertGreater(elapsed, 2, "the lease ended too early")
