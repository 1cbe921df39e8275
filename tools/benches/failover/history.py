"""Fills a store with job runs, through a server and generated stubs."""

import itertools
import os
import queue
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from stubs import lock_pb2, service_pb2_grpc, session_pb2

from failover.servers import server

FULL_RECORDS = 576_000
RUNS_PER_KEY = 20
IDS_PER_KEY = 200
RUNS_PER_MESSAGE = 100
MESSAGES_IN_FLIGHT = 8
# These bring the journal of a full history to about 190 MB.
OWNER = "scheduler@worker-17.example.com"
METADATA = {"host": "worker-17.example.com", "pid": "271828", "command": "import.sh"}
NOTE = "imported 1,234 rows"


def fill(binary: Path, store: str, records: int) -> float:
    """Records this many successful runs. Returns the size of the journal in megabytes."""
    with server(binary, store) as active:
        active.start_active()
        with grpc.insecure_channel(active.listen) as channel:
            record_runs(channel, jobs(records))
        with urllib.request.urlopen(f"http://{active.http}/metrics") as response:
            metrics = response.read().decode()

    size = re.search(r"^ticketlock_store_used_bytes (\S+)", metrics, re.MULTILINE)
    assert size, "the server does not report the size of its journal"
    return float(size[1]) / 1e6


def jobs(records: int) -> Iterator[dict[str, object]]:
    """Yields the fields of each lock request.

    A third each are plain runs, sequence jobs and once jobs. Up to FULL_RECORDS, the default limits retain them all.
    """
    keys = records // 3 // RUNS_PER_KEY + 1
    for number in range(records):
        index, kind = divmod(number, 3)
        if kind == 0:
            yield {"key": f"jobs/plain/{index % keys}", "record_run": True}
        elif kind == 1:
            key = f"jobs/sequence/{index % keys}"
            yield {"key": key, "newest": True, "sequence": index + 1}
        else:
            key = f"jobs/once/{index % (keys * RUNS_PER_KEY // IDS_PER_KEY + 1)}"
            yield {"key": key, "once": f"file-{index}.csv"}


def record_runs(channel: grpc.Channel, requests: Iterator[dict[str, object]]) -> None:
    outbox: queue.SimpleQueue[object] = queue.SimpleQueue()
    stub = service_pb2_grpc.LockServiceStub(channel)
    responses = stub.Session(iter(outbox.get, None))
    outbox.put(session_pb2.SessionRequest(number=1, hello={"owner": OWNER}))

    call_ids = itertools.count(1)
    pending = 0
    try:
        for number in itertools.count(2):
            message = session_pb2.SessionRequest(number=number, heartbeat=True)
            for fields in itertools.islice(requests, RUNS_PER_MESSAGE):
                add_run(message, fields, call_ids)
                pending += 1
            if not message.calls:
                break
            outbox.put(message)
            while pending >= RUNS_PER_MESSAGE * MESSAGES_IN_FLIGHT:
                pending -= count_releases(next(responses))

        while pending:
            pending -= count_releases(next(responses))
    finally:
        outbox.put(None)


def add_run(message: Any, fields: dict[str, object], call_ids: Iterator[int]) -> None:
    """Adds a lock call and its unlock call, which the server executes in this order."""
    request_id = os.urandom(16)
    lock = {**fields, "request_id": request_id, "metadata": METADATA}
    outcome = {"status": lock_pb2.OUTCOME_STATUS_SUCCESS, "note": NOTE}
    unlock = {"key": fields["key"], "request_id": request_id, "outcome": outcome}
    message.calls.add(id=next(call_ids), lock=lock)
    message.calls.add(id=next(call_ids), unlock=unlock)


def count_releases(response: Any) -> int:
    """Fails if a run did not succeed, because the history would then be smaller than reported."""
    count = 0
    for event in response.events:
        kind = event.WhichOneof("event")
        if kind == "unlock" and event.unlock.result == lock_pb2.UNLOCK_RESULT_RELEASED:
            count += 1
        elif kind not in ("granted", "unlocked"):
            raise RuntimeError(f"failed to record a run: {event}")
    return count
