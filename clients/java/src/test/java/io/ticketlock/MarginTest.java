package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketlock.v1.SessionCall;
import io.ticketlock.v1.SessionRequest;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** Goal: work loses an unconfirmed lock early, but only after a renewal has had its chance. */
class MarginTest extends ScriptedSession {
  private static final String GRANT = "granted { fencing_token: 7 ttl { seconds: 30 } }";
  private static final String RENEWED =
      "renew { status: RENEW_STATUS_RENEWED ttl { seconds: 30 } }";

  @ParameterizedTest
  @CsvSource({
    "2440, true, ttl { seconds: 3 }",
    "24400, true, ttl { seconds: 30 }",
    "53800, true, ttl { seconds: 60 }",
    "24400, true, ttl { seconds: 30 } max_hold_left { seconds: 31 }",
    // A short, a manual and a last lease have no margin.
    "1960, true, ttl { seconds: 2 }",
    "29400, false, ttl { seconds: 30 }",
    "29400, true, ttl { seconds: 30 } max_hold_left { seconds: 30 }"
  })
  void theLossComesEarlyByTheMargin(long millis, boolean autoRenew, String lease) {
    requestForWork(new LockOptions().autoRenew(autoRenew));
    answer(onlyCall(), "granted { fencing_token: 7 " + lease + " }");
    assertEquals(List.of("k answer"), events());
    expectLossAfter(millis);
  }

  @Test
  void aLeaseThatReachesARevokeHasTheMarginOfTheRevoke() {
    Ticket ticket = holdForWork();
    revoke(ticket, 24);
    assertEquals(now + seconds(20), ticket.margin.times().stopAt());
    events();
    expectLossAfter(29_400);
  }

  @Test
  void aLimitIsNotPostponed() {
    Ticket ticket = holdForWork();
    revoke(ticket, 12);
    now += seconds(6);
    revoke(ticket, 6);
    revoke(ticket, 60);
    assertEquals(now + seconds(4), ticket.margin.times().stopAt());
  }

  @Test
  void aLimitFollowsTheLastLease() {
    Ticket ticket = requestForWork(new LockOptions());
    answer(onlyCall(), "granted { ttl { seconds: 30 } max_hold_left { seconds: 60 } }");
    assertEquals(now + seconds(55), ticket.margin.times().stopAt());

    // The server's clock is ahead, or the grant arrived late.
    now += seconds(20);
    session.extend(ticket, null, (response, error) -> {});
    answer(onlyCall(), RENEWED.replace("30", "20"));
    assertEquals(now + millis(14_600), ticket.margin.times().stopAt());
  }

  @Test
  void theMarginFollowsAnExtension() {
    session.extend(holdForWork(), Duration.ofSeconds(120), (response, error) -> {});
    answer(onlyCall(), RENEWED.replace("30", "120"));
    expectLossAfter(112_600);
  }

  @Test
  void aStalledProgramRenewsFirst() {
    holdForWork();
    pause(seconds(27));
    SessionCall renewal = onlyCall();
    runFor(millis(900));
    answer(renewal, RENEWED);
    expectLossAfter(23_500);
  }

  @Test
  void aStallRestartsTheLastChanceRenewalOnlyOnce() {
    holdForWork();
    pause(seconds(24));
    pause(millis(1_200));
    assertEquals(List.of(), events());
    pause(millis(1_200));
    assertEquals(List.of("k lost EXPIRED"), events());
  }

  @Test
  void theLastChanceRenewalEndsWithTheLease() {
    holdForWork();
    pause(seconds(29));
    expectLossAfter(400);
  }

  @Test
  void aGrantNearItsMarginIsRenewedBeforeTheWork() {
    requestForWork(new LockOptions());
    SessionCall call = onlyCall();
    now += seconds(24);
    answer(call, GRANT);
    assertEquals(List.of(), events());
    answer(onlyCall(), RENEWED);
    assertEquals(List.of("k answer"), events());
  }

  @Test
  void aFinalGrantIsRenewedBeforeTheWorkAfterASixthOfItsLease() {
    requestForWork(new LockOptions());
    SessionCall call = onlyCall();
    answer(call, "queued {}");
    now += seconds(5);
    receive("events { id: %d as_of: 2 is_final_grant: true %s }", call.getId(), GRANT);
    assertEquals(List.of("k queued"), events());
    assertTrue(onlyCall().hasRenew());
  }

  @Test
  void aRetryAimsAtTheStartOfTheMargin() {
    Ticket ticket = holdForWork();
    pause(millis(21_400));
    receive("heartbeat { as_of: %d not_renewed: %d }", sent().get(0).getNumber(), ticket.callId);
    assertEquals(now + seconds(1), session.nextDeadline(now));
  }

  @Test
  void nothingRenewsALostLockAndItsUnlockFollowsTheWork() {
    Ticket lost = holdForWork();
    hold("other", new LockOptions());
    // A heartbeat and a renewal are due, but have not been sent at the time of the loss.
    pause(seconds(24));
    pause(seconds(1));
    assertEquals(List.of("k lost EXPIRED"), events());
    SessionRequest message = sent().get(0);
    assertFalse(message.getHeartbeat());
    assertEquals(
        List.of("other"),
        message.getCallsList().stream().map(call -> call.getRenew().getKey()).toList());

    session.onWorkStopped(lost);
    assertTrue(onlyCall().getUnlock().getAbandoned());
    pause(seconds(6));
    assertTrue(calls().stream().noneMatch(call -> call.getUnlock().getKey().equals("k")));
  }

  private Ticket requestForWork(LockOptions options) {
    Ticket ticket = request("k", options);
    ticket.margin.isForWork = true;
    return ticket;
  }

  private Ticket holdForWork() {
    Ticket ticket = requestForWork(new LockOptions());
    answer(onlyCall(), GRANT);
    assertEquals(List.of("k answer"), events());
    return ticket;
  }

  private void revoke(Ticket ticket, int seconds) {
    receive(
        "events { id: %d revoke_requested { time_left { seconds: %d } } }", ticket.callId, seconds);
  }

  private void expectLossAfter(long millis) {
    session.onStreamLost(BROKEN, now);
    runFor(millis(millis - 1));
    assertEquals(List.of(), events());
    runFor(millis(1));
    assertEquals(List.of("k lost EXPIRED"), events());
  }
}
