package io.ticketlock;

import com.google.protobuf.ByteString;
import io.ticketlock.v1.Holder;
import io.ticketlock.v1.LockMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.Lost;
import io.ticketlock.v1.LostReason;
import io.ticketlock.v1.Operator;
import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.Refused;
import io.ticketlock.v1.RefusedReason;
import io.ticketlock.v1.ReleasedBy;
import io.ticketlock.v1.SessionEvent;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.UnlockResponse;
import io.ticketlock.v1.UnlockResult;
import java.util.List;
import java.util.Locale;
import java.util.OptionalInt;
import java.util.concurrent.TimeUnit;

/**
 * The state of one lock request, from the application's call until its {@link Session} is done with
 * it. Times are in nanoseconds.
 */
final class Ticket {
  /** Receives the notifications for one ticket. An {@code error} argument is null on success. */
  interface Recipient {
    default void onQueued(WaitStatus status) {}

    /** Called when the lock is acquired or the request fails. */
    default void onAnswer(TicketlockException error) {}

    /** Called when the session is full and has dropped the request without sending it. */
    default void onOverflow() {}

    /**
     * Called when a chain has dropped the request. The caller makes a new request once it holds the
     * earlier keys. If {@code isFallback} is set, it acquires the remaining keys one at a time.
     */
    default void onLeftOut(boolean isFallback) {}

    default void onContended(long waiters) {}

    default void onReleaseRequested(ReleaseRequest request) {}

    /**
     * Called when the {@link Margin#times} of a held lock may have changed. Unlike the other
     * notifications, this one is not deferred, so it must not call the session.
     */
    default void onTimesChanged() {}

    default void onLost(LockLostException error) {}

    /**
     * Called when no server has acknowledged the unlock within the timeout. The session keeps
     * retrying.
     */
    default void onUnlockOverdue() {}

    void onUnlocked(TicketlockException error);
  }

  /**
   * Controls the requests of a {@link Chain}, which must not react to events or be resent on a new
   * stream on their own.
   */
  interface Coordinator {
    boolean isSent();

    /**
     * Called just before a lock call is sent, and may modify it. Returns false to drop the call.
     */
    boolean admit(Call call, long now);

    /** Handles an event for the ticket. {@code call} is non-null only for the first event. */
    void onEvent(Ticket ticket, Call call, SessionEvent event, long now);

    void onStreamLost(long now);

    void onCancelError(TicketlockException error, long now);
  }

  enum Phase {
    WAITING,
    /**
     * Granted by the server, but the caller only gets the lock once the server answers the
     * acknowledgment.
     */
    GRANTED,
    HELD,
    UNLOCKING,
    /**
     * The client has reported the lock as lost and stopped renewing it. It still needs an unlock,
     * because a restarted server would restart the lease.
     */
    GIVEN_UP,
    /** The client no longer manages the lock, but the ticket is still attached to the stream. */
    DETACHED,
    ENDED
  }

  private static final long DEFAULT_TTL_NANOS = TimeUnit.SECONDS.toNanos(30);

  final Recipient recipient;
  final String key;

  /** The lock request without its key and request ID. */
  final LockRequest terms;

  final boolean autoRenew;
  final long waitEnd;
  Phase phase = Phase.WAITING;
  ByteString requestId;

  /** Null unless the request belongs to a chain. */
  Coordinator coordinator;

  /**
   * The enclosing locks, for deadlock detection: those that the thread held when it made the
   * request, then the earlier requests of its chain, innermost last. Cleared once the lock is held.
   */
  List<Ticket> enclosing = List.of();

  /** The lease duration that the caller requested. */
  long ttl;

  /**
   * The ID of the lock call on the current stream. 0 before that call is sent and after its last
   * event.
   */
  long callId;

  /** True if the request has been sent, so that it may exist on a server. */
  boolean mayExist;

  /** True if a server has answered the request at least once. */
  boolean wasServed;

  /** True if a server has reported a queue position or a grant. */
  boolean wasInQueue;

  /** The holder from the latest queue update that named one, or null. */
  Holder blocker;

  /** True if the request was resent on the current stream, and the server reported it as queued. */
  boolean hasResumedWait;

  /** True if the request missed its turn and was requeued under a new request ID. */
  boolean hasQueuedAgain;

  /** True if the lock was granted immediately. */
  boolean wasFree;

  /**
   * The {@link Session#runTime} since which no server has been available for this request, or
   * {@link Clock#NEVER}.
   */
  long unservedSince = Clock.NEVER;

  /** The session's total time in slow DNS lookups as of {@link #unservedSince}. */
  long lookupTimeBefore;

  /**
   * How long the request has gone unanswered on the current stream since its wait timeout expired.
   */
  final Stopwatch unanswered = new Stopwatch();

  /**
   * True while a delayed retry is scheduled. A new stream does not resend the request any earlier.
   */
  boolean isDelayed;

  long token;
  long lowestValid;
  Outcome previousOutcome = Outcome.getDefaultInstance();
  OptionalInt slot = OptionalInt.empty();
  List<String> members = List.of();

  /**
   * The lock is guaranteed to be held until this time. Application threads also read this field.
   */
  volatile long deadline;

  /** The latest time at which the lease can expire on the server, unless the server restarts. */
  long leaseEnd;

  /** The lease duration that a renewal provides. */
  volatile long lease;

  final Margin margin = new Margin(this);

  /**
   * The {@code as_of} message number of the grant. Only heartbeats with a higher number renew the
   * lock. {@code Long.MAX_VALUE} until the lock is granted on the current stream.
   */
  long grantedAsOf = Long.MAX_VALUE;

  /**
   * True if the application has extended the lock with a new TTL. The lock then needs individual
   * renew calls, because heartbeats only confirm the TTL of the grant.
   */
  boolean hasNewTtl;

  /** True while an automatic renew call is outstanding. */
  boolean isRenewing;

  volatile String expiryReason = "EXPIRED";

  /**
   * Why the callback was stopped, which the unlock tells the server: MAX_HOLD, REVOKED or empty.
   */
  String stopReason = "";

  /**
   * A loss that the server reported while the unlock was outstanding, or null. Application threads
   * also read this field.
   */
  volatile LockLostException lossDuringUnlock;

  /** The longest stall of this process since it sent the last successful renewal. */
  volatile long stall;

  long stallEnd;

  Ticket(Recipient recipient, String key, LockRequest terms, boolean autoRenew, long waitEnd) {
    this.recipient = recipient;
    this.key = key;
    this.terms = terms;
    this.autoRenew = autoRenew;
    this.waitEnd = waitEnd;
    ttl = terms.hasTtl() ? Messages.nanos(terms.getTtl()) : DEFAULT_TTL_NANOS;
  }

  /** True if the caller is waiting for the lock or holds it. */
  boolean isWanted() {
    return phase == Phase.WAITING || phase == Phase.GRANTED || phase == Phase.HELD;
  }

  /**
   * True for a {@code newest} request without a sequence number, which the server ranks by arrival
   * time. If it got a second ticket, it could supersede a request that is actually newer.
   */
  boolean dependsOnArrival() {
    return terms.getNewest() && !terms.hasSequence();
  }

  /**
   * True if the server may drop this semaphore request while the client is unresponsive. Only
   * offered until the first requeue, so that a slow client loses its position this way at most
   * once.
   */
  boolean offersToQueueAgain() {
    return terms.getMode() == LockMode.LOCK_MODE_PERMITS && !hasQueuedAgain && !dependsOnArrival();
  }

  boolean wasSkipped(Refused refused) {
    return phase == Phase.WAITING
        && offersToQueueAgain()
        && refused.getReason() == RefusedReason.REFUSED_REASON_DISCONNECTED;
  }

  /**
   * True if a loss with this reason only means that the grant expired before the caller got the
   * lock.
   */
  boolean hasMissedGrant(String reason, long now) {
    if (phase != Phase.WAITING && phase != Phase.GRANTED) {
      return false;
    }
    // Limit retries for an uncontended lock: if its lease or maximum hold is shorter than a round
    // trip, every new grant would be missed too.
    return switch (reason) {
      case "EXPIRED", "DISCONNECTED" -> !wasFree || now < waitEnd;
      case "MAX_HOLD" -> !wasFree;
      default -> reason.equals("NOT_ACKED");
    };
  }

  void leaveStream() {
    callId = 0;
    grantedAsOf = Long.MAX_VALUE;
    hasResumedWait = false;
  }

  /** Discards a grant that has not reached the caller. The resent request will receive it again. */
  void forgetGrant() {
    if (phase == Phase.GRANTED) {
      phase = Phase.WAITING;
      token = 0;
      // An unsent acknowledgment is dropped, so no response would clear this flag.
      isRenewing = false;
    }
  }

  UnlockRequest.Builder unlockRequest() {
    return UnlockRequest.newBuilder()
        .setKey(key)
        .setRequestId(requestId)
        .setFencingToken(phase == Phase.HELD ? token : 0);
  }

  /**
   * Returns the exception for a lease that the client could not renew. {@code problem} is why
   * renewals were failing. Thread-safe.
   */
  LockLostException expiry(String problem, long stallNanos) {
    String reason = expiryReason;
    String cause = "the lease could not be renewed in time";
    if (reason.equals("MAX_HOLD")) {
      cause = "its maximum hold time was reached";
    } else if (!autoRenew) {
      cause = "the lease expired, and automatic renewal is off";
    } else if (!missesRenewal(stallNanos)) {
      cause += ": " + problem;
    }
    return loss(reason, "was lost: " + cause, stallNanos);
  }

  private boolean missesRenewal(long stallNanos) {
    return stallNanos > lease / 3;
  }

  LockLostException loss(String reason, String problem) {
    return loss(reason, problem, stall);
  }

  private LockLostException loss(String reason, String problem, long stallNanos) {
    String text = "lock " + key + " " + problem;
    if (missesRenewal(stallNanos) && (reason.equals("EXPIRED") || reason.equals("DISCONNECTED"))) {
      // "At least", because the stall may have begun before the delayed tick was due.
      text +=
          String.format(
              Locale.ROOT, " (this process stalled for at least %.1f s)", stallNanos / 1e9);
    }
    return new LockLostException(reason, text);
  }

  LockLostException loss(Lost lost) {
    String reason = name(lost.getReason());
    return lost.getBy().isEmpty()
        ? loss(reason)
        : loss(reason, "was lost: revoked by " + lost.getBy() + ": " + lost.getMessage());
  }

  /** Returns a lock-lost exception with the standard message for this reason. */
  LockLostException loss(String reason) {
    return loss(reason, "was lost" + lossCause(reason));
  }

  LockLostException forgotten() {
    return forgotten("DISCONNECTED", "was lost" + lossCause("DISCONNECTED"));
  }

  /**
   * Returns the exception for a lock that the server no longer has and cannot account for. The loss
   * may have happened at any time.
   */
  LockLostException forgotten(String reason, String problem) {
    LockLostException loss = loss(reason, problem);
    loss.isForgotten = true;
    return loss;
  }

  LockLostException unlockedByOther() {
    return loss("UNLOCKED");
  }

  NotAcquiredException waitTimeout() {
    return refusal(
        Refused.newBuilder().setReason(RefusedReason.REFUSED_REASON_WAIT_TIMEOUT).build());
  }

  NotAcquiredException refusal(Refused refused) {
    String text = "lock " + key + " was not acquired";
    if (refused.getReason() == RefusedReason.REFUSED_REASON_NOT_HELD) {
      return new NotAcquiredException("DISCONNECTED", text + refusalCause("DISCONNECTED"));
    }
    text += refusalCause(name(refused.getReason()));
    if (refused.getReason() == RefusedReason.REFUSED_REASON_ALREADY_DONE) {
      return new AlreadyDoneException("ALREADY_DONE", text);
    }

    Holder holder = null;
    if (refused.getObstacle().hasHolder()) {
      holder = refused.getObstacle().getHolder();
      text += ": " + Holders.describe(holder);
    } else if (refused.getObstacle().hasOperator()) {
      Operator operator = refused.getObstacle().getOperator();
      text += ": " + operator.getBy() + ": " + operator.getMessage();
    } else if (refused.getReason() == RefusedReason.REFUSED_REASON_WAIT_TIMEOUT) {
      holder = blocker;
      text += Holders.describeLast(holder);
    }
    return new NotAcquiredException(name(refused.getReason()), text, holder);
  }

  /**
   * Interprets an unlock response. Returns an error if the lock was lost before the unlock, or if a
   * job's success may not have been recorded. Otherwise returns null.
   */
  TicketlockException unlockResult(Call call, UnlockResponse response) {
    if (response.getResult() == UnlockResult.UNLOCK_RESULT_RELEASED
        || ((UnlockRequest) call.body).getFencingToken() == 0) {
      return null;
    }
    if (response.getEndedBy() != LostReason.LOST_REASON_UNSPECIFIED) {
      return loss(name(response.getEndedBy()));
    }
    if (response.getReleasedBy() == ReleasedBy.RELEASED_BY_OTHER) {
      return unlockedByOther();
    }
    if (response.getResult() != UnlockResult.UNLOCK_RESULT_ALREADY_RELEASED) {
      // The server has no record of the lock, so the message must not claim that the lease expired.
      return forgotten(expiryReason, "was lost" + lossCause("DISCONNECTED"));
    }
    if (call.started >= deadline) {
      return forgotten(expiryReason, "was lost" + lossCause(expiryReason));
    }
    if (call.attempts <= 1) {
      return forgotten();
    }
    // An earlier attempt, whose response was lost, may have released the lock.
    if (Messages.isJobSuccess(terms, ((UnlockRequest) call.body).getOutcome())) {
      String text =
          "lock "
              + key
              + " is no longer held, but no server acknowledged the job's success; the job may run"
              + " again";
      return new UnavailableException("UNAVAILABLE", text);
    }
    return null;
  }

  /** Returns the text that follows "was lost". All clients use the same wording. */
  private static String lossCause(String reason) {
    return switch (reason) {
      case "EXPIRED" -> ": the lease expired";
      case "DISCONNECTED" ->
          ": the server no longer has this lock, for example after a disconnect or data loss in its"
              + " store";
      case "REVOKED" -> ": revoked by an operator";
      case "MAX_HOLD" -> ": its maximum hold time was reached";
      case "NOT_ACKED" -> ": the grant was not acknowledged in time";
      case "STORE_CHANGED" -> ": the server now uses a different store";
      case "UNLOCKED" -> ": another process released it";
      default -> "";
    };
  }

  /** Returns the text that follows "was not acquired". All clients use the same wording. */
  private static String refusalCause(String reason) {
    return switch (reason) {
      case "WOULD_WAIT" -> ": the lock is not free";
      case "WAIT_TIMEOUT" -> ": the wait timed out";
      case "CANCELLED" -> ": the request was cancelled";
      case "DEADLOCK" -> ": waiting would cause a deadlock";
      case "REVOKED" -> ": an operator cancelled the request";
      case "DISCONNECTED" ->
          ": the request lost its queue position, for example after a disconnect";
      case "REPLACED" -> ": superseded by another request";
      case "ALREADY_DONE" -> ": a job with this ID has already succeeded";
      default -> "";
    };
  }

  /** Returns the name of a reason without its prefix, such as {@code WAIT_TIMEOUT}. */
  private static String name(Enum<?> reason) {
    int prefix = reason.name().indexOf("_REASON_");
    return prefix < 0 ? reason.name() : reason.name().substring(prefix + "_REASON_".length());
  }
}
