"""Two servers keep their locks and queues behind PgBouncer, with the settings of the manual. `make test-databases` runs this."""

import json
import subprocess
import tempfile
import unittest
from pathlib import Path
from urllib.parse import urlsplit

from processes import BOUND_SECONDS, Child, Server, binary, free_port
from support.commands import run
from support.paths import TARGET
from support.postgres import ENVIRONMENT, empty_postgres, psql, without_root

UNPACKED = TARGET / "tools/pgbouncer/usr"
SETTINGS = """[databases]
locks = host=127.0.0.1 port={database_port} user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = session
server_login_retry = 1
"""


class PgBouncerTest(unittest.TestCase):
    def setUp(self) -> None:
        self.database = self.enterContext(empty_postgres())
        psql(self.database, "CREATE DATABASE locks")

        port = free_port()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.settings = Path(folder, "pgbouncer.ini")
        self.settings.write_text(
            SETTINGS.format(database_port=urlsplit(self.database).port, port=port)
        )
        self.pooler = self.start_pooler()

        store = f"postgres://postgres@127.0.0.1:{port}/locks"
        self.servers = [self.enterContext(Server(store=store)) for _ in range(2)]
        endpoints = ",".join(f"http://{server.grpc}" for server in self.servers)
        self.variables = {"PATH": ENVIRONMENT["PATH"], "TICKETLOCK_ENDPOINT": endpoints}

        self.holder = self.start_job("echo holding; read -r line")
        self.holder.expect("^holding")
        self.waiter = self.start_job("true")
        self.waiter.expect("waiting for")
        self.first_tickets = self.tickets()

    def start_pooler(self) -> Child:
        libraries = ":".join(map(str, UNPACKED.glob("lib/*-linux-gnu")))
        command = [*without_root(), UNPACKED / "sbin/pgbouncer", self.settings]
        pooler = Child(*command, env=ENVIRONMENT | {"LD_LIBRARY_PATH": libraries})
        self.enterContext(pooler).expect("process up")
        return pooler

    def start_job(self, script: str) -> Child:
        command = [binary("TICKETLOCK_BIN"), "lock", "job", "--", "sh", "-c", script]
        job = Child(*command, env=self.variables, stdin=subprocess.PIPE)
        self.enterContext(job)
        assert job.process.stdin is not None
        self.addCleanup(job.process.stdin.close)
        return job

    def ticketlock(self, arguments: str) -> str:
        return run(
            binary("TICKETLOCK_BIN"), *arguments.split(), env=self.variables
        ).stdout

    def tickets(self) -> list[str]:
        lock = json.loads(self.ticketlock("show job -o json"))
        return [request["ticket"] for request in lock["holders"] + lock["waiters"]]

    def check_jobs_continue(self) -> None:
        # This waits until a server can write again.
        self.ticketlock("lock other -- true")
        self.assertEqual(self.tickets(), self.first_tickets)

        print(file=self.holder.process.stdin, flush=True)
        for job in self.holder, self.waiter:
            self.assertEqual(job.process.wait(BOUND_SECONDS), 0)

    def test_the_standby_takes_over(self) -> None:
        serving = self.ticketlock("health").splitlines()[0]
        (active,) = (server for server in self.servers if server.grpc in serving)
        active.process.kill()
        self.check_jobs_continue()

    def test_pgbouncer_restarts(self) -> None:
        self.pooler.process.kill()
        self.pooler.stop()
        self.start_pooler()
        self.check_jobs_continue()

    def test_the_database_ends_its_connections_and_refuses_logins(self) -> None:
        psql(
            self.database,
            """ALTER DATABASE locks ALLOW_CONNECTIONS false;
            SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'locks'""",
        )
        self.pooler.expect("not currently accepting connections")
        psql(self.database, "ALTER DATABASE locks ALLOW_CONNECTIONS true")
        self.check_jobs_continue()
