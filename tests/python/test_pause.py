"""Pauses whole processes with SIGSTOP and SIGCONT, for less and more time than a lease."""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import unittest

import stubs
from processes import BOUND_SECONDS, Server, binary

DEMO = stubs.ROOT / "examples" / "fencing" / "demo.py"
TTL_SECONDS = 1.0
PAUSES = 5
# The number of grants that must be exceeded, so that the pauses happen under load.
MIN_GRANTS = 300


class PauseTest(unittest.TestCase):
    def verify_with_pauses(self, paused):
        """Runs `ticketlock verify` on a server with the file store, and pauses one of the two several times."""
        seed = 8476
        print(f"seed {seed}")
        rng = random.Random(seed)
        folder = self.enterContext(tempfile.TemporaryDirectory(prefix="ticketlock-pause-"))
        server = self.enterContext(Server(store=f"file:{folder}/store"))
        command = [binary("TICKETLOCK_BIN"), "verify", "--against", f"http://{server.grpc}", "--seed", str(seed)]
        command += ["--for", "20s", "--ttl", f"{TTL_SECONDS}s", "-o", "json"]
        verify = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.addCleanup(verify.kill)
        pid = server.process.pid if paused == "server" else verify.pid
        # These pauses determine the duration of the faults. The test does not rely on them to wait for an event.
        pause = threading.Event()
        for _ in range(PAUSES):
            pause.wait(1)
            os.kill(pid, signal.SIGSTOP)
            pause.wait(rng.uniform(0.5, 3) * TTL_SECONDS)
            os.kill(pid, signal.SIGCONT)
        report, errors = verify.communicate(timeout=BOUND_SECONDS * 2)
        self.assertEqual(verify.returncode, 0, errors)
        self.assertGreater(json.loads(report)["grants"], MIN_GRANTS)

    def test_a_paused_server_keeps_its_guarantees(self):
        """After the pause, clients can still renew leases that became due meanwhile, and no client is overtaken."""
        self.verify_with_pauses("server")

    def test_paused_clients_notice_that_their_leases_are_over(self):
        """A client that was paused for longer than its lease does not consider a lock as held that another client may hold."""
        self.verify_with_pauses("client")

    def test_fencing_prevents_lost_updates_after_a_pause(self):
        """In the fencing example, each paused writer causes a lost update without fencing, and none does with fencing."""
        command = [sys.executable, DEMO, "--rounds", "5", "--ticketlock", binary("TICKETLOCK_BIN")]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, timeout=120)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("fencing off: 5 stalled writers, 5 updates lost", done.stdout)
        self.assertIn("fencing on: 5 stalled writers, 0 updates lost, 5 stale writes refused", done.stdout)
