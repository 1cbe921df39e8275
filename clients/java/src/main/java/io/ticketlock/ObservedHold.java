package io.ticketlock;

import io.ticketlock.Observation.Kind;
import io.ticketlock.v1.Outcome;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Reports the end of a {@link Hold} to the {@link Observer}, once the application has unlocked all
 * its claims. Thread-safe, and never blocks the client's own threads.
 */
final class ObservedHold {
  /** The unlock that ended the hold. {@code outcome} can be null. */
  private record LastUnlock(Claim claim, Outcome outcome) {}

  private final Observer observer;
  private final long grantedAt;
  private final long waitedNanos;

  /** The claims that the application still has to unlock. */
  private final Set<Claim> claims = ConcurrentHashMap.newKeySet();

  private final AtomicLong endedAt = new AtomicLong(Clock.NEVER);
  private final AtomicReference<LastUnlock> lastUnlock = new AtomicReference<>();

  /** The end has been reported, or must not be. */
  private final AtomicBoolean isFinished = new AtomicBoolean();

  ObservedHold(Observer observer, long grantedAt, long waitedNanos) {
    this.observer = observer;
    this.grantedAt = grantedAt;
    this.waitedNanos = waitedNanos;
  }

  void add(Claim claim) {
    claims.add(claim);
  }

  /** Stops the clock for {@link Observation#held}. Only the first call has an effect. */
  void noteEnd() {
    endedAt.compareAndSet(Clock.NEVER, Clock.now());
  }

  void noteUnlock(Claim claim, Outcome outcome) {
    if (claims.remove(claim) && claims.isEmpty()) {
      noteEnd();
      lastUnlock.compareAndSet(null, new LastUnlock(claim, outcome));
    }
  }

  /** A detached lock ends in another process, so it has no last event. */
  void noteDetach() {
    isFinished.set(true);
  }

  /**
   * Reports {@code RELEASED} or {@code LOST} if the claim's unlock ended the hold. Call it after
   * waiting for the result of that unlock.
   */
  void reportEnd(Claim claim) {
    LastUnlock last = lastUnlock.get();
    if (last == null || last.claim() != claim || isFinished.getAndSet(true)) {
      return;
    }

    LockLostException loss = claim.lossAfterUnlock();
    Observation end = new Observation(loss == null ? Kind.RELEASED : Kind.LOST, claim.key());
    end.fencingToken = claim.fencingToken();
    end.waitedNanos = waitedNanos;
    end.heldNanos = endedAt.get() - grantedAt;
    end.result = loss == null ? resultOf(last.outcome()) : loss.reason();
    observer.report(end);
  }

  private static String resultOf(Outcome outcome) {
    if (outcome == null) {
      return "UNSPECIFIED";
    }
    return outcome.getStatus().name().substring("OUTCOME_STATUS_".length());
  }
}
