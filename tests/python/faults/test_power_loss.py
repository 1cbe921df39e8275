"""Cuts the power of a server that syncs in the background, on a real file system.

The disk is ext4 on a loop device, and the power loss is a copy of what has reached that
device. The test needs root.
"""

import os
import tempfile
import time
import unittest
from dataclasses import dataclass
from pathlib import Path

import grpc
from processes import Server, binary
from stubs import lock_pb2 as api
from stubs import service_pb2_grpc
from support.commands import run
from support.pauses import wait_for

LEASE_SECONDS = 3
OPTIONS = ["--sync", "background", "--unsynced-lease-max", f"{LEASE_SECONDS}s"]
# A sync can come between the last grant and the power loss.
ATTEMPTS = 20


def ticketlock(server: Server, *arguments: str) -> str:
    endpoint = f"--endpoint=http://{server.grpc}"
    return run(binary("TICKETLOCK_BIN"), arguments[0], endpoint, *arguments[1:]).stdout


def run_job(server: Server) -> str:
    return ticketlock(server, "lock", "job", "--once", "today", "--", "echo", "ran")


@dataclass
class Lease:
    token: int
    # On the monotonic clock, counted from the request.
    end: float


def take(server: Server, key: str) -> Lease | None:
    request = api.TryLockRequest(key=key, owner="ann", request_id=os.urandom(16))
    request.ttl.seconds = LEASE_SECONDS
    with grpc.insecure_channel(server.grpc) as channel:
        sent_at = time.monotonic()
        response = service_pb2_grpc.LockServiceStub(channel).TryLock(request)
    if not response.HasField("granted"):
        return None
    return Lease(response.granted.fencing_token, sent_at + LEASE_SECONDS)


class PowerLossTest(unittest.TestCase):
    def mount(self, image: Path) -> Path:
        folder = image.with_suffix(".mounted")
        folder.mkdir()
        run("mount", "-o", "loop", image, folder)
        self.addCleanup(run, "umount", folder)
        return folder

    def serve(self, image: Path) -> Server:
        server = Server(*OPTIONS, store=f"file:{self.mount(image)}/store")
        self.addCleanup(server.stop)
        return server

    def new_disk(self) -> Path:
        image = Path(self.enterContext(tempfile.TemporaryDirectory())) / "disk"
        run("truncate", "--size=64M", image)
        run("mkfs.ext4", "-q", image)
        return image

    def lose_power(self, server: Server, image: Path) -> Server:
        server.process.kill()
        server.process.wait()
        copy = image.with_name("copy")
        run("cp", "--sparse=always", image, copy)
        return self.serve(copy)

    def test_a_forgotten_lock_is_not_granted_again_before_its_end(self) -> None:
        for _ in range(ATTEMPTS):
            image = self.new_disk()
            server = self.serve(image)
            # The first lock of a shard reserves tokens, which needs a sync.
            ticketlock(server, "lock", "key", "true")
            lease = take(server, "key")
            assert lease
            server = self.lose_power(server, image)
            if str(lease.token) not in ticketlock(server, "ls", "-o", "json"):
                break
        else:
            self.fail("no grant was lost, so each one has been synced")

        command = 'echo "$TICKETLOCK_FENCING_TOKEN"'
        token = int(ticketlock(server, "lock", "key", "--", "sh", "-c", command))
        self.assertGreater(time.monotonic(), lease.end)
        self.assertGreater(token, lease.token)

    def test_a_short_lease_reaches_the_disk_without_further_requests(self) -> None:
        image = self.new_disk()
        server = self.serve(image)
        # The first lock of a shard reserves tokens, which needs a sync.
        ticketlock(server, "lock", "key", "true")
        progress = image.with_suffix(".mounted") / "store/progress"
        synced_entry = progress.read_bytes()[:8]

        lease = take(server, "key")
        assert lease
        wait_for("a sync", lambda: progress.read_bytes()[:8] != synced_entry)
        server = self.lose_power(server, image)
        self.assertIn(str(lease.token), ticketlock(server, "ls", "-o", "json"))

    def test_the_success_of_a_job_is_kept(self) -> None:
        image = self.new_disk()
        server = self.serve(image)
        self.assertEqual(run_job(server), "ran\n")
        self.assertEqual(run_job(self.lose_power(server, image)), "")

    def test_a_witness_on_a_disk_proves_nothing(self) -> None:
        disk = self.mount(self.new_disk())
        script = 'mount --bind "$0" /dev/shm && exec "$@"'
        prefix = ["unshare", "--mount", "sh", "-c", script, disk]
        options = ["--sync=background", "--unsynced-lease-max=1h"]
        with Server(*options, store=f"file:{disk}/store", prefix=prefix) as server:
            self.assertIsNotNone(take(server, "first"))
            server.process.kill()
        with Server(*options, store=f"file:{disk}/store", prefix=prefix) as server:
            self.assertIsNone(take(server, "second"))
