"""Goal: a server that started before pg_restore exits, and the check for that costs a healthy server nothing."""

import re

from processes import BOUND_SECONDS, Server
from support.pauses import pause, wait_for
from support.postgres import psql

from faults.database_copies import CopyScene, health_json
from faults.probes import LARGE_METADATA, churn, is_ready, post

# One each for appends, for reads and for the periodic check.
CONNECTIONS = 3
LOCK = {"key": "k", "owner": "early", "ttl": "3600s"}


class ForkedJournalTest(CopyScene):
    def setUp(self) -> None:
        super().setUp()
        psql(self.copy, "create role app login; grant create on schema public to app")
        self.store = self.copy.replace("//postgres@", "//app@")

    def dump_used_store(self) -> None:
        """The journal must be trimmed, or pg_restore would fail on the numbers that the early server has used."""
        server = self.serve_active(self.original, LARGE_METADATA)
        self.assertIn("granted", post(server, "try-lock", {**LOCK, "owner": "old"}))
        first = "select min(number) from journal"
        wait_for(
            "a trimmed journal",
            lambda: churn(server, pairs=50) or int(psql(self.original, first)) > 300,
            0,
            timeout_seconds=120,
        )
        server.stop()
        self.dump()

    def restore_into_used_table(self) -> None:
        errors = self.restore(status=1)
        self.assertIn('relation "journal" already exists', errors)
        self.assertNotIn("duplicate key", errors)

    def expect_exit(self, server: Server) -> None:
        server.expect(r"the journal has forked: entry \d+ belongs to a different store")
        self.assertEqual(server.process.wait(BOUND_SECONDS), 1)

    def forgotten_keys(self, server: Server) -> list[str]:
        log = "\n".join(server.seen)
        return re.findall(
            r'a forgotten holder.* key="(.*)" owner="early" token=\d+', log
        )

    def backends(self) -> list[str]:
        query = "select pid from pg_stat_activity where usename = 'app' order by pid"
        return psql(self.copy, query).split()

    def wait_for_checks(self) -> None:
        """Waits for four status reports, which have the interval and the connection of the periodic check."""
        wait_for(
            "the status table",
            lambda: psql(self.copy, "select to_regclass('journal_servers')"),
        )
        # A restore adds the record of the dumped server, which never changes.
        query = "select string_agg(status, '' order by status) from journal_servers"
        reports = set()
        wait_for(
            "three checks",
            lambda: reports.add(psql(self.copy, query)) or len(reports - {""}) > 4,
            0.3,
        )

    def test_the_early_server_exits_and_restarts_on_the_restored_store(self) -> None:
        self.dump_used_store()
        early = self.serve_active(self.store)
        self.assertIn("granted", post(early, "try-lock", LOCK))
        self.restore_into_used_table()
        second = self.serve_active(self.store)

        self.expect_exit(early)
        self.assertEqual(self.forgotten_keys(early), ["k"])
        restarted = self.serve(self.store)
        restarted.expect("running as a standby")
        second.stop()
        wait_for("the failover", lambda: is_ready(restarted))
        self.assertIn("refused", post(restarted, "try-lock", LOCK))

    def test_an_early_standby_exits_instead_of_taking_over(self) -> None:
        """With its own shard count, it would miss the restored locks."""
        self.dump_used_store()
        active = self.serve_active(self.store, "--shards=1")
        standby = self.serve(self.store, "--shards=1")
        standby.expect("running as a standby")
        self.restore_into_used_table()

        self.expect_exit(active)
        self.expect_exit(standby)
        self.assertNotIn("became the active server", "\n".join(standby.seen))
        self.assertIn("refused", post(self.serve_active(self.store), "try-lock", LOCK))

    def test_a_replaced_store_is_not_adopted(self) -> None:
        """The server steps down before it sees the other store, whose entries have lower numbers."""
        self.serve_active(self.original).stop()
        row = "format('(%s, %L, %L)', number, writer, data)"
        rows = psql(self.original, f"select string_agg({row}, ',') from journal")
        last = "select max(number) from journal"
        other_last = int(psql(self.original, last))
        server = self.serve_active(self.store, "--shards=1")
        wait_for("a longer journal", lambda: int(psql(self.copy, last)) > other_last)

        self.assertIn("granted", post(server, "try-lock", LOCK))
        short = {**LOCK, "key": "short", "ttl": "3s"}
        self.assertIn("granted", post(server, "try-lock", short))

        psql(self.copy, "delete from journal")
        server.expect("stepped down")
        # The short lease expires while the table is empty.
        pause(3)
        psql(self.copy, f"insert into journal (number, writer, data) values {rows}")
        self.expect_exit(server)
        self.assertEqual(self.forgotten_keys(server), ["k"])
        self.assertNotIn("pause", "\n".join(server.seen))

    def test_a_failed_read_changes_nothing(self) -> None:
        self.dump_used_store()
        server = self.serve_active(self.store)
        self.wait_for_checks()
        backends = self.backends()

        # Of all the statements of an active server, only the check reads the `data` column.
        revoke = "revoke select on journal from app"
        grant = "grant select (number, writer) on journal to app"
        psql(self.copy, f"begin; {revoke}; {grant}; commit")
        self.restore_into_used_table()
        self.wait_for_checks()

        self.assertIn("granted", post(server, "try-lock", LOCK))
        kinds = [it["kind"] for it in health_json(server.grpc)["warnings"]]
        self.assertNotIn("maintenance_failed", kinds)
        self.assertEqual(self.backends(), backends)

        psql(self.copy, "grant select on journal to app")
        self.expect_exit(server)
        self.assertNotIn("stepped down", "\n".join(server.seen))

    def test_the_check_needs_no_additional_connection(self) -> None:
        self.dump_used_store()
        server = self.serve_active(self.store)
        self.wait_for_checks()
        backends = self.backends()
        self.assertEqual(len(backends), CONNECTIONS)

        psql(self.copy, f"alter role app connection limit {CONNECTIONS}")
        self.wait_for_checks()
        self.assertEqual(self.backends(), backends)
        self.restore_into_used_table()
        self.expect_exit(server)
