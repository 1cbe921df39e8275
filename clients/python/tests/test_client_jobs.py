"""Goal: the Python clients run a job until it has succeeded, and report no success that the caller or the server has not confirmed."""

import asyncio
import datetime
import json
import sys
import unittest
import urllib.request
from typing import Any

import test_client_session
from processes import BOUND_SECONDS, Server
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock._options import outcome  # noqa: E402


class JobTest(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(Server())
        self.client = self.enterContext(ticketlock.Client(self.server.grpc))

    def check_runs(self, *expected: str) -> None:
        """Compares the outcomes that the server has recorded, the oldest first."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(
            f"http://{self.server.http}/v1/history?key=k&only_runs=true",
            timeout=BOUND_SECONDS,
        ) as response:
            events = [it["event"] for it in reversed(json.load(response)["events"])]
        statuses = [
            it["outcome"]["status"].removeprefix("OUTCOME_STATUS_") for it in events
        ]
        self.assertEqual(statuses, list(expected))

    def test_a_job_runs_until_it_has_succeeded(self) -> None:
        with self.assertRaises(KeyError), self.client.lock("k", once="monday"):
            raise KeyError
        self.client.lock("k", once="monday").unlock(note="no outcome")
        self.assertTrue(self.client.lock("k", once="monday").release())
        with self.client.lock("k", once="monday"):
            self.assertIsNone(self.client.try_lock("k", once="monday"))
        self.assertRaisesRegex(
            ticketlock.NotAcquired,
            "^ALREADY_DONE",
            self.client.try_lock,
            "k",
            once="monday",
        )
        self.assertRaises(ticketlock.AlreadyDone, self.client.lock, "k", once="monday")
        self.client.locked("k", record_run=True, shared=True)(lambda: None)()
        self.check_runs("FAILURE", "UNSPECIFIED", "UNSPECIFIED", "SUCCESS", "SUCCESS")

    def test_an_exit_with_status_0_is_a_success(self) -> None:
        async def exit_in_task(status: int) -> None:
            async with ticketlock.aio.Client(self.server.grpc) as client:
                with self.assertRaises(SystemExit):
                    async with client.lock("k", record_run=True):
                        sys.exit(status)

        job = self.client.locked("k", record_run=True)(sys.exit)
        for status in (143, "a message", 0, None):
            self.assertRaises(SystemExit, job, status)
        asyncio.run(exit_in_task(1))
        asyncio.run(exit_in_task(0))
        self.check_runs(
            "FAILURE", "FAILURE", "SUCCESS", "SUCCESS", "FAILURE", "SUCCESS"
        )

    def test_only_a_lost_job_replaces_an_exit_with_status_0(self) -> None:
        for is_job, error in ((True, ticketlock.LockLost), (False, SystemExit)):
            with (
                self.assertLogs("ticketlock"),
                self.assertRaises(error),
                self.client.lock("k", record_run=is_job) as lock,
            ):
                self.client.unlock_token("k", lock.fencing_token)
                lock.lost()
                sys.exit(0)

    def test_a_cancelled_job_has_failed(self) -> None:
        async def scenario() -> None:
            async with ticketlock.aio.Client(self.server.grpc) as client:
                for owner, day in ((client, "monday"), (self.client, "tuesday")):

                    @owner.locked("k", once=day)
                    async def job(started: asyncio.Event | None) -> None:
                        if started:
                            started.set()
                            await asyncio.Event().wait()

                    task = asyncio.create_task(job(started := asyncio.Event()))
                    await started.wait()
                    task.cancel()
                    await asyncio.wait([task])
                    await job(None)
                    with self.assertRaises(ticketlock.aio.AlreadyDone):
                        await client.try_lock("k", once=day)

        asyncio.run(scenario())
        self.check_runs("FAILURE", "SUCCESS", "FAILURE", "SUCCESS")

    def test_invalid_options_are_named(self) -> None:
        cases: list[dict[str, Any]] = [
            {"once": it} for it in ("", True, 1.0, datetime.date.min)
        ]
        cases += [
            {"sequence": it} for it in (False, 1.0, "1", -1, 2**53, datetime.date.min)
        ]
        cases += [
            job | other
            for job in ({"once": "a"}, {"sequence": 0})
            for other in ({"shared": True}, {"capacity": 2})
        ]
        cases += [
            job | {"reentrant": True}
            for job in ({"once": "a"}, {"sequence": 0}, {"record_run": True})
        ]
        for options in cases:
            for request in (self.client.lock, self.client.try_lock, self.client.locked):
                self.assertRaisesRegex(
                    (TypeError, ValueError),
                    f"^{next(iter(options))}: ",
                    request,
                    "k",
                    **options,
                )
        self.assertRaisesRegex(
            ticketlock.Error,
            "^INVALID_JOB: once",
            self.client.lock,
            "k",
            once="x" * 129,
        )

    def test_only_a_boolean_marks_a_job_as_done(self) -> None:
        for success in (OSError(), "failed", 1, 0, ["error"], print):
            lock = self.client.lock("k", once="monday")
            with self.assertRaisesRegex(TypeError, "^success: "):
                lock.unlock(success=success)
            token = self.client.lock("k", once="monday").detach()
            with self.assertRaisesRegex(TypeError, "^success: "):
                self.client.unlock_token("k", token, success=success)
        self.assertIsNotNone(self.client.try_lock("k", once="monday"))
        with self.assertRaisesRegex(TypeError, "^success: "):
            self.client.lock("plain").unlock(success=OSError())

    def test_an_unlock_by_token_needs_the_outcome_of_a_job(self) -> None:
        async def unlock_in_task(key: str, token: int) -> None:
            async with ticketlock.aio.Client(self.server.grpc) as client:
                await client.unlock_token(key, token)

        for unlock, options in (
            (self.client.unlock_token, {"once": "monday"}),
            (lambda *it: asyncio.run(unlock_in_task(*it)), {"sequence": 7}),
        ):
            token = self.client.lock("k", **options).detach()
            with self.assertRaisesRegex(RuntimeError, "released.*success=True"):
                unlock("k", token)
        token = self.client.try_lock("k", once="monday").detach()
        self.assertTrue(self.client.unlock_token("k", token, success=True))
        token = self.client.lock("k", record_run=True).detach()
        self.assertTrue(self.client.unlock_token("k", token))
        self.check_runs("FAILURE", "FAILURE", "SUCCESS", "UNSPECIFIED")

    def test_only_the_job_itself_reports_its_success(self) -> None:
        with (
            self.assertRaisesRegex(RuntimeError, "other reentrant claims"),
            self.client.lock("k", once="monday"),
        ):
            inner = self.client.lock("k", reentrant=True)
        inner.unlock()
        with (
            self.assertRaisesRegex(RuntimeError, "without an outcome"),
            self.client.lock("k", once="monday") as lock,
        ):
            lock.unlock()
        with (
            self.client.lock("k", once="monday"),
            self.client.lock("k", reentrant=True),
        ):
            pass
        self.check_runs("FAILURE", "UNSPECIFIED", "SUCCESS")

    def test_a_reentry_that_ends_last_cannot_undo_a_failure(self) -> None:
        job = self.client.lock("k", once="monday")
        inner = self.client.lock("k", reentrant=True)
        job.unlock(success=False)
        inner.unlock(success=True)
        self.check_runs("FAILURE")

    def test_the_refusal_of_a_lower_number_names_the_way_out(self) -> None:
        self.client.lock("k", sequence=7).unlock(success=True)
        message = "the higher sequence 7 has succeeded at .*ticketlock forget"
        with self.assertRaisesRegex(ticketlock.NotAcquired, message):
            self.client.lock("k", sequence=6)

    def test_an_unconfirmed_success_is_an_error(self) -> None:
        lock = self.client.lock("lost", once="monday")
        self.client.unlock_token("lost", lock.fencing_token, success=False)
        lock.lost()
        self.assertRaises(ticketlock.LockLost, lock.release, success=True)

        async def scenario() -> None:
            client = ticketlock.aio.Client(self.server.grpc)
            with self.assertRaisesRegex(ticketlock.LockLost, "^CLOSED"):
                async with client.lock("closed", once="monday"):
                    await client.close()
            client = ticketlock.aio.Client(self.server.grpc, timeout=0.5)
            with self.assertRaisesRegex(
                ticketlock.Unavailable, "no server acknowledged"
            ):
                async with client.lock("k", record_run=True):
                    self.server.process.kill()
                    self.server.process.wait()

        asyncio.run(scenario())


class JobSessionTest(unittest.TestCase):
    """These tests play the server, for answers that a real one rarely gives."""

    def setUp(self) -> None:
        self.driver = test_client_session.SessionTest()
        self.driver.setUp()

    def test_a_withdrawn_grant_with_a_number_is_requested_again(self) -> None:
        self.driver.request(sequence=0)
        (call,) = self.driver.calls()
        self.driver.answer(call, queued={})
        self.driver.answer(call, lost={"reason": "LOST_REASON_NOT_ACKED"})
        self.assertEqual(
            [it.lock.HasField("sequence") for it in self.driver.calls()], [True]
        )

    def test_a_repeated_unlock_does_not_confirm_a_success(self) -> None:
        driver = self.driver
        ticket, _ = driver.hold(once="monday")
        driver.session.requests.unlock(ticket, outcome(True, ""), driver.now)
        driver.calls()
        driver.session.on_stream_lost(test_client_session.BROKEN, driver.now)
        driver.open()
        (call,) = driver.calls()
        driver.answer(call, unlock={"result": "UNLOCK_RESULT_ALREADY_RELEASED"})
        self.assertEqual(driver.events(ticket), ["on_unlocked UNAVAILABLE"])
