"""Fills a store with what the release 0.4 has added for jobs and pools, and checks its effect in a later version.

These are skips, corrections, further ids, stopped runs, outcomes of re-entered jobs, causes of refusals, holders of
several members, and members that were removed while they were out.
"""

import json
import tempfile
import time
from pathlib import Path

from processes import BOUND_SECONDS
from stored_extras import (
    DOWNTIME_SECONDS,
    JOB,
    MEMBER,
    command,
    finish,
    first_event,
    is_kept,
    request,
    try_command,
    view,
)
from stored_locks import HOUR, pack, try_lock
from stubs import lock_pb2 as api
from versions import PRESENT, Server, output_of

SUCCESS = api.OUTCOME_STATUS_SUCCESS
FAILURE = api.OUTCOME_STATUS_FAILURE
# The release 0.3 only keeps 20 ids of a key.
IDS = [f"batch-{number}" for number in range(25)]
SITE = {"key": "site", "newest": True, **JOB}
# The fields by which these requests find their tickets again.
CANCELLED = {"key": "busy", "owner": "bob", "request_id": b"cancelled".ljust(16)}
OUTER = {"key": "nested", "owner": "ann", "request_id": b"outer".ljust(16)}
INNER = {"key": "nested", "owner": "ann", "request_id": b"inner".ljust(16)}
TWO_MEMBERS = {"key": "staging", "owner": "ann", "request_id": b"two".ljust(16)}
# A backup of 0.4 has no history except for runs and skips.
ENDED_WAITS = "history deploy"
# These commands print what is stored. Their output must be the same in later versions, except for new fields.
VIEWS = [
    "history report",
    "history site",
    ENDED_WAITS,
    "history daemon",
    "history runners",
    "show report",
    "show site",
    "show staging",
    "pool show staging",
]


def unlock(server: Server, **fields: object) -> None:
    response = server.locks.Unlock(api.UnlockRequest(**fields), timeout=BOUND_SECONDS)
    assert response.result == api.UNLOCK_RESULT_RELEASED, response


def write(program: Path, samples: Path, viewer: Path | None = None) -> None:
    """Stores samples with a program. With an older `viewer`, only the fields that it knows are expected later."""
    with tempfile.TemporaryDirectory() as folder:
        with Server(program, f"file:{folder}") as server:
            fill(program, server)
            backup = samples / "jobs.backup"
            output_of(program, "backup", backup, env=server.environment)
            server.process.kill()
        pack(Path(folder), samples / "jobs-killed.tar.gz")

        # After a restart, the history only has the events that are stored.
        with Server(program, f"file:{folder}") as server:
            views = {line: view(viewer or program, server, line) for line in VIEWS}
        pack(Path(folder), samples / "jobs-stopped.tar.gz")

    assert all(views.values()), views
    for event in views["history site"] + views[ENDED_WAITS]:
        # This text is not stored, so later versions can reword it.
        del event["message"]
    for event in views[ENDED_WAITS]:
        # A release without misses has the time of the commit, which can be later.
        del event["time"]
    expected = {"unix_seconds": int(time.time()), "views": views}
    (samples / "jobs.json").write_text(json.dumps(expected) + "\n")


def fill(program: Path, server: Server) -> None:
    write_skips_and_corrections(program, server)
    write_runs(program, server)
    write_ended_waits(program, server)
    write_members(program, server)


def write_skips_and_corrections(program: Path, server: Server) -> None:
    """Skips one job that is done, and one that is outdated."""
    for day in ("monday", "tuesday"):
        finish(server, SUCCESS, key="report", once=day, **JOB)
    first_event(server, key="report", owner="bob", once="monday", **JOB)
    command(program, server, "forget report --once=tuesday --reason=empty")

    finish(server, SUCCESS, sequence=4300, **SITE)
    command(program, server, "forget site --lower-to=43 --reason=typo")
    first_event(server, owner="bob", sequence=41, **SITE)


def write_runs(program: Path, server: Server) -> None:
    for once in IDS:
        finish(server, SUCCESS, key="import", once=once, **JOB)

    event = first_event(server, key="daemon", owner="ann", record_run=True)
    token = event.granted.fencing_token
    failure = {"status": FAILURE}
    unlock(server, key="daemon", fencing_token=token, outcome=failure, stopped=True)

    revoked = first_event(server, key="daemon", owner="bob", record_run=True).granted
    command(program, server, "revoke daemon --within=1h --reason=urgent")
    unlock(server, key="daemon", fencing_token=revoked.fencing_token, outcome=failure)

    first_event(server, once="monday", **OUTER, **JOB)
    first_event(server, same_owner=api.SAME_OWNER_REENTER, **INNER)
    unlock(server, outcome=failure, **OUTER)


def write_ended_waits(program: Path, server: Server) -> None:
    first_event(server, key="busy", owner="ann")
    ticket = first_event(server, **CANCELLED).queued.ticket
    command(program, server, f"cancel busy --ticket={ticket} --reason=late --yes")

    command(program, server, "freeze --key=deploy --for=3d --reason=audit")
    frozen = {"key": "deploy", "once": "monday", "wait_timeout": {"nanos": 50_000_000}}
    events = request(server, owner="bob", **frozen, **JOB)
    assert any(event.HasField("refused") for event in events)


def write_members(program: Path, server: Server) -> None:
    """Leaves `a` and `b` with one holder, `c` free, and `d` removed while it was out."""
    command(program, server, "pool set staging --members=a,b,c,d")
    command(program, server, "pool take-out staging d --reason=broken")
    command(program, server, "pool set staging --members=a,b,c")
    event = first_event(server, mode=api.LOCK_MODE_PERMITS, permits=2, **TWO_MEMBERS)
    assert event.granted.members == ["a", "b"], event

    command(program, server, "pool set runners --members=x,y")
    finish(
        server,
        SUCCESS,
        key="runners",
        mode=api.LOCK_MODE_PERMITS,
        permits=2,
        record_run=True,
    )


def check(
    store: Path,
    samples: Path,
    server_program: Path = PRESENT,
    *,
    is_restored: bool = False,
) -> None:
    expected = json.loads((samples / "jobs.json").read_text())
    if is_restored:
        del expected["views"][ENDED_WAITS]

    now = expected["unix_seconds"] + DOWNTIME_SECONDS
    with Server(server_program, f"file:{store}", unix_seconds=now) as server:
        if is_restored:
            server.end_pause()
        check_cancelled_wait(server)
        for line, stored in expected["views"].items():
            found = view(PRESENT, server, line)
            assert is_kept(stored, found), f"{line}\nstored {stored}\nfound  {found}"
        check_corrections(server)
        check_runs(server)
        check_members(server)
        server.process.kill()


def check_cancelled_wait(server: Server) -> None:
    event = first_event(server, attach={"number": 1}, **CANCELLED)
    assert event.refused.obstacle.operator.message == "late", event


def check_corrections(server: Server) -> None:
    assert try_command(server, "report --once=monday") == "is skipped"
    assert try_command(server, "report --once=tuesday") == "runs"

    older = first_event(server, owner="cy", sequence=42, **SITE)
    assert older.refused.reason == api.REFUSED_REASON_REPLACED, older
    meant = first_event(server, owner="cy", sequence=43, **SITE)
    assert meant.HasField("granted"), meant


def check_runs(server: Server) -> None:
    for once in IDS:
        event = first_event(server, key="import", owner="cy", once=once, **JOB)
        assert event.refused.reason == api.REFUSED_REASON_ALREADY_DONE, event

    # The success of the re-entry does not undo the stored failure of the job.
    unlock(server, outcome={"status": SUCCESS}, **INNER)
    assert try_command(server, "nested --once=monday") == "runs"


def check_members(server: Server) -> None:
    """Both members stay in use until their holder unlocks, and the one that is added again is still out."""
    command(PRESENT, server, "pool set staging --members=a,b,c,d")
    fields = MEMBER | {"owner": "cy", "ttl": HOUR}
    assert try_lock(server, fields).granted.member == "c"
    assert try_lock(server, fields).HasField("refused")

    unlock(server, **TWO_MEMBERS)
    response = try_lock(server, fields | {"permits": 2})
    assert sorted(response.granted.members) == ["a", "b"], response
