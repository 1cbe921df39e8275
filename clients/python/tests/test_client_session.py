"""Goal: the state machine of the Python client keeps its rules for orders of events and times that a real server rarely produces."""

import math
import sys
import unittest
from typing import Any

from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from google.protobuf.message import Message  # noqa: E402
from ticketlock import _api  # noqa: E402
from ticketlock._ending import judge_release  # noqa: E402
from ticketlock._options import Options, outcome  # noqa: E402
from ticketlock._session import Session  # noqa: E402
from ticketlock._stalls import Stalls  # noqa: E402
from ticketlock._ticket import Ticket  # noqa: E402

Response = _api.method("Session")[1]
BROKEN = ticketlock.Unavailable("UNAVAILABLE", "broken")


class Recorder:
    """Records each notification as its name, with the reason of its error."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def __getattr__(self, name: str) -> Any:
        return lambda value: self.events.append(
            f"{name} {getattr(value, 'reason', '')}".strip()
        )


class SessionCase(unittest.TestCase):
    def setUp(self) -> None:
        self.session, self.now, self.last_sent = Session("owner", timeout=30), 1000.0, 0
        self.open()

    def open(self, store: bytes = b"store", limit: int = 10_000) -> None:
        self.session.on_stream_opened()
        (hello,) = self.sent()
        self.assertEqual(hello.hello.owner, "owner")
        self.receive(
            welcome={
                "store_id": store,
                "heartbeat": {"seconds": 10},
                "locks_max": limit,
                "waiters_max": limit,
                "calls_max": 300,
            }
        )

    def sent(self) -> list[Any]:
        messages = list(iter(lambda: self.session.next_message(self.now), None))
        self.last_sent = messages[-1].number if messages else self.last_sent
        return messages

    def calls(self) -> list[Any]:
        return [call for message in self.sent() for call in message.calls]

    def receive(self, **fields: object) -> None:
        self.session.on_message(Response(**fields), self.now)

    def answer(self, call: Message, **event: object) -> None:
        self.receive(events=[{"id": call.id, "as_of": self.last_sent, **event}])

    def events(self, ticket: Ticket) -> list[str]:
        while self.session.notifications:
            notify, value = self.session.notifications.popleft()
            notify(value)
        events, ticket.recipient.events = ticket.recipient.events, []
        return events

    def pause(self, seconds: float) -> None:
        """The client cannot run."""
        self.now += seconds
        self.session.tick(self.now)

    def run_for(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.pause(
                max(0.0, min(end, self.session.next_deadline(self.now)) - self.now)
            )

    def request(self, key: str = "k", **arguments: object) -> Ticket:
        options = Options(key, **arguments)
        terms, wait = options.terms, options.terms.wait_timeout
        ticket = Ticket(
            Recorder(),
            key,
            options.to_request(),
            terms.ttl,
            terms.auto_renew,
            wait,
            self.now + wait,
        )
        self.session.requests.lock(ticket)
        return ticket

    def hold(self, key: str = "k", **arguments: object) -> tuple[Ticket, Any]:
        ticket = self.request(key, **arguments)
        (call,) = self.calls()
        self.answer(call, granted={"fencing_token": 7, "ttl": call.lock.ttl})
        self.assertEqual(self.events(ticket), ["on_answer"])
        return ticket, call


class SessionTest(SessionCase):
    def test_the_end_of_max_hold_does_not_blame_the_server(self) -> None:
        ticket = self.request(ttl=30, max_hold=2)
        (call,) = self.calls()
        self.answer(call, granted={"fencing_token": 7, "ttl": {"seconds": 2}})
        self.run_for(2)
        _, loss = self.session.notifications.pop()
        self.assertEqual(
            str(loss),
            f"MAX_HOLD: lock {ticket.key} was lost: its maximum hold time was reached",
        )

    def grant_finally(self, as_of: int, delay: float) -> Any:
        """Queues the request of message 2, and grants it for 9 s after a delay."""
        (call,) = self.calls()
        self.answer(call, queued={})
        self.now += delay
        granted = {"fencing_token": 7, "ttl": {"seconds": 9}}
        self.answer(call, granted=granted, as_of=as_of, is_final_grant=True)
        return call

    def test_a_final_grant_counts_from_its_message(self) -> None:
        ticket = self.request(max_hold=9)
        call = self.grant_finally(as_of=2, delay=1)
        self.assertEqual(self.events(ticket), ["on_queued", "on_answer"])
        self.assertEqual(self.sent(), [])
        self.assertAlmostEqual(ticket.deadline, self.now - 1 + 0.98 * 9)

        self.run_for(2)
        self.assertEqual([it.heartbeat for it in self.sent()], [True])
        shorter = [{"id": call.id, "lease_left": {"seconds": 7}}]
        self.receive(heartbeat={"as_of": self.last_sent, "shorter": shorter})
        self.assertAlmostEqual(ticket.deadline, self.now + 0.98 * 7)

    def test_a_shortened_final_grant_is_renewed_or_requested_again(self) -> None:
        for as_of, delay, auto_renew in ((2, 3, True), (0, 0, True), (2, 0, False)):
            self.setUp()
            ticket = self.request(auto_renew=auto_renew)
            call = self.grant_finally(as_of, delay)
            (renewal,) = self.calls()
            self.answer(renewal, renew={"status": "RENEW_STATUS_NOT_HELD"})
            self.answer(call, lost={"reason": "LOST_REASON_EXPIRED"})
            self.assertEqual(self.events(ticket), ["on_queued"])
            (again,) = self.calls()
            self.assertNotEqual(again.lock.request_id, call.lock.request_id)

    def test_a_withdrawn_grant_is_requested_again(self) -> None:
        for newest, expected in ((False, []), (True, ["on_answer NOT_ACKED"])):
            self.setUp()
            ticket = self.request(newest=newest)
            (call,) = self.calls()
            self.answer(call, queued={})
            self.answer(call, granted={"fencing_token": 7, "ttl": {"seconds": 30}})
            (renewal,) = self.calls()
            self.answer(call, lost={"reason": "LOST_REASON_NOT_ACKED"})
            self.answer(renewal, renew={"status": "RENEW_STATUS_NOT_HELD"})
            self.assertEqual(self.events(ticket)[1:], expected)
            self.assertEqual(
                [it.lock.request_id != call.lock.request_id for it in self.calls()],
                [] if newest else [True],
            )

    def test_a_request_for_permits_offers_its_place_once(self) -> None:
        refusal = {"refused": {"reason": "REFUSED_REASON_DISCONNECTED"}}
        for event in refusal, {"lost": {"reason": "LOST_REASON_NOT_ACKED"}}:
            ticket = self.request(capacity=3, wait_timeout=5)
            (first,) = self.calls()
            self.assertTrue(first.lock.queues_again)

            self.pause(2)
            self.answer(first, **event)
            (second,) = self.calls()
            self.assertEqual(self.events(ticket), [])
            self.assertFalse(second.lock.queues_again)
            self.assertNotEqual(second.lock.request_id, first.lock.request_id)
            self.assertEqual(second.lock.wait_timeout.seconds, 3)

            self.answer(second, **refusal)
            self.assertEqual(self.events(ticket), ["on_answer DISCONNECTED"])

    def test_other_requests_do_not_offer_their_places(self) -> None:
        for options in {}, {"shared": True}, {"capacity": 3, "newest": True}:
            self.assertFalse(self.request(**options).request.queues_again)

    def test_a_request_that_starts_again_forgets_its_unsent_acknowledgement(
        self,
    ) -> None:
        ticket = self.request()
        (call,) = self.calls()
        self.answer(call, queued={})
        self.answer(call, granted={"fencing_token": 7, "ttl": {"seconds": 30}})
        self.answer(call, lost={"reason": "LOST_REASON_NOT_ACKED"})
        (call,) = self.calls()
        self.answer(call, granted={"fencing_token": 8, "ttl": {"seconds": 30}})
        self.assertEqual(self.events(ticket), ["on_queued", "on_answer"])
        # This lock rules out heartbeats, so the first one needs `renew` calls.
        self.hold("manual", auto_renew=False)
        self.run_for(10)
        self.assertEqual([it.renew.fencing_token for it in self.calls()], [8])

    def test_a_lock_is_renewed_while_the_new_stream_refuses_it(self) -> None:
        self.hold(ttl=3)
        self.session.on_stream_lost(BROKEN, self.now)
        self.open()
        (call,) = self.calls()
        self.answer(call, error={"code": 8, "reason": "TOO_MANY_LOCKS"})
        self.run_for(1.5)
        self.assertEqual(
            [it.renew.fencing_token for it in self.calls() if it.HasField("renew")], [7]
        )

    def test_a_shortened_lease_is_renewed_before_it_ends(self) -> None:
        _, call = self.hold(ttl=30)
        for _ in range(2):
            self.run_for(10)
            (message,) = self.sent()
            self.receive(
                heartbeat={
                    "as_of": message.number,
                    "shorter": [{"id": call.id, "lease_left": {"seconds": 3}}],
                }
            )
        # The first lease ends after 29.4 s, before the next regular round.
        self.run_for(5)
        self.assertEqual([it.heartbeat for it in self.sent()], [True])

    def test_a_heartbeat_only_confirms_what_it_has_renewed(self) -> None:
        (renewed, _), (skipped, skipped_call), (shorter, shorter_call) = (
            self.hold(key, ttl=30) for key in "abc"
        )
        self.run_for(10)
        later = self.request("later", ttl=20)
        (message,) = self.sent()
        self.assertTrue(message.heartbeat)
        self.answer(
            message.calls[0], granted={"fencing_token": 8, "ttl": {"seconds": 20}}
        )
        exceptions = {
            "not_renewed": [skipped_call.id],
            "shorter": [{"id": shorter_call.id, "lease_left": {"seconds": 25}}],
        }
        self.receive(heartbeat={"as_of": message.number, **exceptions})
        self.assertEqual(
            [round(it.deadline - 1000, 1) for it in (renewed, skipped, shorter, later)],
            [39.4, 29.4, 34.5, 29.6],
        )

    def test_no_heartbeat_keeps_a_lock_that_must_end(self) -> None:
        for is_manual in (True, False):
            self.setUp()
            self.hold("kept")
            ticket, call = self.hold("left", auto_renew=not is_manual)
            if not is_manual:
                self.session.requests.detach(ticket)
            self.run_for(10)
            (message,) = self.sent()
            self.assertEqual(
                (message.heartbeat, [it.renew.key for it in message.calls]),
                (False, ["kept"]),
            )
            self.answer(call, lost={"reason": "LOST_REASON_EXPIRED"})
            self.run_for(10)
            self.assertEqual([it.heartbeat for it in self.sent()], [True])

    def test_renewals_keep_the_length_of_an_extension(self) -> None:
        ticket, _ = self.hold(ttl=3)
        self.session.requests.extend(ticket, 30, ticket.recipient.on_extended)
        for _ in range(3):
            for message in self.sent():
                for call in message.calls:
                    self.answer(
                        call, renew={"status": _api.RENEWED, "ttl": {"seconds": 30}}
                    )
                self.receive(heartbeat={"as_of": message.number})
            self.assertGreater(ticket.deadline - self.now, 29)
            self.run_for(12)
        self.assertEqual(self.events(ticket), ["on_extended"])

    def test_a_session_without_renewals_is_not_quiet(self) -> None:
        self.hold(auto_renew=False)
        self.run_for(10)
        self.assertEqual(len(self.calls()), 1)

    def test_an_expired_lock_is_abandoned_after_the_lease_of_the_server(self) -> None:
        ticket, _ = self.hold(ttl=100, lock_delay=1)
        self.session.on_stream_lost(BROKEN, self.now)
        self.run_for(98.1)
        self.open()
        self.assertEqual((self.events(ticket), self.calls()), (["on_lost EXPIRED"], []))
        self.run_for(2)
        (call,) = self.calls()
        self.assertTrue(call.unlock.abandoned)
        self.assertFalse(call.unlock.HasField("outcome"))

    def test_calls_wait_in_the_client_and_unlocks_overtake_them(self) -> None:
        held, _ = self.hold()
        tickets = [
            self.request(str(number), metadata={"a": "b" * 200})
            for number in range(3000)
        ]
        messages = self.sent()
        self.assertEqual(sum(len(it.calls) for it in messages), 1000)
        self.assertLess(max(it.ByteSize() for it in messages), 64 * 1024)
        self.session.requests.unlock(held, None, self.now)
        self.session.requests.unlock(tickets[1000], None, self.now)
        for call in messages[0].calls[:2]:
            self.answer(call, queued={})
        unlock, lock = self.calls()
        self.assertEqual(
            (unlock.unlock.key, lock.lock.key, self.events(tickets[1000])),
            ("k", "1001", ["on_unlocked"]),
        )

    def test_a_resumed_wait_times_out_without_blaming_the_server(self) -> None:
        resumed = self.request("resumed", wait_timeout=1)
        unanswered = self.request("unanswered", wait_timeout=1)
        for call in self.calls():
            self.answer(call, queued={})
        self.session.on_stream_lost(BROKEN, self.now)
        self.open()
        self.answer(self.calls()[0], queued={})
        new = self.request("new", wait_timeout=1)
        self.answer(self.calls()[0], queued={})

        self.run_for(16)
        self.assertEqual(
            [self.events(ticket)[-1] for ticket in (resumed, unanswered, new)],
            [
                "on_answer WAIT_TIMEOUT",
                "on_answer DEADLINE_EXCEEDED",
                "on_answer DEADLINE_EXCEEDED",
            ],
        )
        self.assertEqual(self.calls()[0].unlock.key, "resumed")

    def test_late_responses_after_a_reconnect_do_not_delay_the_loss(self) -> None:
        ticket = self.request()
        self.calls()
        self.session.on_stream_lost(BROKEN, self.now)
        self.open()
        (resent,) = self.calls()
        self.run_for(2)
        self.answer(resent, granted={"fencing_token": 7, "ttl": {"seconds": 30}})
        (acknowledgment,) = self.calls()
        self.run_for(29)
        self.assertEqual(self.events(ticket), [])

        renewed = {"status": _api.RENEWED, "ttl": {"seconds": 30}}
        self.answer(acknowledgment, renew=renewed)
        self.run_for(0.5)
        self.assertEqual(self.events(ticket), ["on_answer", "on_lost EXPIRED"])

    def test_a_full_session_returns_requests(self) -> None:
        self.session.on_stream_lost(BROKEN, self.now)
        tickets = [self.request(key) for key in "abc"]
        self.open(limit=2)
        self.assertEqual(len(self.calls()), 2)
        self.assertEqual([self.events(it) for it in tickets], [[], [], ["on_overflow"]])

    def test_only_run_time_counts_against_the_server(self) -> None:
        self.session.on_stream_lost(BROKEN, self.now)
        ticket = self.request(wait_timeout=0)
        for _ in range(10):
            self.pause(60)
            self.session.on_stream_lost(BROKEN, self.now)
        self.assertEqual(self.events(ticket), [])
        self.run_for(3)
        self.session.on_stream_lost(BROKEN, self.now)
        self.assertEqual(self.events(ticket), ["on_answer UNAVAILABLE"])
        self.assertFalse(self.session.has_work())

    def test_requests_continue_on_a_new_stream(self) -> None:
        held, first = self.hold("held")
        self.request("waiting", wait_timeout=20)
        (second,) = self.calls()
        self.answer(second, queued={})
        self.session.on_stream_lost(BROKEN, self.now)
        self.run_for(5)
        self.open()
        again = [
            (
                it.lock.request_id,
                it.lock.attach.mode,
                round(_api.seconds(it.lock.wait_timeout)),
            )
            for it in self.calls()
        ]
        self.assertEqual(
            again,
            [
                (first.lock.request_id, _api.ATTACH_ONLY, 0),
                (second.lock.request_id, 0, 15),
            ],
        )
        self.session.on_stream_lost(BROKEN, self.now)
        self.open(store=b"another")
        self.assertEqual(
            (self.events(held), [it.lock.key for it in self.calls()]),
            (["on_lost STORE_CHANGED"], ["waiting"]),
        )

    def test_only_a_repeated_unlock_may_find_its_lock_released(self) -> None:
        for is_repeated, expected in (
            (False, "on_unlocked DISCONNECTED"),
            (True, "on_unlocked"),
        ):
            ticket, _ = self.hold()
            self.session.requests.unlock(ticket, outcome(True, ""), self.now)
            (call,) = self.calls()
            if is_repeated:
                self.session.on_stream_lost(BROKEN, self.now)
                self.open()
                (call,) = self.calls()
            response = {
                "result": _api.ALREADY_RELEASED,
                "released_by": "RELEASED_BY_UNKNOWN",
            }
            self.answer(call, unlock=response)
            self.assertEqual(self.events(ticket), [expected])

    def test_only_a_reason_from_the_server_puts_a_loss_after_the_work(self) -> None:
        ended = {"result": _api.ALREADY_RELEASED}
        for response, interrupts in (
            (ended | {"ended_by": "LOST_REASON_DISCONNECTED"}, False),
            (ended | {"released_by": "RELEASED_BY_UNKNOWN"}, True),
            ({"result": "UNLOCK_RESULT_NOT_FOUND"}, True),
        ):
            with self.subTest(response):
                ticket, _ = self.hold()
                self.session.requests.unlock(ticket, None, self.now)
                (call,) = self.calls()
                self.answer(call, unlock=response)
                _, loss = self.session.notifications.pop()
                stalls = Stalls()
                stalls.expect_turn(self.now, self.now)
                after_stall = stalls.explain(ticket, loss, self.now + 20)
                for answer in loss, after_stall:
                    release = judge_release("k", None, answer)
                    self.assertEqual(bool(release.loss), interrupts)

    def test_a_loss_during_an_unlock_outlasts_its_stream(self) -> None:
        ticket, request = self.hold()
        self.session.requests.unlock(ticket, None, self.now)
        self.calls()
        self.answer(request, lost={"reason": "LOST_REASON_REVOKED"})
        self.session.on_stream_lost(BROKEN, self.now)
        self.open()
        (call,) = self.calls()
        self.answer(call, unlock={"result": _api.ALREADY_RELEASED})
        self.assertEqual(ticket.loss_before_unlock.reason, "REVOKED")

    def test_an_idle_session_has_no_deadline(self) -> None:
        ticket, call = self.hold()
        self.answer(call, lost={"reason": "LOST_REASON_REVOKED"})
        self.run_for(60)
        self.assertEqual((self.events(ticket), self.sent()), (["on_lost REVOKED"], []))
        self.assertEqual(self.session.next_deadline(self.now), math.inf)

    def test_a_renewal_can_start_without_a_tick_and_ends_no_lock(self) -> None:
        ticket, _ = self.hold()
        self.assertFalse(self.session.renew_if_due(self.now))
        # The responses that have arrived in this time are not read yet.
        self.now += 3600
        self.assertTrue(self.session.renew_if_due(self.now))
        self.assertEqual(
            ([it.heartbeat for it in self.sent()], self.events(ticket)), ([True], [])
        )


class MarginTest(SessionCase):
    """The locks of work. Unless a test answers, no renewal is confirmed."""

    def begin(
        self, ttl: int = 30, delay: float = 0, auto_renew: bool = True, **grant: object
    ) -> None:
        self.start = self.now
        self.ticket = self.request(ttl=ttl, auto_renew=auto_renew)
        self.ticket.is_for_work = True
        self.ticket.needs_margin = auto_renew
        (self.call,) = self.calls()
        self.now += delay
        grant = {"fencing_token": 7, "ttl": {"seconds": ttl}, **grant}
        self.answer(self.call, granted=grant)

    def is_lost(self) -> bool:
        return "on_lost EXPIRED" in self.events(self.ticket)

    def check_loss_at(self, seconds: float) -> None:
        self.run_for(self.start + seconds - 0.06 - self.now)
        self.assertFalse(self.is_lost())
        self.run_for(0.12)
        self.assertTrue(self.is_lost())

    def check_near_end_at(self, seconds: float, reason: str) -> None:
        self.run_for(self.start + seconds - 0.06 - self.now)
        self.assertNotIn(f"on_near_end {reason}", self.events(self.ticket))
        self.run_for(0.12)
        self.assertEqual(self.events(self.ticket), [f"on_near_end {reason}"])

    def check_heartbeat_at(self, seconds: float) -> None:
        self.run_for(self.start + seconds - 0.01 - self.now)
        self.assertEqual(self.sent(), [])
        self.run_for(0.02)
        self.assertEqual([it.heartbeat for it in self.sent()], [True])

    def test_the_margin_is_a_sixth_of_the_lease_within_limits(self) -> None:
        for ttl, margin in ((2, 0), (3, 0.5), (12, 2), (30, 5), (60, 5)):
            self.setUp()
            self.begin(ttl)
            self.check_loss_at(0.98 * ttl - margin)

    def test_renewals_come_earlier_by_the_margin(self) -> None:
        for ttl, first, second in ((12, 1.96, 3.96), (30, 4.9, 9.9), (60, 5, 10)):
            self.setUp()
            self.begin(ttl)
            self.check_heartbeat_at(first)
            self.receive(heartbeat={"as_of": self.last_sent})
            self.check_heartbeat_at(second)

    def test_a_refused_renewal_is_repeated_before_the_margin(self) -> None:
        self.begin()
        self.pause(21.4)
        self.sent()
        self.receive(heartbeat={"as_of": self.last_sent, "not_renewed": [self.call.id]})
        self.check_heartbeat_at(22.4)

    def test_after_a_stall_a_renewal_gets_its_time(self) -> None:
        self.begin()
        self.pause(26)
        self.check_loss_at(27)

    def test_a_confirmed_last_chance_renewal_keeps_the_lock(self) -> None:
        self.begin()
        self.pause(5)
        self.sent()
        self.pause(17)
        self.receive(heartbeat={"as_of": 0})
        self.check_heartbeat_at(23.4)
        self.receive(heartbeat={"as_of": self.last_sent})
        self.check_loss_at(23.4 + 24.4)

    def test_a_stall_restarts_the_last_chance_renewal_only_once(self) -> None:
        self.begin()
        self.run_for(24)
        self.pause(1)
        self.assertFalse(self.is_lost())
        self.pause(2)
        self.assertTrue(self.is_lost())

    def test_a_known_end_has_a_sixth_of_its_limit_within_limits(self) -> None:
        for auto_renew in (True, False):
            for limit, margin in ((2, 2 / 6), (12, 2), (60, 5)):
                self.setUp()
                self.begin(limit, 0, auto_renew, max_hold_left={"seconds": limit})
                self.check_near_end_at(0.98 * limit - margin, "MAX_HOLD")

    def test_the_earliest_margin_wins_and_the_unlock_names_it(self) -> None:
        self.begin(max_hold_left={"seconds": 600})
        for pause, time_left in ((0, 12), (0, 120), (9, 3)):
            self.run_for(pause)
            revoke = {"time_left": {"seconds": time_left}}
            self.answer(self.call, revoke_requested=revoke)
        self.check_near_end_at(10, "REVOKED")

        self.session.requests.unlock(self.ticket, None, self.now)
        (call,) = self.calls()
        self.assertTrue(call.unlock.stopped_by_revoke)
        self.assertFalse(call.unlock.max_hold_reached)

    def test_the_last_lease_corrects_the_end_of_a_grant_that_was_read_late(
        self,
    ) -> None:
        self.begin(delay=10, max_hold_left={"seconds": 35})
        self.session.requests.extend(self.ticket, None, lambda _: None)
        (call,) = self.calls()
        self.answer(call, renew={"status": _api.RENEWED, "ttl": {"seconds": 25}})
        self.check_near_end_at(10 + 0.98 * 25 - 5, "MAX_HOLD")

    def test_the_last_lease_is_not_given_up_early(self) -> None:
        self.begin(max_hold_left={"seconds": 30})
        self.check_loss_at(29.4)

        for time_left, loss_at in ((30, 29.4), (31, 24.4)):
            self.setUp()
            self.begin()
            revoke = {"time_left": {"seconds": time_left}}
            self.answer(self.call, revoke_requested=revoke)
            self.check_loss_at(loss_at)

    def test_the_margin_follows_an_extension(self) -> None:
        self.begin(ttl=2)
        self.session.requests.extend(self.ticket, 12, lambda _: None)
        (call,) = self.calls()
        self.answer(call, renew={"status": _api.RENEWED, "ttl": {"seconds": 12}})
        self.check_loss_at(0.98 * 12 - 2)

    def test_a_grant_near_its_margin_is_renewed_before_the_work(self) -> None:
        self.begin(delay=23.5)
        self.assertEqual(self.events(self.ticket), [])
        (call,) = self.calls()
        self.assertEqual(call.WhichOneof("call"), "renew")
