"""Checks that a release keeps a grant whose acknowledgement this version has answered without a commit."""

from pathlib import Path

from processes import Child
from stored_extras import get
from stored_locks import HOUR, try_lock
from support.pauses import pause, wait_for
from versions import PRESENT, Server, output_of

# A recovery withdraws an unacknowledged grant after 10 s.
WATCHED_SECONDS = 12


def check(store: Path, server_program: Path) -> None:
    with Server(PRESENT, f"file:{store}") as server:
        first = try_lock(server, {"key": "k", "owner": "ann", "ttl": HOUR})
        lock = ["lock", "k", "--owner=bob", "--ttl=60s", f"--endpoint={server.url}"]
        with Child(
            PRESENT, *lock, "--", "sh", "-c", "echo working; exec sleep 60"
        ) as job:
            wait_for("the waiter", lambda: get(server, "k").waiters_total == 1)
            token = first.granted.fencing_token
            output_of(PRESENT, "unlock", "k", "--token", token, env=server.environment)
            job.expect("^working")
            server.process.kill()
            server.process.wait()

            # It has another port, so the holder cannot acknowledge its grant again.
            with Server(server_program, f"file:{store}") as release:
                pause(WATCHED_SECONDS)
                assert [holder.owner for holder in get(release, "k").holders] == ["bob"]
