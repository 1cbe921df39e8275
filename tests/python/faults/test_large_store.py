"""Goal: a server stays active while it encodes or loads more records than it can process within the failover timeout.

`slow_copy.c` simulates the size of the store by delaying the copy of one metadata value.
"""

import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import Server, binary
from support.commands import run
from support.pauses import wait_for
from support.postgres import empty_postgres, psql

from faults.probes import LARGE_METADATA, churn, is_ready, metric, post

SLOW_VALUE = "~" * 997


def takeovers(servers: list[Server]) -> float:
    return sum(metric(it, "ticketlock_takeovers_total") for it in servers)


def is_granted(server: Server, key: str, **metadata: str) -> bool:
    request = {"key": key, "owner": "test", "ttl": "600s", "metadata": metadata}
    response = post(server, "try-lock", request)
    assert "title" not in response, response
    return "granted" in response


class LargeStoreTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.slow = self.folder / "slow"
        self.library = self.folder / "slow_copy.so"
        source = Path(__file__).with_name("slow_copy.c")
        run("cc", "-shared", "-fPIC", "-fno-builtin", "-o", self.library, source)

        self.store = self.enterContext(empty_postgres())
        self.active = self.serve()
        wait_for("the first server is active", lambda: is_ready(self.active))
        self.assertTrue(is_granted(self.active, "held", text=SLOW_VALUE))

    def serve(self) -> Server:
        prefix = ["env", "-C", str(self.folder), f"LD_PRELOAD={self.library}"]
        server = Server(LARGE_METADATA, store=self.store, prefix=prefix)
        return self.enterContext(server)

    def back_up(self) -> Path:
        backup = self.folder / "locks.backup"
        endpoint = f"--endpoint=http://{self.active.grpc}"
        run(binary("TICKETLOCK_BIN"), "backup", endpoint, backup)
        return backup

    def test_a_slow_backup_causes_no_failover(self) -> None:
        servers = [self.active, self.serve()]
        before = takeovers(servers)

        self.slow.touch()
        with ThreadPoolExecutor() as pool:
            backup = pool.submit(self.back_up)
            wait_for("the backup is being encoded", lambda: not self.slow.exists())
            self.assertTrue(is_granted(self.active, "during the backup"))
        self.assertEqual(takeovers(servers), before)

        store = f"file:{self.folder}/restored"
        run(binary("TICKETLOCK_BIN"), "restore", backup.result(), store)
        with Server(store=store) as restored:
            endpoint = f"--endpoint=http://{restored.grpc}"
            run(binary("TICKETLOCK_BIN"), "end-pause", endpoint, "--reason=restored")
            self.assertFalse(is_granted(restored, "held"))
            self.assertTrue(is_granted(restored, "during the backup"))

    def test_a_slow_takeover_is_not_interrupted(self) -> None:
        churn(self.active, pairs=30)
        self.active.process.terminate()
        self.active.process.wait()
        writers = "select count(distinct writer) from journal"
        before = int(psql(self.store, writers))

        # A server that is still loading takes over after 3 s, unless another one has.
        self.slow.touch()
        loading = self.serve()
        wait_for("the takeover is slowed down", lambda: not self.slow.exists())
        wait_for("the takeover", lambda: int(psql(self.store, writers)) > before)
        standby = self.serve()
        wait_for("a server is active", lambda: is_ready(loading) or is_ready(standby))
        self.assertEqual(int(psql(self.store, writers)), before + 1)
        self.assertFalse(is_granted(loading, "held"))
