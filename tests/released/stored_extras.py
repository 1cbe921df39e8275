"""Fills a store with what the releases after 0.2 store beside locks, and checks that it has its effect in a later version.

The release 43d8861 has added manual holds and ages. The release 0.3 has added runs, freezes, pools, promotions and revokes.

Holds, freezes and revokes end at a time on the wall clock. So the server that opens a sample gets a clock that shows one hour after the
recording, whatever the date is.
"""

import json
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from processes import BOUND_SECONDS
from stored_locks import HOUR, pack, try_lock
from stubs import lock_pb2 as api
from versions import PRESENT, Server, output_of, run

DOWNTIME_SECONDS = 3600
DAY_SECONDS = 24 * 3600
JOB = {"mode": api.LOCK_MODE_EXCLUSIVE_JOB}
MEMBER = {"key": "staging", "mode": api.LOCK_MODE_PERMITS, "permits": 1}
# These commands print what is stored. Their output must be the same in later versions, except for new fields.
VIEWS = [
    "show manual",
    "show aged",
    "history --runs",
    "freezes",
    "show deploy/web",
    "pool show staging",
    "pool show ports",
    "show revoked",
]
# A restart changes these fields of the output.
CHANGING = {
    "address",
    "connected",
    "held_ms",
    "last_heard_ms",
    "lease_left_ms",
    "left_ms",
    "recovered",
    "waited_ms",
}


def command(program: Path, server: Server, line: str) -> str:
    environment = server.environment | {"TICKETLOCK_OWNER": "op"}
    return output_of(program, *line.split(), env=environment)


def view(program: Path, server: Server, line: str) -> list[dict]:
    """Returns the objects that a command prints, without the fields that a restart changes."""

    def lasting(fields: dict) -> dict:
        return {name: fields[name] for name in sorted(fields.keys() - CHANGING)}

    output = command(program, server, f"{line} -o json")
    return [json.loads(text, object_hook=lasting) for text in output.splitlines()]


def get(server: Server, key: str) -> api.LockInfo:
    return server.locks.GetLock(api.GetLockRequest(key=key), timeout=BOUND_SECONDS).lock


def request(server: Server, **fields: object) -> Iterator[api.LockResponse]:
    """Starts a request that outlasts its stream. `ticketlock lock` would store the name of the host."""
    message = api.LockRequest(
        ttl=HOUR, on_disconnect=api.ON_DISCONNECT_GRACE, grace=HOUR, **fields
    )
    return server.locks.Lock(message, timeout=BOUND_SECONDS)


def first_event(server: Server, **fields: object) -> api.LockResponse:
    stream = request(server, **fields)
    event = next(stream)
    stream.cancel()
    return event


def finish(server: Server, status: int, **fields: object) -> None:
    """Acquires a lock, and releases it with an outcome."""
    granted = first_event(server, owner="ann", **fields).granted
    unlock = api.UnlockRequest(
        key=fields["key"],
        fencing_token=granted.fencing_token,
        outcome={"status": status},
    )
    server.locks.Unlock(unlock, timeout=BOUND_SECONDS)


def deployment(owner: str) -> dict:
    """Returns the fields by which a waiter for the frozen key finds its ticket again."""
    return {"key": "deploy/web", "owner": owner, "request_id": owner.encode().ljust(16)}


def write(program: Path, samples: Path, viewer: Path | None = None) -> None:
    """Stores samples with a program. With an older `viewer`, only the fields that it knows are expected later."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Server(program, f"file:{folder}") as server,
    ):
        fill(program, server)
        expected = {
            "unix_seconds": int(time.time()),
            "views": {line: view(viewer or program, server, line) for line in VIEWS},
        }
        output_of(program, "backup", samples / "extras.backup", env=server.environment)
        server.process.kill()
        server.stop()
        pack(Path(folder), samples / "extras-killed.tar.gz")
        Server(program, f"file:{folder}").stop()
        pack(Path(folder), samples / "extras-stopped.tar.gz")
    (samples / "extras.json").write_text(json.dumps(expected) + "\n")


def fill(program: Path, server: Server) -> None:
    write_holds_and_ages(program, server)
    write_runs(server)
    write_freezes_and_promotion(program, server)
    write_pools(program, server)
    write_revoke(program, server)


def write_holds_and_ages(program: Path, server: Server) -> None:
    command(program, server, "hold manual --for=1d --reason=repair --owner=ann")
    command(program, server, "extend manual --for=3d --reason=longer --owner=ann")
    # The CLI of 0.13.0 never waits, and has no option for that.
    queue = "--queue" if program == PRESENT else ""
    command(program, server, f"hold manual --for=5d --reason=move --owner=bob {queue}")
    first_event(server, key="aged", owner="ann")
    first_event(server, key="aged", owner="bob")


def write_runs(server: Server) -> None:
    finish(server, api.OUTCOME_STATUS_SUCCESS, key="report", once="monday", **JOB)
    finish(server, api.OUTCOME_STATUS_FAILURE, key="report", once="tuesday", **JOB)
    finish(
        server, api.OUTCOME_STATUS_SUCCESS, key="site", newest=True, sequence=7, **JOB
    )


def write_freezes_and_promotion(program: Path, server: Server) -> None:
    first_event(server, **deployment("running"))
    command(program, server, "freeze deploy/ --for=3d --reason=release")
    command(program, server, "freeze --key=backup --for=3d --reason=audit")
    command(program, server, "freeze thawed/ --for=3d --reason=mistake")
    command(program, server, "thaw thawed/")
    first_event(server, **deployment("ordinary"))
    ticket = first_event(server, **deployment("hotfix")).queued.ticket
    command(program, server, f"promote deploy/web --ticket={ticket} --reason=urgent")


def write_pools(program: Path, server: Server) -> None:
    """Leaves the member `a` in use, `b` taken out, and `c` free for a shorter time than `d`."""
    command(program, server, "pool set staging --members=a,b,c,d")
    command(program, server, "pool take-out staging b --reason=broken")
    first_event(server, owner="bob", **MEMBER)
    finish(server, api.OUTCOME_STATUS_SUCCESS, **MEMBER)
    command(program, server, "pool set ports --capacity=2")


def write_revoke(program: Path, server: Server) -> None:
    first_event(server, key="revoked", owner="ann")
    command(program, server, "revoke revoked --within=2h --reason=stuck")


def check(
    store: Path,
    samples: Path,
    server_program: Path = PRESENT,
    *,
    is_restored: bool = False,
) -> None:
    expected = json.loads((samples / "extras.json").read_text())
    now = expected["unix_seconds"] + DOWNTIME_SECONDS
    with Server(server_program, f"file:{store}", unix_seconds=now) as server:
        if is_restored:
            server.end_pause()
        for line, stored in expected["views"].items():
            found = view(PRESENT, server, line)
            assert is_kept(stored, found), f"{line}\nstored {stored}\nfound  {found}"
        if samples.name == "43d8861":
            check_ages(server)
            check_holds(server)
        else:
            check_effects(server)
        server.process.kill()


def check_effects(server: Server) -> None:
    """Checks what `fill` has stored. The server's clock must be `DOWNTIME_SECONDS` ahead of the writer's."""
    check_ages(server)
    check_holds(server)
    check_runs(server)
    check_freezes(server)
    check_promotion(server)
    check_pools(server)
    check_revoke(server)


def is_kept(stored: object, found: object) -> bool:
    """Compares two JSON values. The objects in `found` may have further fields."""
    if isinstance(stored, dict) and isinstance(found, dict):
        return all(
            name in found and is_kept(value, found[name])
            for name, value in stored.items()
        )
    if isinstance(stored, list) and isinstance(found, list):
        return len(stored) == len(found) and all(
            map(is_kept, stored, found, strict=True)
        )
    return stored == found


def assert_about(seconds: float, expected: int) -> None:
    """The tolerance allows for a slow recording and a slow test, and is far below the downtime."""
    assert abs(seconds - expected) < 600, f"{seconds} s instead of {expected} s"


def try_command(server: Server, line: str) -> str:
    """Tries to run a command under a lock. Returns "runs", "is skipped" or "is refused"."""
    arguments = ["lock", *line.split(), "--no-wait", "echo", "has run"]
    done = run(PRESENT, *arguments, env=server.environment)
    if done.returncode == 75:
        return "is refused"
    assert done.returncode == 0, done.stderr
    return "runs" if "has run" in done.stdout else "is skipped"


def check_ages(server: Server) -> None:
    lock = get(server, "aged")
    assert_about(lock.holders[0].held.seconds, DOWNTIME_SECONDS)
    assert_about(lock.waiters[0].waited.seconds, DOWNTIME_SECONDS)


def check_holds(server: Server) -> None:
    """Each manual hold keeps its end, and the waiting one follows when the first is released."""
    for owner, days in [("ann", 3), ("bob", 5)]:
        assert try_command(server, "manual") == "is refused"
        (holder,) = get(server, "manual").holders
        assert holder.owner == f"{owner} (by hand)", holder
        assert_about(holder.lease_left.seconds, days * DAY_SECONDS - DOWNTIME_SECONDS)
        command(
            PRESENT, server, f"release manual --reason=done --ticket={holder.ticket}"
        )
    assert try_command(server, "manual") == "runs"


def check_runs(server: Server) -> None:
    assert try_command(server, "report --once=monday") == "is skipped"
    assert try_command(server, "report --once=tuesday") == "runs"
    older = first_event(server, key="site", owner="cy", newest=True, sequence=6, **JOB)
    assert older.refused.reason == api.REFUSED_REASON_REPLACED, older
    newer = first_event(server, key="site", owner="cy", newest=True, sequence=8, **JOB)
    assert newer.HasField("granted"), newer


def check_freezes(server: Server) -> None:
    for key in ("deploy/api", "backup"):
        assert try_command(server, key) == "is refused", key
    for key in ("backup/logs", "thawed/a"):
        assert try_command(server, key) == "runs", key


def check_promotion(server: Server) -> None:
    """The promoted waiter passes the earlier one and the freeze. The earlier one waits until the freeze ends."""
    streams = {}
    for position, owner in enumerate(["hotfix", "ordinary"]):
        streams[owner] = request(server, **deployment(owner), attach={"number": 1})
        event = next(streams[owner])
        assert event.HasField("queued") and event.queued.position == position, event
    server.locks.Unlock(api.UnlockRequest(**deployment("running")))
    assert any(event.HasField("granted") for event in streams["hotfix"])
    server.locks.Unlock(api.UnlockRequest(**deployment("hotfix")))
    assert not get(server, "deploy/web").holders
    command(PRESENT, server, "thaw deploy/")
    assert any(event.HasField("granted") for event in streams["ordinary"])


def check_pools(server: Server) -> None:
    """Members are granted in the order in which they became free, until none is left."""
    for key, members in [("staging", ["d", "c"]), ("ports", ["0", "1"])]:
        fields = MEMBER | {"key": key, "owner": "cy", "ttl": HOUR}
        for member in members:
            response = try_lock(server, fields)
            assert response.granted.member == member, response
        assert try_lock(server, fields).HasField("refused")


def check_revoke(server: Server) -> None:
    shown = json.loads(command(PRESENT, server, "show revoked -o json"))
    (revoke,) = shown["revokes"]
    assert_about(revoke["left_ms"] / 1000, 2 * 3600 - DOWNTIME_SECONDS)
