package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketlock.v1.AttachMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.SessionCall;
import io.ticketlock.v1.UnlockRequest;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

/** Goal: in no order of events does a member of a chain wait while a later one may exist. */
class ChainTest extends ScriptedSession {
  private static final String GRANT = "granted { fencing_token: 7 ttl { seconds: 30 } }";
  private static final String LEFT_OUT = "error { code: 10 reason: 'LEFT_OUT' }";
  private static final String FAILED = "error { code: 14 reason: 'STORE_UNAVAILABLE' }";
  private static final String CANCELLED = "unlock { result: UNLOCK_RESULT_RELEASED }";

  private final List<Ticket> members = new ArrayList<>();

  @Test
  void grantsAreHandedOverInTheOrderOfTheKeys() {
    List<SessionCall> chain = send(new LockOptions());
    assertEquals(
        List.of(0L, chain.get(0).getId(), chain.get(1).getId()),
        chain.stream().map(call -> call.getLock().getIfGranted()).toList());
    answer(chain.get(2), GRANT);
    answer(chain.get(2), "contended { waiters: 1 }");
    answer(chain.get(0), GRANT);
    assertEquals(List.of(), events());

    answer(chain.get(1), GRANT);
    assertEquals(List.of("a answer", "b answer", "c answer", "c contended"), events());
    assertEquals(List.of(), sent());
  }

  @Test
  void aQueuedMemberKeepsItsPlaceOnANewStream() {
    List<SessionCall> chain = send(new LockOptions());
    answerEach(chain, GRANT, "queued {}", LEFT_OUT);
    assertEquals(List.of("a answer", "b queued", "c leftout"), events());

    reconnect();
    List<SessionCall> again = calls();
    assertEquals(2, again.size());
    assertEquals(AttachMode.ATTACH_MODE_ONLY, again.get(0).getLock().getAttach().getMode());
    assertEquals(
        chain.get(1).getLock().toBuilder().clearIfGranted().build(), again.get(1).getLock());
  }

  @Test
  void aFailedCommitKeepsTheEarlierKeysAndSilentlyCancelsTheRest() {
    List<SessionCall> chain = send(new LockOptions());
    answer(chain.get(2), GRANT);
    answer(chain.get(2), "contended { waiters: 1 }");
    answerEach(chain, GRANT, FAILED);
    assertEquals(List.of("a answer", "c leftout"), events());
    checkFallback(chain.subList(1, 3));
  }

  @Test
  void cancelsOutlastSeveralStreams() {
    List<SessionCall> chain = send(new LockOptions());
    reconnect();
    assertEquals(3, calls().size());
    reconnect();
    assertEquals(List.of("b leftout", "c leftout"), events());
    checkFallback(chain);
  }

  @Test
  void aLeaseIsJudgedAtTheLastAnswer() {
    List<SessionCall> chain = send(new LockOptions());
    answerEach(chain, GRANT, GRANT);
    pause(seconds(40));
    answer(chain.get(2), GRANT);
    assertEquals(List.of("b leftout", "c leftout"), events());
    checkFallback(chain);
  }

  @Test
  void aGrantThatHasEndedIsNotHandedOver() {
    List<SessionCall> chain = send(new LockOptions());
    answerEach(chain, GRANT, GRANT);
    answer(chain.get(1), "lost { reason: LOST_REASON_EXPIRED }");
    answer(chain.get(2), GRANT);
    assertEquals(List.of("a answer", "c leftout"), events());
    checkFallback(chain.subList(1, 3));
  }

  @Test
  void noHeartbeatCountsForAGrantThatHasLeftTheStream() {
    List<SessionCall> chain = send(new LockOptions());
    answer(chain.get(2), GRANT);
    answer(chain.get(2), FAILED);
    answerEach(chain, GRANT, GRANT);

    runFor(seconds(10));
    assertTrue(sent().get(0).getHeartbeat());
    receive("heartbeat { as_of: 3 }");
    assertEquals(now + millis(29_400), members.get(1).deadline);
    assertEquals(START + millis(29_400), members.get(2).deadline);
  }

  @Test
  void withoutALimitTheCancelsMayTakeAnyTime() {
    List<SessionCall> cancels = failFirstMember(new LockOptions());
    runFor(seconds(100));
    assertEquals(List.of(), events());
    assertEquals(List.of(), calls());

    answerEach(cancels, CANCELLED, CANCELLED, "error { code: 7 reason: 'PERMISSION_DENIED' }");
    assertEquals(List.of(), events());
    assertEquals("a", onlyCall().getLock().getKey());
  }

  @Test
  void overdueCancelsFailTheCallAlthoughOtherCallsAreAnswered() {
    List<SessionCall> cancels = failFirstMember(new LockOptions().waitTimeout(Duration.ZERO));
    for (int second = 0; second < 4; second++) {
      runFor(seconds(1));
      hold("other", new LockOptions());
    }
    runFor(seconds(2));
    assertEquals(List.of("a answer DEADLINE_EXCEEDED"), events());

    answerEach(cancels, CANCELLED, CANCELLED, CANCELLED);
    assertEquals(List.of(), events());
    assertEquals(List.of(), calls());
  }

  @Test
  void aRefusedCancelFailsTheCall() {
    List<SessionCall> cancels = failFirstMember(new LockOptions());
    answerEach(cancels, CANCELLED, CANCELLED, "error { code: 15 reason: 'CORRUPT' }");
    assertEquals(List.of("a answer CORRUPT"), events());
    assertEquals(List.of(), calls());
  }

  @Test
  void anOutageFailsTheCallButKeepsItsCancels() {
    send(new LockOptions());
    session.onStreamLost(BROKEN, now);
    runFor(seconds(6));
    reconnect();
    assertEquals(List.of("b leftout", "c leftout", "a answer UNAVAILABLE"), events());

    answerEach(calls(), CANCELLED, CANCELLED, CANCELLED);
    assertEquals(List.of(), events());
    assertFalse(session.hasWork());
  }

  @Test
  void aChainIsNotContinuedInTheNextMessage() {
    for (int index = 0; index < 298; index++) {
      request("other", new LockOptions());
    }
    List<SessionCall> calls = send(new LockOptions());
    assertEquals(300, calls.size());
    answerEach(calls.subList(298, 300), GRANT, GRANT);
    assertEquals(List.of("a answer", "b answer", "c leftout"), events());
  }

  @Test
  void aChainIsNotResentAfterALostStream() {
    begin(new LockOptions());
    session.onStreamLost(BROKEN, now);
    assertNull(session.beginChain(members.get(0)));
    open("store", 10_000);
    assertEquals("a", onlyCall().getLock().getKey());
    assertEquals(List.of("b leftout", "c leftout"), events());
  }

  /** Expects cancels for these members, and a new request only after the last confirmation. */
  private void checkFallback(List<SessionCall> givenBack) {
    LockRequest first = givenBack.get(0).getLock();
    List<SessionCall> cancels = calls();
    assertEquals(
        givenBack.stream().map(call -> cancelOf(call.getLock())).toList(),
        cancels.stream().map(SessionCall::getUnlock).toList());

    for (SessionCall cancel : cancels) {
      runFor(seconds(1));
      assertEquals(List.of(), calls());
      answer(cancel, CANCELLED);
      assertEquals(List.of(), events());
    }

    LockRequest again = onlyCall().getLock();
    assertEquals(first.getKey(), again.getKey());
    assertEquals(0, again.getIfGranted());
    assertNotEquals(first.getRequestId(), again.getRequestId());
  }

  private static UnlockRequest cancelOf(LockRequest lock) {
    return UnlockRequest.newBuilder()
        .setKey(lock.getKey())
        .setRequestId(lock.getRequestId())
        .build();
  }

  /** Returns the cancels. */
  private List<SessionCall> failFirstMember(LockOptions options) {
    answerEach(send(options), FAILED, GRANT, GRANT);
    assertEquals(List.of("b leftout", "c leftout"), events());
    return calls();
  }

  private void begin(LockOptions options) {
    members.add(request("a", options));
    Chain chain = session.beginChain(members.get(0));
    for (String key : List.of("b", "c")) {
      Ticket ticket = newTicket(key, options);
      members.add(ticket);
      assertTrue(chain.add(ticket));
    }
  }

  private List<SessionCall> send(LockOptions options) {
    begin(options);
    return calls();
  }

  private void answerEach(List<SessionCall> calls, String... answers) {
    for (int index = 0; index < answers.length; index++) {
      answer(calls.get(index), answers[index]);
    }
  }

  private void reconnect() {
    session.onStreamLost(BROKEN, now);
    open("store", 10_000);
  }
}
