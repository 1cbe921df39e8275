package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketlock.v1.AttachMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.SessionCall;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.UnlockRequest;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/**
 * Goal: the state machine keeps its rules for orders of events and times that a real server rarely
 * produces.
 */
class SessionTest extends ScriptedSession {
  private static final String GRANT = "granted { fencing_token: 7 ttl { seconds: 30 } }";
  private static final String RENEWED =
      "renew { status: RENEW_STATUS_RENEWED ttl { seconds: 30 } }";

  @Test
  void aGrantAfterAWaitOrAfterItsLeaseIsAcknowledgedFirst() {
    for (boolean hasWaited : List.of(true, false)) {
      Ticket ticket = request("k", new LockOptions());
      SessionCall call = onlyCall();
      if (hasWaited) {
        answer(call, "queued {}");
      } else {
        now += seconds(40);
      }
      answer(call, GRANT);
      assertFalse(events().contains("k answer"));
      answer(onlyCall(), RENEWED);
      assertEquals(List.of("k answer"), events());
      assertEquals(now + millis(29_400), ticket.deadline);
    }
  }

  @Test
  void aFinalGrantCountsFromItsMessage() {
    Ticket ticket = request("k", new LockOptions().maxHold(Duration.ofSeconds(9)));
    SessionCall call = grantFinally(2, seconds(1));
    assertEquals(List.of("k queued", "k answer"), events());
    assertEquals(List.of(), sent());
    assertEquals(START + millis(8_820), ticket.deadline);

    runFor(seconds(2));
    assertTrue(sent().get(0).getHeartbeat());
    receive("heartbeat { as_of: 3 shorter { id: %d lease_left { seconds: 7 } } }", call.getId());
    assertEquals(now + millis(6_860), ticket.deadline);
  }

  @Test
  void aShortenedFinalGrantIsRenewedOrRequestedAgain() {
    checkMissedFinalGrant(new LockOptions().autoRenew(false), 2, 0);
    checkMissedFinalGrant(new LockOptions(), 0, 0);
    checkMissedFinalGrant(new LockOptions(), 2, seconds(3));
  }

  private void checkMissedFinalGrant(LockOptions options, long asOf, long delay) {
    request("k", options);
    SessionCall call = grantFinally(asOf, delay);
    answer(onlyCall(), "renew { status: RENEW_STATUS_NOT_HELD }");
    answer(call, "lost { reason: LOST_REASON_EXPIRED }");
    assertEquals(List.of("k queued"), events());
    assertNotEquals(call.getLock().getRequestId(), onlyCall().getLock().getRequestId());
  }

  /** Queues the next request, and grants it for 9 s after a delay. */
  private SessionCall grantFinally(long asOf, long delay) {
    SessionCall call = onlyCall();
    answer(call, "queued {}");
    now += delay;
    String grant = "granted { fencing_token: 7 ttl { seconds: 9 } }";
    receive("events { id: %d as_of: %d is_final_grant: true %s }", call.getId(), asOf, grant);
    return call;
  }

  @Test
  void aWithdrawnGrantIsRequestedAgainUnlessOnlyTheNewestMayWait() {
    for (LockOptions options :
        List.of(new LockOptions().newest(), new LockOptions().sequence(0), new LockOptions())) {
      request("k", options);
      SessionCall call = onlyCall();
      answer(call, "queued {}");
      answer(call, GRANT);
      answer(call, "lost { reason: LOST_REASON_NOT_ACKED }");
      if (options.terms.getNewest() && !options.terms.hasSequence()) {
        assertEquals(List.of("k queued", "k answer NOT_ACKED"), events());
        assertEquals(List.of(), calls());
      } else {
        assertEquals(List.of("k queued"), events());
        assertNotEquals(call.getLock().getRequestId(), onlyCall().getLock().getRequestId());
      }
    }
  }

  @Test
  void aRequestForPermitsCanBePassedOverOnce() {
    String refusal = "refused { reason: REFUSED_REASON_DISCONNECTED }";
    request("exclusive", new LockOptions());
    assertFalse(onlyCall().getLock().getQueuesAgain());

    request("k", new LockOptions().permits(1, 3).waitTimeout(Duration.ofSeconds(10)));
    SessionCall first = onlyCall();
    assertTrue(first.getLock().getQueuesAgain());
    pause(seconds(2));
    answer(first, refusal);
    assertEquals(List.of(), events());

    SessionCall second = onlyCall();
    assertFalse(second.getLock().getQueuesAgain());
    assertNotEquals(first.getLock().getRequestId(), second.getLock().getRequestId());
    assertEquals(8, second.getLock().getWaitTimeout().getSeconds());
    answer(second, refusal);
    assertEquals(List.of("k answer DISCONNECTED"), events());
  }

  @Test
  void theSuccessOfAJobIsNotAssumedAfterALostResponse() {
    session.unlock(hold("k", new LockOptions().recordRun()), Messages.SUCCESS, now);
    onlyCall();
    session.onStreamLost(BROKEN, now);
    open("store", 10_000);
    answer(onlyCall(), "unlock { result: UNLOCK_RESULT_ALREADY_RELEASED }");
    assertEquals(List.of("k unlocked UNAVAILABLE"), events());
  }

  @Test
  void aHeartbeatOnlyConfirmsWhatItHasRenewed() {
    List<Ticket> held =
        List.of("renewed", "skipped", "short").stream()
            .map(key -> hold(key, new LockOptions()))
            .toList();
    pause(seconds(10));
    Ticket later = request("later", new LockOptions());
    SessionRequest message = sent().get(0);
    assertTrue(message.getHeartbeat());
    answer(message.getCalls(0), "granted { fencing_token: 8 ttl { seconds: 20 } }");
    receive(
        "heartbeat { as_of: %d not_renewed: %d shorter { id: %d lease_left { seconds: 25 } } }",
        message.getNumber(), held.get(1).callId, held.get(2).callId);
    assertEquals(
        List.of(millis(39_400), millis(29_400), millis(34_500)),
        held.stream().map(ticket -> ticket.deadline - START).toList());
    assertEquals(START + millis(29_600), later.deadline);
  }

  @Test
  void noHeartbeatKeepsALockThatMustEnd() {
    hold("kept", new LockOptions());
    Ticket manual = hold("manual", new LockOptions().autoRenew(false));
    Ticket detached = hold("detached", new LockOptions());
    session.detach(detached);
    for (Ticket ending : List.of(manual, detached)) {
      pause(seconds(10));
      SessionRequest message = sent().get(0);
      assertFalse(message.getHeartbeat());
      assertEquals(
          List.of("kept"),
          message.getCallsList().stream().map(it -> it.getRenew().getKey()).toList());
      answer(message.getCalls(0), RENEWED);
      receive("events { id: %d lost { reason: LOST_REASON_EXPIRED } }", ending.callId);
    }
    pause(seconds(10));
    assertTrue(sent().get(0).getHeartbeat());
  }

  @Test
  void aLockIsRenewedByCallsAfterAnExtension() {
    Ticket ticket = hold("k", new LockOptions());
    session.extend(ticket, Duration.ofSeconds(60), (response, error) -> {});
    answer(onlyCall(), RENEWED.replace("30", "60"));
    pause(seconds(20));
    assertEquals(7, onlyCall().getRenew().getFencingToken());
  }

  @Test
  void aLockIsRenewedWhileTheNewStreamRefusesIt() {
    hold("k", new LockOptions());
    session.onStreamLost(BROKEN, now);
    open("store", 10);
    answer(onlyCall(), "error { code: 8 reason: 'TOO_MANY_LOCKS' }");
    pause(seconds(10));
    assertEquals(List.of(true, false), calls().stream().map(SessionCall::hasLock).toList());
    assertEquals(List.of(), events());
  }

  @Test
  void aQuietServerIsAskedAfterThreeSeconds() {
    hold("renewed", new LockOptions());
    assertEquals(now + seconds(3), session.nextDeadline(now));
    pause(seconds(3));
    receive("heartbeat { as_of: %d }", sent().get(0).getNumber());
    hold("manual", new LockOptions().autoRenew(false));
    pause(seconds(3));
    assertEquals(0, onlyCall().getUnlock().getFencingToken());
    assertTrue(session.expectsResponse());
  }

  @Test
  void anExpiredLockIsAbandonedAfterTheLeaseOfTheServer() {
    hold("k", new LockOptions().lockDelay(Duration.ofSeconds(1)));
    session.onStreamLost(BROKEN, now);
    runFor(millis(29_500));
    open("store", 10);
    assertEquals(List.of("k lost EXPIRED"), events());
    assertEquals(List.of(), calls());
    runFor(millis(600));
    UnlockRequest unlock = onlyCall().getUnlock();
    assertTrue(unlock.getAbandoned());
    assertFalse(unlock.hasOutcome());
  }

  @Test
  void callsWaitInTheClientAndUnlocksOvertakeThem() {
    Ticket held = hold("held", new LockOptions());
    LockOptions large = new LockOptions().metadata(Map.of("a", "b".repeat(200)));
    List<Ticket> tickets =
        IntStream.range(0, 3_000).mapToObj(number -> request("" + number, large)).toList();
    List<SessionRequest> messages = sent();
    assertEquals(1_000, messages.stream().mapToInt(SessionRequest::getCallsCount).sum());
    assertTrue(messages.stream().allMatch(message -> message.getSerializedSize() < 64 * 1024));
    session.unlock(held, null, now);
    session.unlock(tickets.get(1_000), null, now);
    assertEquals(List.of("1000 unlocked"), events());
    messages.get(0).getCallsList().subList(0, 2).forEach(call -> answer(call, "queued {}"));
    assertEquals(
        List.of("held", "1001"),
        calls().stream().map(it -> it.getUnlock().getKey() + it.getLock().getKey()).toList());
  }

  @Test
  void aRequestInTheClientOnlyTimesOutIfTheServerAnswersNothing() {
    IntStream.range(0, 1_000).forEach(number -> request("" + number, new LockOptions()));
    List<SessionCall> ahead = calls();
    request("late", new LockOptions().waitTimeout(Duration.ZERO));
    for (SessionCall call : ahead.subList(0, 10)) {
      answer(call, "queued {}");
      runFor(seconds(1));
    }
    assertFalse(events().contains("late answer DEADLINE_EXCEEDED"));
    runFor(seconds(5));
    assertEquals(List.of("late answer DEADLINE_EXCEEDED"), events());
  }

  @Test
  void aWaitThatWasResumedAfterAnOutageTimesOutWithoutBlamingTheServer() {
    LockOptions options = new LockOptions().waitTimeout(Duration.ofSeconds(1));
    request("resumed", options);
    request("unanswered", options);
    calls().forEach(call -> answer(call, "queued {}"));
    session.onStreamLost(BROKEN, now);
    open("store", 10_000);
    answer(calls().get(0), "queued {}");
    request("new", options);
    answer(onlyCall(), "queued {}");
    events();

    runFor(seconds(10));
    assertEquals(
        List.of(
            "resumed answer WAIT_TIMEOUT",
            "unanswered answer DEADLINE_EXCEEDED",
            "new answer DEADLINE_EXCEEDED"),
        events());
    assertEquals("resumed", calls().get(0).getUnlock().getKey());
  }

  @Test
  void lateResponsesAfterAReconnectDoNotDelayTheLoss() {
    request("k", new LockOptions());
    onlyCall();
    session.onStreamLost(BROKEN, now);
    open("store", 10_000);
    SessionCall resent = onlyCall();
    runFor(seconds(2));
    answer(resent, "granted { fencing_token: 7 ttl { seconds: 30 } }");
    SessionCall acknowledgment = onlyCall();
    runFor(seconds(29));
    assertEquals(List.of(), events());

    answer(acknowledgment, "renew { status: RENEW_STATUS_RENEWED ttl { seconds: 30 } }");
    runFor(millis(500));
    assertEquals(List.of("k answer", "k lost EXPIRED"), events());
  }

  @Test
  void aFullSessionReturnsRequests() {
    session.onStreamLost(BROKEN, now);
    List.of("a", "b", "c").forEach(key -> request(key, new LockOptions()));
    open("store", 2);
    assertEquals(2, calls().size());
    assertEquals(List.of("c overflow"), events());
  }

  @Test
  void onlyRunTimeCountsAgainstTheServer() {
    session.onStreamLost(BROKEN, now);
    request("k", new LockOptions().waitTimeout(Duration.ZERO));
    for (int count = 0; count < 10; count++) {
      pause(seconds(60));
      session.onStreamLost(BROKEN, now);
    }
    assertEquals(List.of(), events());
    runFor(seconds(3));
    session.onStreamLost(BROKEN, now);
    assertEquals(List.of("k answer UNAVAILABLE"), events());
    assertEquals(Clock.NEVER, session.nextDeadline(now));
  }

  @Test
  void requestsContinueOnANewStreamOfTheSameStore() {
    Ticket held = hold("held", new LockOptions());
    Ticket waiting = request("waiting", new LockOptions().waitTimeout(Duration.ofSeconds(20)));
    answer(onlyCall(), "queued {}");
    session.onStreamLost(BROKEN, now);
    pause(seconds(5));
    open("store", 10);
    List<LockRequest> again = calls().stream().map(SessionCall::getLock).toList();
    assertEquals(
        List.of(held.requestId, waiting.requestId),
        again.stream().map(LockRequest::getRequestId).toList());
    assertEquals(AttachMode.ATTACH_MODE_ONLY, again.get(0).getAttach().getMode());
    assertEquals(seconds(15), Messages.nanos(again.get(1).getWaitTimeout()));
    session.onStreamLost(BROKEN, now);
    open("another", 10);
    assertEquals(List.of("waiting queued", "held lost STORE_CHANGED"), events());
    assertEquals("waiting", onlyCall().getLock().getKey());
  }

  @Test
  void onlyARepeatedUnlockMayFindItsLockReleased() {
    for (boolean isRepeated : List.of(false, true)) {
      session.unlock(hold("k", new LockOptions()), Messages.SUCCESS, now);
      SessionCall call = onlyCall();
      if (isRepeated) {
        session.onStreamLost(BROKEN, now);
        open("store", 10);
        call = onlyCall();
      }
      answer(
          call,
          "unlock { result: UNLOCK_RESULT_ALREADY_RELEASED released_by: RELEASED_BY_UNKNOWN }");
      assertEquals(List.of(isRepeated ? "k unlocked" : "k unlocked DISCONNECTED"), events());
    }
  }

  @Test
  void onlyAnEndThatTheServerRemembersCanHaveComeAfterTheWork() {
    String ended = "result: UNLOCK_RESULT_ALREADY_RELEASED ";
    assertEquals(
        Release.Status.UNCONFIRMED, judgeUnlock(ended + "ended_by: LOST_REASON_DISCONNECTED"));
    assertEquals(Release.Status.LOST, judgeUnlock(ended + "released_by: RELEASED_BY_UNKNOWN"));
    assertEquals(Release.Status.LOST, judgeUnlock("result: UNLOCK_RESULT_NOT_FOUND"));
  }

  private Release.Status judgeUnlock(String response) {
    session.unlock(hold("k", new LockOptions()), null, now);
    answer(onlyCall(), "unlock { " + response + " }");
    events();
    return Release.judge("k", null, (LockLostException) lastError, null).status();
  }

  @Test
  void aNewRequestHasTwelveSecondsForSlowLookups() {
    session.onStreamLost(BROKEN, now);
    request("k", new LockOptions().waitTimeout(Duration.ZERO));
    session.setLookupDelay(new UnavailableException("DEADLINE_EXCEEDED", "slow"));
    runFor(seconds(11));
    session.onStreamLost(BROKEN, now);
    assertEquals(List.of(), events());

    runFor(seconds(2));
    assertEquals(List.of("k answer DEADLINE_EXCEEDED"), events());
  }

  @Test
  void aLossDuringAnUnlockIsKept() {
    Ticket ticket = hold("k", new LockOptions());
    session.unlock(ticket, null, now);
    receive("events { id: %d lost { reason: LOST_REASON_REVOKED } }", ticket.callId);
    assertEquals(List.of(), events());
    assertEquals("REVOKED", ticket.lossDuringUnlock.reason());
  }

  @Test
  void anEndlessLeaseDoesNotOverflow() {
    Ticket ticket = request("k", new LockOptions().ttl(ChronoUnit.FOREVER.getDuration()));
    pause(Duration.ofDays(10 * 365).toNanos());
    answer(onlyCall(), "granted { fencing_token: 7 ttl { seconds: 315576000000 } }");
    pause(seconds(60));
    assertEquals(List.of("k answer"), events());
    assertEquals(Clock.NEVER, ticket.deadline);
    assertEquals(Clock.NEVER, ticket.leaseEnd);
  }

  @Test
  void aRequestWithoutAWaitTimeoutOutlastsAShortOutage() {
    session.onStreamLost(BROKEN, now);
    request("k", new LockOptions().waitTimeout(ChronoUnit.FOREVER.getDuration()));
    runFor(seconds(4));
    session.onStreamLost(BROKEN, now);
    assertEquals(List.of(), events());
  }

  @Test
  void aStallIsNotBlamedOnTheServer() {
    hold("k", new LockOptions());
    now = session.nextDeadline(now);
    pause(seconds(40));
    assertEquals(List.of("k lost EXPIRED"), events());
    assertEquals(
        "lock k was lost: the lease could not be renewed in time (this process stalled for at least"
            + " 40.0 s)",
        lastError.text());
  }

  @Test
  void aStallIsNamedIfTheServerReportsTheLossFirst() {
    Ticket ticket = hold("k", new LockOptions());
    now = session.nextDeadline(now) + seconds(40);
    receive("events { id: %d lost { reason: LOST_REASON_EXPIRED } }", ticket.callId);
    assertEquals(List.of("k lost EXPIRED"), events());
    assertEquals(
        "lock k was lost: the lease expired (this process stalled for at least 40.0 s)",
        lastError.text());
  }

  @Test
  void anOutageIsNotBlamedOnAnEarlierOrShortStall() {
    hold("k", new LockOptions());
    now = session.nextDeadline(now);
    pause(seconds(20));
    receive("heartbeat { as_of: %d }", sent().get(0).getNumber());
    now = session.nextDeadline(now);
    pause(seconds(1));
    sent();
    runFor(seconds(30));
    assertEquals(List.of("k lost EXPIRED"), events());
    assertEquals(
        "lock k was lost: the lease could not be renewed in time: " + Requests.NO_RESPONSE,
        lastError.text());
  }

  @Test
  void theEndOfTheMaximumHoldIsNotBlamedOnTheServer() {
    request("k", new LockOptions().maxHold(Duration.ofSeconds(2)));
    answer(onlyCall(), "granted { fencing_token: 7 ttl { seconds: 2 } }");
    runFor(seconds(2));
    assertEquals(List.of("k answer", "k lost MAX_HOLD"), events());
    assertEquals(
        "MAX_HOLD: lock k was lost: its maximum hold time was reached", lastError.getMessage());
  }

  @Test
  void anIdleSessionHasNoDeadline() {
    Ticket ticket = hold("k", new LockOptions());
    receive("events { id: %d lost { reason: LOST_REASON_REVOKED } }", ticket.callId);
    runFor(seconds(60));
    assertEquals(List.of("k lost REVOKED"), events());
    assertEquals(List.of(), sent());
    assertEquals(Clock.NEVER, session.nextDeadline(now));
  }
}
