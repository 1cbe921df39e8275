"""Fills a store with job runs, through a server and generated stubs."""

import collections
import itertools
import os
import queue
import re
import time
import urllib.request
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import grpc
from stubs import lock_pb2, service_pb2_grpc, session_pb2

from failover.servers import server

FULL_RECORDS = 1_190_000
RUNS_PER_KEY = 20
IDS_PER_KEY = 100
KEYS_PER_GROUP = 100
RUNS_PER_MESSAGE = 100
RUNS_IN_FLIGHT = 800
OWNER = "cron@worker-17"
METADATA = {"host": "worker-17", "pid": "271828", "command": "import.sh"}

# The fields of a lock request.
Fields = dict[str, object]


def fill(binary: Path, store: str, records: int) -> float:
    """Records this many successful runs. Returns the size of the journal in megabytes."""
    with server(binary, store) as active:
        active.start_active()
        with grpc.insecure_channel(active.listen) as channel:
            Recorder(jobs(records)).record_all(channel)
        with urllib.request.urlopen(f"http://{active.http}/metrics") as response:
            metrics = response.read().decode()

    size = re.search(r"^ticketlock_store_used_bytes (\S+)", metrics, re.MULTILINE)
    assert size, "the server does not report the size of its journal"
    return float(size[1]) / 1e6


def jobs(records: int) -> Iterator[Fields]:
    """With FULL_RECORDS, 10,000 keys each fill the default limits for plain runs and for runs with details, and the IDs reach 99%."""
    plain = records * 200_000 // FULL_RECORDS
    once = records - plain
    for key in keys("jobs/plain", plain, RUNS_PER_KEY):
        yield {"key": key, "record_run": True}
    for number, key in enumerate(keys("jobs/once", once, IDS_PER_KEY)):
        yield {"key": key, "once": f"file-{number}.csv"}


def keys(prefix: str, runs: int, runs_per_key: int) -> Iterator[str]:
    """Yields the key of each run.

    Only one group of keys takes turns. If all keys did, a shard above its quota would evict each key before its next run.
    """
    for number in range(runs):
        group = number // (KEYS_PER_GROUP * runs_per_key)
        yield f"{prefix}/{group}/{number % KEYS_PER_GROUP}"


class Recorder:
    """Records runs on one session, and retries those that a busy store rejects."""

    def __init__(self, runs: Iterable[Fields]) -> None:
        self._waiting = collections.deque(runs)
        # By the ID of the unlock call.
        self._sent: dict[int, Fields] = {}
        self._call_ids = itertools.count(1)

    def record_all(self, channel: grpc.Channel) -> None:
        outbox: queue.SimpleQueue[object] = queue.SimpleQueue()
        stub = service_pb2_grpc.LockServiceStub(channel)
        responses = stub.Session(iter(outbox.get, None))
        outbox.put(session_pb2.SessionRequest(number=1, hello={"owner": OWNER}))

        numbers = itertools.count(2)
        try:
            while self._waiting or self._sent:
                if self._waiting and len(self._sent) < RUNS_IN_FLIGHT:
                    outbox.put(self._next_message(next(numbers)))
                else:
                    self._read(next(responses))
        finally:
            outbox.put(None)

    def _next_message(self, number: int) -> object:
        """Each run is a lock call and its unlock call, which the server executes in this order."""
        message = session_pb2.SessionRequest(number=number, heartbeat=True)
        for _ in range(min(RUNS_PER_MESSAGE, len(self._waiting))):
            fields = self._waiting.popleft()
            lock_id = next(self._call_ids)
            unlock_id = next(self._call_ids)
            self._sent[unlock_id] = fields

            request = {"key": fields["key"], "request_id": os.urandom(16)}
            lock = {**fields, **request, "metadata": METADATA}
            outcome = {"status": lock_pb2.OUTCOME_STATUS_SUCCESS}
            message.calls.add(id=lock_id, lock=lock)
            message.calls.add(id=unlock_id, unlock={**request, "outcome": outcome})
        return message

    def _read(self, response: Any) -> None:
        is_busy = False
        for event in response.events:
            kind = event.WhichOneof("event")
            if event.error.reason == "SHARD_BUSY":
                is_busy = True
            elif kind not in ("granted", "unlocked", "unlock"):
                raise RuntimeError(f"failed to record a run: {event}")

            fields = self._sent.pop(event.id, None)
            if fields and event.unlock.result != lock_pb2.UNLOCK_RESULT_RELEASED:
                self._waiting.append(fields)
        if is_busy:
            time.sleep(0.05)
