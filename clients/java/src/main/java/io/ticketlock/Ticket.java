package io.ticketlock;

import com.google.protobuf.ByteString;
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
 * A request for a lock, from the call until its {@link Session} has no more work with it. Times are
 * in nanoseconds.
 */
final class Ticket {
  /** Receives the notifications about one ticket. An error is null after a success. */
  interface Observer {
    default void onQueued(WaitStatus status) {}

    /** The lock is held, or the request has failed. */
    default void onAnswer(TicketlockException error) {}

    /** The session is full, and has dropped the request before it was sent. */
    default void onOverflow() {}

    /**
     * A chain has dropped the request. The caller makes a new one when it holds the earlier keys.
     * After a fallback, it goes on key by key.
     */
    default void onLeftOut(boolean isFallback) {}

    default void onContended(long waiters) {}

    default void onReleaseRequested(ReleaseRequest request) {}

    default void onLost(LockLostException error) {}

    /** No server has confirmed the unlock within the timeout. The session continues to try. */
    default void onUnlockOverdue() {}

    void onUnlocked(TicketlockException error);
  }

  /** Decides for requests that must neither react to events, nor be repeated on a new stream. */
  interface Coordinator {
    boolean isSent();

    /** Gets a lock call just before it is sent, and can change it. Returns false to drop it. */
    boolean admit(Call call, long now);

    /** {@code call} is only set for the first event. */
    void onEvent(Ticket ticket, Call call, SessionEvent event, long now);

    void onStreamLost(long now);

    void onCancelError(TicketlockException error, long now);
  }

  enum Phase {
    WAITING,
    /** The caller gets the lock when the server has answered the acknowledgement. */
    GRANTED,
    HELD,
    UNLOCKING,
    /**
     * The lease has ended in the client. A server that restarts would start it again, so it still
     * needs an unlock.
     */
    GIVEN_UP,
    /** The client has no use for the lock, but it still belongs to the stream. */
    DETACHED,
    ENDED
  }

  private static final long DEFAULT_TTL_NANOS = TimeUnit.SECONDS.toNanos(30);

  final Observer observer;
  final String key;

  /** The request without its key and its id. */
  final LockRequest terms;

  final boolean autoRenew;
  final long waitEnd;
  Phase phase = Phase.WAITING;
  ByteString requestId;

  /** Null unless the request belongs to a chain. */
  Coordinator coordinator;

  /**
   * The locks that the thread held when it made the request, and the earlier members of its chain,
   * the innermost last. Empty after the grant.
   */
  List<Ticket> enclosing = List.of();

  /** The length of the lease that the caller wants. */
  long ttl;

  /** The id of the lock call on the present stream, until its last event. Otherwise 0. */
  long callId;

  /** The request was sent, so a server may know it. */
  boolean mayExist;

  /** A server has answered the request at least once. */
  boolean wasServed;

  /** A server has reported a position or a grant. */
  boolean wasInQueue;

  /** The request has missed a turn, and has a new id since. */
  boolean hasQueuedAgain;

  /** The lock was granted without a wait. */
  boolean wasFree;

  /** The run time since which the request has had no server. */
  long unservedSince = Clock.NEVER;

  /** The session's time with slow lookups at that moment. */
  long lookupTimeBefore;

  /** For how long the present stream has owed the end of the wait. */
  final Stopwatch unanswered = new Stopwatch();

  /** The request is sent again after a pause, and not earlier because of a new stream. */
  boolean isDelayed;

  long token;
  long lowestValid;
  Outcome previousOutcome = Outcome.getDefaultInstance();
  OptionalInt slot = OptionalInt.empty();
  List<String> members = List.of();

  /** The lock is certainly held until this time. The threads of the application read it. */
  volatile long deadline;

  /** The latest time at which the server ends the lease, unless it restarts. */
  long leaseEnd;

  /** The length of the lease after a renewal. */
  long lease;

  final Margin margin = new Margin(this);

  /**
   * Only heartbeats with a higher number renew the lock. There is none until it is granted on the
   * present stream.
   */
  long grantedAsOf = Long.MAX_VALUE;

  /**
   * Heartbeats only confirm the length in the grant, so a lock with another length needs renew
   * calls.
   */
  boolean hasNewTtl;

  /** An automatic renew call has no response yet. */
  boolean isRenewing;

  String expiryReason = "EXPIRED";

  /**
   * The loss that an event has reported while the unlock had no response, or null. The threads of
   * the application read it.
   */
  volatile LockLostException lossDuringUnlock;

  /** The longest stall of this program since it has sent the last successful renewal. */
  long stall;

  /** The end of the latest stall. */
  long stallEnd;

  Ticket(Observer observer, String key, LockRequest terms, boolean autoRenew, long waitEnd) {
    this.observer = observer;
    this.key = key;
    this.terms = terms;
    this.autoRenew = autoRenew;
    this.waitEnd = waitEnd;
    ttl = terms.hasTtl() ? Messages.nanos(terms.getTtl()) : DEFAULT_TTL_NANOS;
  }

  /** True if the caller waits for the lock, or has it. */
  boolean isWanted() {
    return phase == Phase.WAITING || phase == Phase.GRANTED || phase == Phase.HELD;
  }

  /**
   * True if only its time of arrival says how new the request is. A second ticket could replace a
   * request that is really newer.
   */
  boolean dependsOnArrival() {
    return terms.getNewest() && !terms.hasSequence();
  }

  /**
   * True if the server may pass this request over while the client is silent. A slow client loses
   * its place only once that way.
   */
  boolean offersToQueueAgain() {
    return terms.getMode() == LockMode.LOCK_MODE_PERMITS && !hasQueuedAgain && !dependsOnArrival();
  }

  boolean wasPassedOver(Refused refused) {
    return phase == Phase.WAITING
        && offersToQueueAgain()
        && refused.getReason() == RefusedReason.REFUSED_REASON_DISCONNECTED;
  }

  /** True if this loss only means that the grant has run out before the caller got it. */
  boolean hasMissedGrant(String reason, long now) {
    if (phase != Phase.WAITING && phase != Phase.GRANTED) {
      return false;
    }
    // A free lock whose time is shorter than a round trip would be granted and missed again and
    // again.
    return switch (reason) {
      case "EXPIRED", "DISCONNECTED" -> !wasFree || now < waitEnd;
      case "MAX_HOLD" -> !wasFree;
      default -> reason.equals("NOT_ACKED");
    };
  }

  void leaveStream() {
    callId = 0;
    grantedAsOf = Long.MAX_VALUE;
  }

  /**
   * A grant that the caller has not received is forgotten, because the repeated request gets it
   * again.
   */
  void forgetGrant() {
    if (phase == Phase.GRANTED) {
      phase = Phase.WAITING;
      token = 0;
      // An acknowledgement that was not sent yet is dropped, and gets no response.
      isRenewing = false;
    }
  }

  UnlockRequest.Builder unlockRequest() {
    return UnlockRequest.newBuilder()
        .setKey(key)
        .setRequestId(requestId)
        .setFencingToken(phase == Phase.HELD ? token : 0);
  }

  /** True if a stall was long enough to miss a renewal. */
  boolean hasStalled() {
    return stall > lease / 3;
  }

  LockLostException loss(String reason, String problem) {
    String text = "lock " + key + " " + problem;
    if (hasStalled() && (reason.equals("EXPIRED") || reason.equals("DISCONNECTED"))) {
      // The stall may have begun before the tick that it has delayed.
      text +=
          String.format(Locale.ROOT, " (this process stalled for at least %.1f s)", stall / 1e9);
    }
    return new LockLostException(reason, text);
  }

  LockLostException loss(Lost lost) {
    String reason = name(lost.getReason());
    return lost.getBy().isEmpty()
        ? loss(reason)
        : loss(reason, "was lost: revoked by " + lost.getBy() + ": " + lost.getMessage());
  }

  /** Returns a loss with the usual text for its reason. */
  LockLostException loss(String reason) {
    return loss(reason, "was lost" + lossCause(reason));
  }

  LockLostException forgotten() {
    return forgotten("DISCONNECTED", "was lost" + lossCause("DISCONNECTED"));
  }

  /** Returns a loss for which the server has no reason, so it can have come at any time. */
  LockLostException forgotten(String reason, String problem) {
    LockLostException loss = loss(reason, problem);
    loss.isForgotten = true;
    return loss;
  }

  LockLostException unlockedByOther() {
    return loss("UNLOCKED");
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
    if (refused.getObstacle().hasHolder()) {
      String owner = refused.getObstacle().getHolder().getOwner();
      text += ": held by " + (owner.isEmpty() ? "another client" : owner);
    } else if (refused.getObstacle().hasOperator()) {
      Operator operator = refused.getObstacle().getOperator();
      text += ": " + operator.getBy() + ": " + operator.getMessage();
    }
    return new NotAcquiredException(name(refused.getReason()), text);
  }

  /** Replaces the error with which an older server refuses the mode for jobs. */
  TicketlockException explain(TicketlockException error) {
    boolean isTooOld = error.reason().equals("INVALID_MODE") && Messages.dependsOnRuns(terms);
    return isTooOld
        ? new TicketlockException(
            "UNIMPLEMENTED",
            "the server is too old for the once and sequence options; upgrade the server")
        : error;
  }

  /**
   * Returns an error if the lock had ended before its unlock, or if the success of a job is not
   * certain. Otherwise returns null.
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
      // The server does not know the lock, so the message must not claim that the lease expired.
      return forgotten(expiryReason, "was lost" + lossCause("DISCONNECTED"));
    }
    if (call.started >= deadline) {
      return forgotten(expiryReason, "was lost" + lossCause(expiryReason));
    }
    if (call.attempts <= 1 && response.getReleasedBy() == ReleasedBy.RELEASED_BY_UNKNOWN) {
      return forgotten();
    }
    if (call.attempts <= 1) {
      // Servers up to version 0.4 do not say who has released a lock.
      return unlockedByOther();
    }
    // The response to an earlier attempt may have been lost.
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

  /** Returns the text that follows "was lost". All clients use the same words. */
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

  /** Returns the text that follows "was not acquired". All clients use the same words. */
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
