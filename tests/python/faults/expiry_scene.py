"""Servers whose wall clock a test can move forward, and a job that must keep its lock meanwhile."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path

from processes import BOUND_SECONDS, Child, Server, binary
from support.clocks import Clock
from support.commands import run
from support.pauses import wait_for
from support.postgres import ENVIRONMENT

from faults.probes import is_ready

HOUR = 60 * 60
DAY = 24 * HOUR
LOG_FILTER = "--log=info,ticketlock::store::login_probe=debug"
# Matches the result of an hourly test login.
LOGIN_RESULT = "hourly test login .*|A test login to the database failed.*"


def warnings_of(server: Server) -> dict[str, str]:
    """Returns the messages by kind."""
    health = ["health", f"--endpoint=http://{server.grpc}", "--output=json"]
    report = json.loads(run(binary("TICKETLOCK_BIN"), *health).stdout)
    warnings = report["endpoints"][0]["warnings"]
    # A busy test machine causes these.
    ignored = "slow_commits", "hanging_commit"
    return {it["kind"]: it["message"] for it in warnings if it["kind"] not in ignored}


class ExpiryScene(unittest.TestCase):
    def start_clock(self) -> None:
        self.offset_seconds = 0
        clock_folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.clock = Clock(clock_folder, 0, wall_only=True)

    def advance(self, seconds: int) -> None:
        self.offset_seconds += seconds
        self.clock.set_offset(self.offset_seconds)

    def start_server(self, store: str) -> Server:
        server = Server(LOG_FILTER, store=store, prefix=self.clock.prefix)
        return self.enterContext(server)

    def start_active(self, store: str) -> Server:
        """Starts a server, and a job that holds a lock on it."""
        server = self.start_server(store)
        wait_for("the server is active", lambda: is_ready(server))
        command = [binary("TICKETLOCK_BIN"), "lock", f"--endpoint=http://{server.grpc}"]
        command += ["job", "--", "sh", "-c", "echo holding; read -r line"]
        variables = {"PATH": ENVIRONMENT["PATH"]}
        self.holder = Child(*command, env=variables, stdin=subprocess.PIPE)
        self.enterContext(self.holder).expect("^holding")
        assert self.holder.process.stdin is not None
        self.addCleanup(self.holder.process.stdin.close)
        return server

    def next_login(self, server: Server, seconds: int = HOUR) -> str:
        """Lets time pass, and returns the log line about the test login."""
        self.advance(seconds)
        return server.expect(LOGIN_RESULT)[0]

    def check_undisturbed(self, server: Server) -> None:
        """Checks that the server has no warning and has stayed active, and that the job still has its lock."""
        wait_for("the end of all warnings", lambda: not warnings_of(server))
        print(file=self.holder.process.stdin, flush=True)
        self.assertEqual(self.holder.process.wait(BOUND_SECONDS), 0)
        server.process.terminate()
        server.expect("stopping")
        self.assertNotIn("stepped down", "\n".join(server.seen))

    def check_never_warned(self, server: Server) -> None:
        self.check_undisturbed(server)
        self.assertNotIn("maintenance_failed", "\n".join(server.seen))
