"""Goal: keys that are locked after a restart or a restore get different fencing tokens, so a token for the wrong key is rejected."""

import tempfile
import unittest
from pathlib import Path

from processes import Server, binary
from support.commands import run
from support.pauses import wait_for
from support.postgres import empty_postgres

from faults.probes import is_ready, post

KEYS = 1_000


class TokenCollisionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_the_file_store(self) -> None:
        self.check(f"file:{self.folder}/original", f"file:{self.folder}/restored")

    def test_postgres(self) -> None:
        url = self.enterContext(empty_postgres("-c", "fsync=off"))
        self.check(url, f"{url}?prefix=restored_")

    def check(self, original: str, restored: str) -> None:
        backup = self.folder / "backup"
        with Server("--shards=32", store=original) as server:
            wait_for("an active server", lambda: is_ready(server))
            endpoint = f"--endpoint=http://{server.grpc}"
            run(binary("TICKETLOCK_BIN"), "backup", endpoint, backup)

        with self.subTest("after a restart"):
            self.assertEqual(self.count_tokens(original), KEYS)
        run(binary("TICKETLOCK_BIN"), "restore", backup, restored)
        with self.subTest("after a restore"):
            self.assertEqual(self.count_tokens(restored, is_restored=True), KEYS)

    def count_tokens(self, store: str, *, is_restored: bool = False) -> int:
        """Starts a server, locks all keys, and returns the number of distinct tokens."""
        tokens = set()
        with Server("--shards=32", store=store) as server:
            wait_for("an active server", lambda: is_ready(server))
            if is_restored:
                endpoint = f"--endpoint=http://{server.grpc}"
                run(binary("TICKETLOCK_BIN"), "end-pause", endpoint, "--reason=test")
            for number in range(KEYS):
                request = {"key": f"deploy/{number}", "owner": "test", "ttl": "600s"}
                response = post(server, "try-lock", request)
                tokens.add(response["granted"]["fencing_token"])
        return len(tokens)
