"""Goal: the reported durability of PostgreSQL never improves because replication breaks, and ignores backups and CDC.

The server's role has no privileges beyond its table, so it cannot see the state of WAL senders.
"""

import tempfile
import unittest
from pathlib import Path

from processes import Child, Server
from support.commands import run
from support.pauses import wait_for
from support.postgres import (
    ENVIRONMENT,
    POSTGRES,
    empty_postgres,
    psql,
    running_postgres,
    without_root,
)

from faults.probes import fetch, readyz

ASYNCHRONOUS = "asynchronous replication"


class DurabilityReportTest(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # A backup's checkpoint must not remove the WAL that a concurrent backup is about to reserve.
        options = ["--wal-level=logical", "--wal-keep-size=1GB"]
        options.append("--shared-preload-libraries=pg_stat_statements")
        self.admin = self.enterContext(empty_postgres(*options))
        psql(self.admin, "create role app login; grant create on schema public to app")

    def serve(self):
        return self.enterContext(
            Server(store=self.admin.replace("//postgres@", "//app@"))
        )

    def client(self, program, *options):
        return [*without_root(), POSTGRES / program, *options]

    def replica(self):
        data = self.folder / "replica"
        options = ["-R", "--no-sync", "--checkpoint=fast", "-D", data, "-d", self.admin]
        run(*self.client("pg_basebackup", *options), env=ENVIRONMENT)
        return running_postgres(data)

    def wait_for_senders(self, count):
        query = "select count(*) from pg_stat_replication"
        wait_for(f"{count} WAL senders", lambda: psql(self.admin, query) == str(count))

    def report_after_next_check(self, server):
        """Waits for the start of two checks, so that one has seen the present state and was published."""
        # pg_stat_activity would miss checks, because other queries follow on the same connection.
        psql(self.admin, "create extension pg_stat_statements")
        query = "select sum(calls) from pg_stat_statements where query ~ '^select current_setting.* <> '"
        earlier = int(psql(self.admin, query))
        wait_for("two more checks", lambda: int(psql(self.admin, query)) >= earlier + 2)
        return readyz(server)

    def set_synchronous_standbys(self, names):
        psql(
            self.admin,
            f"alter system set synchronous_standby_names = '{names}'; select pg_reload_conf()",
        )

    def test_a_stopped_replica_is_remembered_until_replication_is_synchronous(self):
        server = self.serve()
        with self.replica():
            wait_for("the replica is reported", lambda: ASYNCHRONOUS in readyz(server))
        self.wait_for_senders(0)
        self.assertIn(ASYNCHRONOUS, self.report_after_next_check(server))
        self.assertIn(ASYNCHRONOUS, fetch(server.http, "/metrics"))

        with running_postgres(self.folder / "replica"):
            self.set_synchronous_standbys("*")
            wait_for("the new report", lambda: ": synchronous" in readyz(server))
            self.set_synchronous_standbys("")

    def test_a_permanent_slot_stands_for_a_disconnected_replica(self):
        psql(self.admin, "select pg_create_physical_replication_slot('replica')")
        self.assertIn(ASYNCHRONOUS, readyz(self.serve()))

    def test_backups_and_logical_senders_are_no_replicas(self):
        for name in ("", "nightly"):
            options = [
                "--max-rate=32k",
                "--checkpoint=fast",
                "-D",
                self.folder / f"backup-{name}",
                "-d",
                self.admin,
            ]
            environment = {**ENVIRONMENT, "PGAPPNAME": name} if name else ENVIRONMENT
            self.enterContext(
                Child(*self.client("pg_basebackup", *options), env=environment)
            )
        options = [
            "--slot=cdc",
            "--create-slot",
            "--start",
            "--no-loop",
            "--file=/dev/null",
            "-d",
            self.admin,
        ]
        self.enterContext(
            Child(*self.client("pg_recvlogical", *options), env=ENVIRONMENT)
        )
        # pg_basebackup's WAL streamer outlives it, and PostgreSQL would wait for that.
        self.addCleanup(
            psql,
            self.admin,
            "select pg_terminate_backend(pid) from pg_stat_replication",
        )
        self.wait_for_senders(5)
        slots = "select count(*) from pg_replication_slots where active"
        wait_for("all slots are in use", lambda: psql(self.admin, slots) == "3")

        self.assertIn(": synchronous", readyz(self.serve()))

    def test_the_additional_views_are_optional(self):
        psql(
            self.admin,
            "revoke select on pg_replication_slots, pg_stat_activity from public",
        )
        server = self.serve()
        self.assertIn(": synchronous", readyz(server))
        with self.replica():
            wait_for("the replica is reported", lambda: ASYNCHRONOUS in readyz(server))
