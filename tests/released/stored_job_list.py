"""Stores the time at which the monitoring of a job began, and checks that another version counts the job's deadline from it."""

import json
import tempfile
import time
from pathlib import Path

from stored_extras import DOWNTIME_SECONDS, get
from stored_locks import HOUR, pack, try_lock
from versions import PRESENT, Server

KEY = "jobs/report"
OPTION = f"--monitored-jobs={KEY}"


def deadline(server: Server) -> int:
    return int(get(server, KEY).jobs.monitoring.due.seconds)


def write(program: Path, samples: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        with Server(program, f"file:{folder}", OPTION) as server:
            try_lock(server, {"key": "held", "owner": "ann", "ttl": HOUR})
            expected = {"unix_seconds": int(time.time()), "due": deadline(server)}
        pack(Path(folder), samples / "job-list.tar.gz")

    assert expected["due"] > expected["unix_seconds"], expected
    (samples / "job-list.json").write_text(json.dumps(expected) + "\n")


def check(store: Path, samples: Path, server_program: Path = PRESENT) -> None:
    """A server that had lost the list would postpone the deadline by the downtime."""
    expected = json.loads((samples / "job-list.json").read_text())
    now = expected["unix_seconds"] + DOWNTIME_SECONDS
    with Server(server_program, f"file:{store}", OPTION, unix_seconds=now) as server:
        found = deadline(server)
        assert found == expected["due"], f"stored {expected['due']}, found {found}"
