"""Directories and backups that version 0.1 has written are converted whole, and are never ignored."""

import gzip
import itertools
import shutil
import tempfile
import unittest
from pathlib import Path

import stored_locks
from versions import HERE, PRESENT, Server, output_of, run

SAMPLES, MIGRATE = HERE / "0.1", PRESENT.with_name("ticketlock-migrate")


def content(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


class MigrationTest(unittest.TestCase):
    def unpack(self, archive: Path = SAMPLES / "killed.tar.gz") -> Path:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        output_of("tar", "-xf", archive, "-C", folder)
        return folder

    def refused(self, expected: str, *command: object) -> None:
        done = run(*command)
        self.assertNotEqual(done.returncode, 0)
        self.assertIn(expected, done.stderr)

    def test_a_directory_is_refused_until_it_is_converted(self) -> None:
        for archive in ("killed.tar.gz", "stopped.tar.gz"):
            store = self.unpack(SAMPLES / archive)
            before = content(store)
            serve = ["serve", "--listen=127.0.0.1:0", "--http=off", "--store"]
            for command in (serve, ["inspect"], ["restore", HERE / "0.2/locks.backup"]):
                self.refused(
                    f"ticketlock-migrate {store}", PRESENT, *command, f"file:{store}"
                )
            self.assertEqual(content(store), before)
            output_of(MIGRATE, store)
            stored_locks.check(store, SAMPLES)
            # Another conversion does not bring back the locks that were released.
            output_of(MIGRATE, store)
            self.assertNotIn("detached", output_of(PRESENT, "inspect", store))
            self.assertEqual(
                (store / "locks.redb.converted").read_bytes(), before["locks.redb"]
            )

    def test_a_backup_is_converted(self) -> None:
        folder = self.unpack()
        (folder / "old").write_bytes(
            gzip.decompress((SAMPLES / "locks.backup.gz").read_bytes())
        )
        self.refused(
            "ticketlock-migrate", PRESENT, "restore", folder / "old", folder / "store"
        )
        self.refused(
            "nothing was changed", MIGRATE, folder / "old", folder / "progress"
        )
        for _ in range(2):
            output_of(MIGRATE, folder / "old", folder / "new")
        output_of(PRESENT, "restore", folder / "new", folder / "store")
        stored_locks.check(folder / "store", SAMPLES, is_restored=True)

    def test_a_conversion_can_be_killed_at_each_change_of_the_disk(self) -> None:
        complete = self.unpack()
        output_of(MIGRATE, complete)
        expected = output_of(PRESENT, "inspect", complete)
        for calls in ("pwrite64", "/sync$", "/^rename", "/^unlink"):
            for number in itertools.count(1):
                # These writes only add the free pages of a new database.
                if 50 < number < 500 and number % 50:
                    continue
                store = self.unpack()
                if (
                    run(
                        "strace",
                        f"--trace={calls}",
                        f"--inject={calls}:signal=KILL:when={number}",
                        MIGRATE,
                        store,
                    ).returncode
                    == 0
                ):
                    break
                between = run(PRESENT, "inspect", store)
                self.assertTrue(
                    between.stdout == expected
                    or "ticketlock-migrate" in between.stderr,
                    (calls, number, between),
                )
                output_of(MIGRATE, store)
                self.assertEqual(
                    output_of(PRESENT, "inspect", store), expected, (calls, number)
                )
                self.assertLess(number, 700, "strace fails")
            self.assertGreater(number, 1, calls)

    def test_the_newer_of_two_stores_is_used(self) -> None:
        store = self.unpack(HERE / "0.2/stopped.tar.gz")
        shutil.copy(self.unpack() / "locks.redb", store)
        self.refused("a different store", MIGRATE, store)
        stored_locks.check(store, HERE / "0.2")
        with Server(PRESENT, f"file:{store}") as server:
            self.refused("is in use", MIGRATE, store)
            if not any(
                "ignoring the version 0.1 store" in line for line in server.seen
            ):
                server.expect("ignoring the version 0.1 store")

    def test_a_damaged_store_is_not_converted(self) -> None:
        for archive in ("killed.tar.gz", "stopped.tar.gz"):
            for damage in (
                lambda data: data[:5000],
                lambda data: data.replace(b"stuck", b"stock"),
            ):
                store = self.unpack(SAMPLES / archive)
                (store / "locks.redb").write_bytes(
                    damage((store / "locks.redb").read_bytes())
                )
                self.refused("corrupt", MIGRATE, store)
                self.assertFalse((store / "journal.db").exists())
        (store / "locks.redb").write_bytes(b"")
        self.refused(
            "corrupt", PRESENT, "serve", "--check-config", "--store", f"file:{store}"
        )
