"""Goal: a background task that keeps failing raises a warning, which ends once the cause is fixed."""

import shutil
import tempfile
import unittest
from pathlib import Path

from processes import Server, binary
from support.commands import run
from support.pauses import pause, wait_for
from support.postgres import empty_postgres, psql

from faults.probes import (
    LARGE_METADATA,
    MAINTENANCE_WARNING,
    churn,
    is_ready,
    metric,
    post,
    readyz,
)


class WarningScene(unittest.TestCase):
    def expect_warning(self, server, text):
        server.expect(f"{text}.*maintenance_failed")
        self.assertIn(text, readyz(server))
        self.assertTrue(is_ready(server))
        self.assertEqual(metric(server, MAINTENANCE_WARNING), 1)


class TrimTest(WarningScene):
    def setUp(self):
        self.admin = self.enterContext(empty_postgres())
        Server(store=self.admin).stop()
        psql(
            self.admin,
            "create role app login; grant select, insert, update, delete on journal to app",
        )

    def serve(self):
        server = self.enterContext(
            Server(LARGE_METADATA, store=self.admin.replace("//postgres@", "//app@"))
        )
        wait_for("the server is active", lambda: is_ready(server))
        return server

    def churn_until(self, server, expected, condition):
        wait_for(expected, lambda: churn(server, pairs=50) or condition(), 0)

    def is_trimmed(self):
        return psql(self.admin, "select min(number) from journal") != "0"

    def test_trimming_needs_no_access_to_set_config(self):
        psql(self.admin, "revoke execute on function set_config from public")
        server = self.serve()
        self.churn_until(server, "old entries are deleted", self.is_trimmed)
        self.assertEqual(metric(server, MAINTENANCE_WARNING), 0)

    def check_failing_trim(self, cause, fix):
        psql(self.admin, cause)
        server = self.serve()
        self.churn_until(
            server, "the warning", lambda: metric(server, MAINTENANCE_WARNING)
        )
        self.expect_warning(server, "Deleting old journal entries failed")

        psql(self.admin, fix)
        self.churn_until(
            server, "its end", lambda: not metric(server, MAINTENANCE_WARNING)
        )
        self.assertTrue(self.is_trimmed())

    def test_a_missing_privilege(self):
        self.check_failing_trim(
            "revoke delete on journal from app", "grant delete on journal to app"
        )

    def test_rows_that_are_silently_skipped(self):
        policies = """
            alter table journal enable row level security;
            create policy everything on journal using (true);
            create policy no_deletes on journal as restrictive for delete using (false);
        """
        self.check_failing_trim(policies, "drop policy no_deletes on journal")


class AuditLogTest(WarningScene):
    def test_a_missing_directory_is_reported_before_an_operator_needs_it(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory())) / "audit"
        directory.mkdir()
        server = self.enterContext(Server(f"--audit-log={directory}/log"))
        run(binary("TICKETLOCK_BIN"), "health", f"--endpoint=http://{server.grpc}")

        directory.rmdir()
        self.expect_warning(server, "The audit log is not writable")
        directory.mkdir()
        server.expect("warning ended")

    def test_a_full_disk_is_reported_after_a_write(self):
        server = self.enterContext(Server("--audit-log=/dev/full"))
        freeze = [
            "freeze",
            "deploy/",
            "--for=1m",
            "--reason=test",
            f"--endpoint=http://{server.grpc}",
        ]
        self.assertIn(
            "audit log", run(binary("TICKETLOCK_BIN"), *freeze, status=None).stderr
        )
        self.expect_warning(server, "The audit log is not writable")


class DataDirectoryTest(WarningScene):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.directory = self.folder / "store"
        self.store = f"file:{self.directory}"

    def try_lock(self, server, key):
        return post(server, "try-lock", {"key": key, "owner": "test", "ttl": "600s"})

    def check_deletion_and_remedy(self, *flags):
        server = self.enterContext(Server(*flags, store=self.store))
        self.assertIn("granted", self.try_lock(server, "before"))
        # The server recreates its admin socket, so the directory may not stay empty.
        shutil.rmtree(self.directory, ignore_errors=True)
        self.expect_warning(server, "The store's files were deleted")
        self.assertIn("granted", self.try_lock(server, "after"))

        self.directory.mkdir(mode=0o700, exist_ok=True)
        wait_for("the admin socket", (self.directory / "admin.sock").exists)
        backup = self.folder / "backup"
        endpoint = f"--endpoint=http://{server.grpc}"
        run(binary("TICKETLOCK_BIN"), "backup", endpoint, backup)
        self.assertEqual(metric(server, MAINTENANCE_WARNING), 1)
        self.assertEqual(server.stop(), 0)
        run(binary("TICKETLOCK_BIN"), "restore", backup, self.store)

        with Server(*flags, store=self.store) as restored:
            endpoint = f"--endpoint=http://{restored.grpc}"
            run(binary("TICKETLOCK_BIN"), "end-pause", endpoint, "--reason=restored")
            for key in "before", "after":
                self.assertIn("refused", self.try_lock(restored, key))
            self.assertEqual(metric(restored, MAINTENANCE_WARNING), 0)

    def test_a_deleted_store_is_reported_and_can_be_saved(self):
        self.check_deletion_and_remedy()

    def test_the_same_with_background_fsync(self):
        self.check_deletion_and_remedy("--sync=background")

    def test_a_renamed_directory_raises_no_warning(self):
        server = self.enterContext(Server(store=self.store))
        self.directory.rename(self.folder / "renamed")
        # This spans several heartbeats.
        pause(2)
        self.assertIn("granted", self.try_lock(server, "key"))
        self.assertEqual(metric(server, MAINTENANCE_WARNING), 0)
