"""Data of every release and programs for the baseline release work with this version. Never change a stored sample to fix a failure."""

import json
import tempfile
import unittest
from pathlib import Path

import client_programs
import interface
import stored_extras
import stored_job_list
import stored_jobs
import stored_locks
import stored_partitions
import stored_sync_mark
from support.releases import BASELINE
from versions import (
    BUF,
    HERE,
    PRESENT,
    PROTO_MODULES,
    ROOT,
    TARGET,
    Server,
    output_of,
)

# The stores of 0.1 need a conversion, so test_migration.py checks them.
RELEASES = [
    "0.2",
    "43d8861",
    "0.3",
    "0.4",
    "0.5",
    "0.6",
    "0.7",
    "0.8",
    "0.9",
    "0.10",
    "0.11",
    "0.12",
    "0.13",
]
RELEASES_AFTER_0_2 = RELEASES[1:]
RELEASES_AFTER_0_3 = RELEASES[3:]
RELEASES_AFTER_0_11 = RELEASES[11:]


class StoredDataTest(unittest.TestCase):
    def unpack(self, archive: Path) -> Path:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        output_of("tar", "-xf", archive, "-C", folder)
        return Path(folder)

    def restore(self, backup: Path) -> Path:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        output_of(PRESENT, "restore", backup, folder)
        return Path(folder)

    def test_locks_are_kept(self) -> None:
        for version in RELEASES:
            samples = HERE / version
            for name in ("killed.tar.gz", "stopped.tar.gz"):
                with self.subTest(f"{version}/{name}"):
                    stored_locks.check(self.unpack(samples / name), samples)
            with self.subTest(f"{version}/locks.backup"):
                store = self.restore(samples / "locks.backup")
                stored_locks.check(store, samples, is_restored=True)

    def test_manual_holds_ages_runs_freezes_pools_and_promotions_are_kept(self) -> None:
        for version in RELEASES_AFTER_0_2:
            samples = HERE / version
            for name in ("extras-killed.tar.gz", "extras-stopped.tar.gz"):
                with self.subTest(f"{version}/{name}"):
                    stored_extras.check(self.unpack(samples / name), samples)
            with self.subTest(f"{version}/extras.backup"):
                store = self.restore(samples / "extras.backup")
                stored_extras.check(store, samples, is_restored=True)

    def test_skips_corrections_and_several_members_are_kept(self) -> None:
        for version in RELEASES_AFTER_0_3:
            samples = HERE / version
            for name in ("jobs-killed.tar.gz", "jobs-stopped.tar.gz"):
                with self.subTest(f"{version}/{name}"):
                    stored_jobs.check(self.unpack(samples / name), samples)
            with self.subTest(f"{version}/jobs.backup"):
                store = self.restore(samples / "jobs.backup")
                stored_jobs.check(store, samples, is_restored=True)

    def test_monitored_jobs_keep_their_deadlines(self) -> None:
        for version in RELEASES_AFTER_0_11:
            with self.subTest(version):
                store = self.unpack(HERE / version / "job-list.tar.gz")
                stored_job_list.check(store, HERE / version)

    def test_the_mark_of_background_syncing_causes_a_pause(self) -> None:
        for version in RELEASES_AFTER_0_3:
            with self.subTest(version):
                killed = self.unpack(HERE / version / "background-killed.tar.gz")
                stored_sync_mark.check(killed, is_marked=True)
                stopped = self.unpack(HERE / version / "background-stopped.tar.gz")
                stored_sync_mark.check(stopped, is_marked=False)

    def test_partitions_keep_their_keys(self) -> None:
        for version in RELEASES_AFTER_0_2:
            for database in stored_partitions.DATABASES:
                with self.subTest(f"{version} on {database}"):
                    stored_partitions.check_dump(database, HERE / version)
            with self.subTest(f"{version} from backups"):
                stored_partitions.check_backups(HERE / version)


class ReleasedTest(unittest.TestCase):
    def test_the_samples_are_unchanged(self) -> None:
        for version in ["0.1", *RELEASES]:
            output_of(
                "sha256sum", "--check", "--quiet", "SHA256SUMS", cwd=HERE / version
            )

    def test_the_messages_are_compatible(self) -> None:
        for name, module in PROTO_MODULES.items():
            image = HERE / BASELINE / f"{name}.binpb"
            output_of(BUF, "breaking", module, "--against", image, cwd=ROOT)

    def test_options_output_paths_and_metrics_are_kept(self) -> None:
        present = interface.describe(PRESENT, PRESENT, ROOT)
        missing = interface.missing(HERE / BASELINE / "interface.txt", present)
        assert not missing, "\n".join(["no longer true:", *missing])

    def test_programs_for_the_clients_work(self) -> None:
        client_programs.check(ROOT, TARGET / "clients/java", PRESENT)

    def test_commands_work_with_small_pages(self) -> None:
        with Server(PRESENT, "memory:", "--page-max=1", "--page-default=1") as server:

            def command(line: str) -> str:
                return output_of(PRESENT, *line.split(), env=server.environment)

            for key in "abb":
                command(f"lock {key} --shared --detach")
            self.assertEqual(len(command("ls -o json").splitlines()), 2)
            self.assertEqual(json.loads(command("show b -o json"))["holders_total"], 2)
            self.assertEqual(
                len(
                    json.loads(
                        command("revoke b --within 100ms --reason test -o json")
                    )["asked"]
                ),
                2,
            )
            command("wait b")
            server.process.kill()
