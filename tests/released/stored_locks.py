"""Fills a store with each kind of record, and checks that a later version finds all of them."""

import json
import tarfile
import tempfile
from pathlib import Path

from google.protobuf.json_format import MessageToDict
from processes import BOUND_SECONDS
from stubs import lock_pb2 as api
from support.pauses import wait_for
from versions import PRESENT, Server, output_of

HOUR = {"seconds": 3600}
PERMITS = {"mode": api.LOCK_MODE_PERMITS, "capacity": 5}
HOLDERS = [
    {"key": "queue"},
    *[{"key": "shared", "mode": api.LOCK_MODE_SHARED}] * 2,
    *[{"key": "permits", "permits": permits, **PERMITS} for permits in (2, 1)],
    *[{"key": "reentered", "owner": "ann", "same_owner": api.SAME_OWNER_REENTER}] * 2,
    {
        "key": "limits",
        "max_hold": HOUR,
        "lock_delay": {"seconds": 60},
        "min_hold": HOUR,
    },
    {"key": "unusual: ä漢 %/#", "owner": "ä/1"},
]
WAITERS = [
    {"key": "queue"},
    {"key": "queue", "newest": True},
    {"key": "queue", "wait_timeout": HOUR},
    {"key": "pending"},
]
OUTCOME = api.Outcome(status=api.OUTCOME_STATUS_FAILURE, note="half done")


def request(number: int, fields: dict, version: str) -> dict:
    common = {
        "owner": f"owner-{number}",
        "request_id": b"%016d" % number,
        "ttl": HOUR,
        "metadata": {"host": "a"},
    }
    return {
        name: value
        for name, value in (common | fields).items()
        if version != "0.1" or name not in ("min_hold", "newest")
    }


def try_lock(server: Server, fields: dict) -> api.TryLockResponse:
    return server.locks.TryLock(api.TryLockRequest(**fields), timeout=BOUND_SECONDS)


def waiters(server: Server, version: str, attach: int) -> list:
    """Returns the streams of the waiters, each with its first event."""
    streams = []
    for number, fields in enumerate(WAITERS, 100):
        policy = {
            "on_disconnect": api.ON_DISCONNECT_GRACE,
            "grace": HOUR,
            "attach": {"number": attach},
        }
        stream = server.locks.Lock(
            api.LockRequest(**request(number, fields, version), **policy),
            timeout=BOUND_SECONDS,
        )
        streams.append((stream, next(stream)))
    return streams


def listed(server: Server) -> list[dict]:
    """Returns the locks without the fields that a restart changes."""
    locks = [
        MessageToDict(lock)
        for lock in server.locks.ListLocks(api.ListLocksRequest()).locks
    ]
    changing = {
        "held",
        "leaseLeft",
        "waited",
        "connected",
        "address",
        "recovered",
        "lockDelayLeft",
        "lastHeard",
    }
    return json.loads(
        json.dumps(locks),
        object_hook=lambda fields: {
            name: fields[name] for name in sorted(fields.keys() - changing)
        },
    )


def inspected(program: Path, store: Path) -> dict:
    found = json.loads(output_of(program, "inspect", store, "-o", "json"))
    return {
        name: found[name]
        for name in (
            "store_id",
            "shards",
            "highest_number",
            "remembered_ends",
            "pending_outcomes",
        )
    }


def write(program: Path, samples: Path) -> None:
    version = samples.name
    with (
        tempfile.TemporaryDirectory() as folder,
        Server(program, f"file:{folder}") as server,
    ):
        ending = [
            {"key": "pending"},
            {"key": "blocked", "min_hold": HOUR},
            {"key": "revoked"},
        ]
        requests = [
            request(number, fields, version)
            for number, fields in enumerate(HOLDERS + ending)
        ]
        *tokens, pending, blocked, revoked = (
            try_lock(server, fields).granted.fencing_token for fields in requests
        )
        detached = output_of(
            program,
            *"lock detached --detach --ttl=2h --owner=ann --metadata=host=a".split(),
            env=server.environment,
        )
        for stream, _ in waiters(server, version, 1):
            stream.cancel()
        wait_for(
            "a disconnect",
            lambda: (
                not server.locks.GetLock(api.GetLockRequest(key="pending"))
                .lock.waiters[0]
                .connected
            ),
        )
        for fields, token in [(requests[-3], pending), (requests[-2], blocked)]:
            server.locks.Unlock(
                api.UnlockRequest(
                    key=fields["key"],
                    owner=fields["owner"],
                    fencing_token=token,
                    outcome=OUTCOME,
                )
            )
        output_of(
            program,
            "force-unlock",
            "revoked",
            "--token",
            revoked,
            "--reason=stuck",
            "--owner=op",
            "-y",
            env=server.environment,
        )
        output_of(program, "backup", samples / "locks.backup", env=server.environment)
        expected = {
            "locks": listed(server),
            "tokens": tokens,
            "detached": int(detached),
        }
        server.process.kill()
        server.stop()
        pack(Path(folder), samples / "killed.tar.gz")
        expected |= inspected(program, Path(folder))
        assert expected["remembered_ends"] and expected["pending_outcomes"]
        Server(program, f"file:{folder}").stop()
        pack(Path(folder), samples / "stopped.tar.gz")
    (samples / "locks.json").write_text(json.dumps(expected) + "\n")


def pack(folder: Path, archive: Path) -> None:
    """Archives the files that contain a store, without the names of their user and group."""

    def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return member

    with tarfile.open(archive, "w:gz") as tar:
        for path in sorted(folder.iterdir()):
            if path.name not in ("reserve", "ballast", "admin.sock"):
                tar.add(path, path.name, filter=without_owner)


def check(store: Path, samples: Path, *, is_restored: bool = False) -> None:
    """Uses each lock as its client would after an update."""
    version, expected = samples.name, json.loads((samples / "locks.json").read_text())
    found = inspected(PRESENT, store)
    assert (found.pop("store_id") == expected["store_id"]) != is_restored
    assert found.pop("highest_number") >= expected["highest_number"]
    assert found.items() <= expected.items(), found
    with Server(PRESENT, f"file:{store}") as server:
        for old, new in zip(expected["locks"], listed(server), strict=True):
            assert old == new, f"\nstored {old}\nfound  {new}"
        if is_restored:
            server.end_pause()
        *queue, (stream, event) = waiters(server, version, 2)
        assert [event.queued.position for _, event in queue] == [0, 1, 2]
        assert (
            event if event.HasField("granted") else next(stream)
        ).granted.previous_outcome == OUTCOME
        for number, (fields, token) in enumerate(
            zip(HOLDERS, expected["tokens"], strict=True)
        ):
            fields = request(number, fields, version)
            assert try_lock(server, fields).granted.fencing_token == token, fields
            unlock = api.UnlockRequest(
                key=fields["key"], fencing_token=token, request_id=fields["request_id"]
            )
            assert server.locks.Unlock(unlock).result == api.UNLOCK_RESULT_RELEASED, (
                fields
            )
        highest = expected["tokens"][0]
        for stream, queued in queue:
            granted = next(
                event.granted for event in stream if event.HasField("granted")
            )
            assert (
                granted.ticket == queued.queued.ticket
                and granted.fencing_token > highest
            )
            highest = granted.fencing_token
            server.locks.Unlock(api.UnlockRequest(key="queue", fencing_token=highest))
        for command in ("renew", "unlock"):
            output_of(
                PRESENT,
                command,
                "detached",
                "--token",
                expected["detached"],
                env=server.environment,
            )
        server.process.kill()
