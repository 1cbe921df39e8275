"""Goal: the result of a run and the decision of a leader follow the table that all clients share."""

import sys
import unittest
from collections.abc import Iterator

from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock import LockLost, NotAcquired, _api, _grpc  # noqa: E402
from ticketlock._client import closed_during_wait  # noqa: E402
from ticketlock._ending import (  # noqa: E402
    Cause,
    Ending,
    Release,
    conclude,
    judge_release,
    queues_again,
)
from ticketlock.errors import _from_status  # noqa: E402

TABLE = ROOT / "tests/client_scenarios/services/endings.txt"
CAUSES = {"-": None, "cancelled": Cause.CANCELLED, "closed": Cause.CLOSED}
FLAGS = {"yes": True, "no": False}
JOBS = FLAGS | {"log": True}
VALUE = object()


def rows() -> Iterator[dict[str, str]]:
    lines = [line.split() for line in TABLE.read_text().splitlines()]
    names, *cases = [words for words in lines if words and words[0][0] != "#"]
    for words in cases:
        row = dict(zip(names, words, strict=True))
        if {"all", "python"} & set(row["clients"].split(",")):
            yield row


def status(code: str, reason: str, retry_after: float | None) -> ticketlock.Error:
    details = _api.ErrorDetails(reason, {}, retry_after)
    return _from_status(_grpc._CODES.index(code), "text", details)


def refusal_and_error(work: str) -> tuple[Exception | None, BaseException | None]:
    match work.split(":"):
        case ["value"]:
            return None, None
        case ["error"]:
            return None, OSError()
        case ["nested", reason]:
            return None, NotAcquired(reason, "text")
        case ["exit"]:
            return None, SystemExit(1)
        case ["not_acquired", reason]:
            return NotAcquired(reason, "text"), None
        case ["status", code, reason]:
            return status(code, reason, None), None
        case ["busy", reason]:
            return status("RESOURCE_EXHAUSTED", reason, 1.0), None
        case ["lost" | "reentry", reason]:
            return LockLost(reason, "text"), None
        case ["closed"]:
            return closed_during_wait(), None
    raise ValueError(work)


def release(lock: str) -> Release:
    match lock.split(":"):
        case ["held"] | ["ending", _]:
            return judge_release("k", None, True)
        case ["unconfirmed"]:
            return judge_release("k", None, None)
        case ["lost", reason]:
            return judge_release("k", LockLost(reason, "text"), None)
        case ["late", reason]:
            return judge_release("k", None, LockLost(reason, "text"))
        case ["forgotten"]:
            loss = LockLost("DISCONNECTED", "text")
            loss._is_forgotten = True
            return judge_release("k", None, loss)
    raise ValueError(lock)


def ending_of(row: dict[str, str]) -> Ending:
    refusal, error = refusal_and_error(row["work"])
    locks = [] if row["locks"] == "-" else row["locks"].split(",")
    ends = [lock.partition(":")[2] for lock in locks if lock.startswith("ending:")]
    return Ending(
        refusal=refusal,
        is_lost_reentry=row["work"].startswith("reentry:"),
        value=VALUE if row["work"] == "value" else None,
        error=error,
        work_seconds=0.0,
        was_cancelled=row["stop"] != "-" or FLAGS[row["revoked"]],
        has_reported_success=False,
        stop=CAUSES[row["stop"]],
        revocation=NotAcquired("REVOKED", "text") if FLAGS[row["revoked"]] else None,
        near_end=LockLost(ends[0], "text") if ends else None,
        releases=[release(lock) for lock in locks],
        is_job=JOBS[row["job"]],
        is_skippable=row["job"] == "yes",
        is_forked=False,
    )


class EndingsTest(unittest.TestCase):
    def result(self, ending: Ending) -> str:
        try:
            self.assertIs(conclude(ending), VALUE)
            return "value"
        except ticketlock.WorkInterrupted as interruption:
            if ending.error:
                self.assertIs(interruption.__cause__, ending.error)
            elif ending.near_end or any(release.loss for release in ending.releases):
                self.assertIsInstance(interruption.__cause__, LockLost)
            return f"interrupted:{interruption.reason}"
        except ticketlock.WorkUnconfirmed as unconfirmed:
            self.assertIs(unconfirmed.value, VALUE)
            return "unconfirmed"
        except BaseException as error:
            if error is ending.refusal:
                return "refusal"
            if error is ending.error:
                return "error"
            raise

    def test_each_row_of_the_table(self) -> None:
        cases = list(rows())
        self.assertTrue(cases)
        for row in cases:
            with self.subTest(" ".join(row.values())):
                ending = ending_of(row)
                self.assertEqual(self.result(ending), row["result"])
                self.assertEqual(queues_again(ending), FLAGS[row["again"]])
