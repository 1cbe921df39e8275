"""Goal: free keys share a message, and a run never waits for a key while it may have a later one, whatever the order of the answers."""

import gc
import math
import sys
import threading
import unittest
from typing import Any
from unittest import mock

from processes import Server
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock import _api, _options  # noqa: E402
from ticketlock._client import Sessions  # noqa: E402
from ticketlock._ending import Cause  # noqa: E402
from ticketlock._lock import Claim  # noqa: E402
from ticketlock._plan import Plan  # noqa: E402
from ticketlock._session import Session  # noqa: E402
from ticketlock._steps import Acquisition  # noqa: E402
from ticketlock._stop import Stop  # noqa: E402
from ticketlock._ticket import Ticket  # noqa: E402

Response = _api.method("Session")[1]
BROKEN = ticketlock.Unavailable("UNAVAILABLE", "broken")
GRANTED = {"granted": {"fencing_token": 7, "ttl": {"seconds": 300}}}
QUEUED = {"queued": {"position": 1}}
EXPIRED = {"lost": {"reason": "LOST_REASON_EXPIRED"}}
CANCELLED = {"unlock": {}}
LEFT_OUT = {"error": {"code": 10, "reason": "LEFT_OUT"}}
FAILED_COMMIT = {"error": {"code": 14, "reason": "STORE_UNAVAILABLE"}}
BUSY = {"error": {"code": 8, "reason": "SHARD_BUSY", "retry_after": {"seconds": 1}}}
DENIED = {"error": {"code": 7, "reason": "PERMISSION_DENIED"}}


class MessagesTest(unittest.TestCase):
    """Records what the client sends to a real server."""

    def connect(self, *flags: str) -> None:
        server = self.enterContext(Server(*flags))
        self.client = self.enterContext(ticketlock.Client(server.grpc))
        self.client.get("k")

    def batches(self, keys: Any, **options: object) -> list[int]:
        """Returns the number of calls in each message of a run."""
        counts = []
        next_message = Session.next_message

        def record(session: Session, now: float) -> Any:
            message = next_message(session, now)
            if message and any(not call.HasField("renew") for call in message.calls):
                counts.append(len(message.calls))
            return message

        with mock.patch.object(Session, "next_message", record):
            self.client.run_many(list(keys), lambda *_: None, **options)
        return counts

    def test_only_plain_requests_share_a_message(self) -> None:
        self.connect()
        for options in {}, {"shared": True}, {"capacity": 2}, {"wait_timeout": 0}:
            self.assertEqual(self.batches("abc", **options), [3, 3], options)
        for name in "sequence", "record_run", "newest", "min_hold", "lock_delay":
            keys = [f"{name}/a", f"{name}/b"]
            self.assertEqual(self.batches(keys, **{name: 1}), [1, 1, 2], name)
        self.assertEqual(self.batches("xy", once="1"), [1, 1, 2])
        with self.client.lock("c"):
            self.assertEqual(self.batches("abcde", reentrant=True), [2, 2, 4])

    def test_long_keys_are_only_sent_once(self) -> None:
        self.connect()
        counts = self.batches(f"{number:0100}" for number in range(60))
        self.assertEqual(sum(counts), 120)
        self.assertLess(len(counts), 12)

    def test_a_chain_that_is_too_large_for_the_server_goes_key_by_key(self) -> None:
        self.connect("--request-bytes-max", "2048")
        counts = self.batches(f"{number:0100}" for number in range(10))
        self.assertEqual(counts[0], 10)

    def test_a_chain_needs_no_garbage_collector(self) -> None:
        self.connect()
        gc.collect()
        gc.disable()
        self.addCleanup(gc.enable)
        self.batches(f"unused/{number:0100}" for number in range(60))
        self.client.close()
        tickets = [item for item in gc.get_objects() if type(item) is Ticket]
        self.assertLessEqual(sum("unused/" in ticket.key for ticket in tickets), 1)


class AnswersTest(unittest.TestCase):
    """Gives the state machine its answers and its time."""

    def setUp(self) -> None:
        self.now = 1000.0
        for module in "_chain", "_lock", "_steps":
            self.enterContext(
                mock.patch(f"ticketlock.{module}.clock", lambda: self.now)
            )
        self.enterContext(mock.patch("ticketlock._connection.Connection.wake"))
        self.log = self.enterContext(mock.patch("ticketlock._lock._log"))
        loop = mock.Mock(call_soon=lambda task: task())
        self.sessions = Sessions(ticketlock.Client("127.0.0.1:1")._configuration, loop)
        self.session = self.sessions.connection("a").session
        self.results: list[Any] = []
        # The latest call for each key.
        self.calls: dict[str, Any] = {}
        self.open()

    def open(self, **fields: object) -> None:
        self.session.on_stream_opened()
        self.session.next_message(self.now)
        welcome = {
            "heartbeat": {"seconds": 10},
            "locks_max": 100,
            "waiters_max": 100,
            "calls_max": 100,
        }
        self.session.on_message(Response(welcome=welcome | fields), self.now)

    def start(self, keys: str = "abc", **options: object) -> None:
        claims = [
            Claim(self.sessions, _options.Options(key, ttl=300, **options))
            for key in keys
        ]
        plan = Plan(self.sessions, claims, "caller", math.inf)
        self.stop = Stop(plan, threading.Event())
        Acquisition(plan, self.stop).start(self.results.append)

    def send_chain(self, **options: object) -> None:
        self.start(**options)
        self.expect("lock a", "then b", "then c")

    def notify(self) -> None:
        while self.session.notifications:
            notify, value = self.session.notifications.popleft()
            notify(value)

    def expect(self, *expected: str) -> None:
        """Checks the next calls. `then` stands for a request with a condition."""
        sent = []
        while message := self.session.next_message(self.now):
            for call in message.calls:
                kind = call.WhichOneof("call")
                key = getattr(call, kind).key
                self.calls[key] = call
                sent.append(f"{'then' if call.lock.if_granted else kind} {key}")
        self.notify()
        self.assertCountEqual(sent, expected)

    def answer(self, **answers: Any) -> None:
        events = [{"id": self.calls[key].id, **event} for key, event in answers.items()]
        self.session.on_message(Response(events=events), self.now)
        self.notify()

    def break_stream(self) -> None:
        self.session.on_stream_lost(BROKEN, self.now)
        self.notify()

    def run_for(self, seconds: float, *, has_server: bool = True) -> None:
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            self.session.tick(self.now)
            self.notify()
            if not has_server:
                self.break_stream()

    def check_error(self, reason: str) -> None:
        self.assertEqual([error.reason for error in self.results], [reason])

    def test_a_member_that_waits_becomes_a_single_request(self) -> None:
        positions: list[int] = []
        self.start("abcd", on_queued=positions.append)
        self.expect("lock a", "then b", "then c", "then d")
        first = self.calls["b"].lock
        self.assertEqual(first.if_granted, self.calls["a"].id)
        self.answer(d=LEFT_OUT, b=QUEUED)
        self.answer(c=LEFT_OUT, a=GRANTED)
        self.assertEqual(positions, [1])

        self.break_stream()
        self.open()
        self.expect("lock a", "lock b")
        self.assertEqual(self.calls["b"].lock.request_id, first.request_id)
        self.answer(b=GRANTED)
        self.expect("renew b")
        self.answer(b={"renew": {"status": _api.RENEWED, "ttl": {"seconds": 300}}})
        self.expect("lock c", "then d")
        self.assertEqual(self.calls["d"].lock.enclosing.keys, ["a", "b", "c"])

    def test_the_run_awaits_the_cancels_of_an_irregular_chain(self) -> None:
        for answer in FAILED_COMMIT, BUSY, QUEUED, EXPIRED:
            with self.subTest(answer):
                self.setUp()
                seen: list[object] = []
                self.send_chain(on_queued=seen.append, on_lost=seen.append)
                request_id = self.calls["b"].lock.request_id
                self.answer(b=answer, c=GRANTED)
                self.run_for(2)
                self.expect()

                self.answer(a=GRANTED)
                self.expect("unlock b", "unlock c")
                self.assertFalse(self.calls["c"].unlock.HasField("outcome"))
                self.answer(b=CANCELLED)
                self.run_for(40)
                self.expect()

                self.answer(c={"unlock": {"ended_by": "LOST_REASON_EXPIRED"}})
                self.expect("lock b")
                self.assertNotEqual(self.calls["b"].lock.request_id, request_id)
                self.assertEqual(seen + self.results + self.log.mock_calls, [])

    def test_a_grant_that_runs_out_before_the_last_answer_is_given_back(self) -> None:
        self.send_chain(auto_renew=False)
        self.answer(a={"granted": {"fencing_token": 7, "ttl": {"seconds": 1}}})
        self.run_for(2)
        self.answer(b=GRANTED, c=LEFT_OUT)
        self.expect("unlock a", "unlock b")
        self.assertFalse(self.calls["a"].unlock.abandoned)
        self.answer(a=CANCELLED, b=CANCELLED)
        self.expect("lock a")

    def test_a_chain_does_not_outlast_its_stream(self) -> None:
        self.start()
        self.break_stream()
        self.open()
        self.expect("lock a")

    def test_the_limits_of_the_session_end_a_chain(self) -> None:
        for limit in "calls_max", "locks_max", "waiters_max":
            self.setUp()
            self.break_stream()
            self.open(**{limit: 2})
            self.start()
            self.expect("lock a", "then b")

    def test_a_split_chain_continues_as_a_chain(self) -> None:
        self.send_chain()
        self.answer(a=GRANTED, b=LEFT_OUT, c=LEFT_OUT)
        self.expect("lock b", "then c")

    def test_a_member_is_never_sent_without_its_condition(self) -> None:
        self.start()
        with mock.patch("ticketlock._outbox._IN_FLIGHT_MAX", 1):
            self.expect("lock a")
        self.answer(a=DENIED)
        self.expect()
        self.check_error("PERMISSION_DENIED")

    def test_a_missing_permission_confirms_a_cancel(self) -> None:
        self.send_chain()
        self.break_stream()
        self.open()
        self.expect("unlock a", "unlock b", "unlock c")
        self.answer(a=CANCELLED, b=DENIED, c=CANCELLED)
        self.expect("lock a")

    def test_a_refused_stream_confirms_no_cancel(self) -> None:
        self.send_chain()
        self.break_stream()
        self.session.on_stream_lost(ticketlock.Error("UNAUTHENTICATED", ""), self.now)
        self.notify()
        self.check_error("UNAUTHENTICATED")

    def test_cancels_have_the_patience_of_a_request_and_outlast_it(self) -> None:
        for answers, seconds in ({}, 5), ({"a": QUEUED}, 30):
            self.setUp()
            self.send_chain()
            self.answer(**answers)
            self.run_for(seconds - 1, has_server=False)
            self.assertEqual(self.results, [])
            self.run_for(2, has_server=False)
            self.check_error("UNAVAILABLE")
            self.open()
            self.expect("unlock a", "unlock b", "unlock c")

    def test_the_wait_timeout_limits_the_wait_for_cancels(self) -> None:
        self.send_chain(wait_timeout=0)
        self.answer(a=FAILED_COMMIT, b=GRANTED, c=GRANTED)
        self.expect("unlock a", "unlock b", "unlock c")
        self.run_for(4)
        self.assertEqual(self.results, [])
        self.run_for(2)
        self.check_error("DEADLINE_EXCEEDED")

    def test_a_timeout_during_the_cancels_names_the_outage(self) -> None:
        self.send_chain()
        self.break_stream()
        self.stop.give_up(Cause.TIMED_OUT)
        self.check_error("UNAVAILABLE")

    def test_the_loss_of_an_earlier_key_ends_the_wait_for_cancels(self) -> None:
        self.send_chain()
        self.answer(a=GRANTED, b=FAILED_COMMIT, c=GRANTED)
        self.expect("unlock b", "unlock c")
        self.answer(a=EXPIRED)
        self.check_error("EXPIRED")
        self.answer(b=CANCELLED, c=CANCELLED)
        self.expect()

    def test_a_cancellation_drops_unsent_members_and_cancels_the_others(self) -> None:
        self.start()
        with mock.patch("ticketlock._outbox._IN_FLIGHT_MAX", 2):
            self.expect("lock a", "then b")
        self.stop.give_up(Cause.CANCELLED)
        self.expect("unlock a", "unlock b")
        self.check_error("CANCELLED")
