"""Stores the mark of `--sync background`, which the release 0.4 has added, and checks that a later version obeys it.

The copy of a killed server's store looks like a store after a power loss, so the next server has to pause.
"""

import tempfile
from pathlib import Path

from stored_extras import assert_about, get
from stored_locks import HOUR, pack, try_lock
from stored_partitions import info
from versions import PRESENT, Server

# Long enough that no test sees the end of the pause.
PAUSE_SECONDS = 2 * 3600
OPTIONS = ["--sync=background", f"--unsynced-lease-max={PAUSE_SECONDS}s"]


def write(program: Path, samples: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        with Server(program, f"file:{folder}", *OPTIONS) as server:
            try_lock(server, {"key": "held", "owner": "ann", "ttl": HOUR})
            server.process.kill()
        pack(Path(folder), samples / "background-killed.tar.gz")

        # A clean stop removes the mark, and the file in /dev/shm.
        with Server(program, f"file:{folder}", *OPTIONS) as server:
            assert not info(server).HasField("paused_for")
        pack(Path(folder), samples / "background-stopped.tar.gz")


def check(store: Path, *, is_marked: bool, server_program: Path = PRESENT) -> None:
    """The server has the default settings, so only the mark can tell it the length of the pause."""
    with Server(server_program, f"file:{store}") as server:
        (holder,) = get(server, "held").holders
        assert holder.owner == "ann", holder

        response = try_lock(server, {"key": "free", "owner": "bob", "ttl": HOUR})
        if is_marked:
            assert response.HasField("refused"), response
            assert_about(info(server).paused_for.seconds, PAUSE_SECONDS)
        else:
            assert response.HasField("granted"), response
        server.process.kill()
