package io.ticketlock;

import java.util.List;

/**
 * Records how a {@link Run} ended, and derives two decisions from that: what the caller gets, and
 * whether a leader requeues. It uses no clock, thread or connection.
 *
 * @param refusal why the callback never started, or null
 * @param result how the callback exited, or null if it never started
 * @param stop why the call had been cancelled by then, or null
 * @param revocation the revoke request that a leader had received by then, or null
 * @param releases one per lock, or none if the callback never started
 * @param isJob true if the server records the outcome
 * @param mustFinish true if a success would make others skip the job, and the callback has not
 *     reported one itself. Returning after a cancellation then counts as an interruption.
 */
record Ending<T>(
    Refusal refusal,
    Result<T> result,
    Cause stop,
    NotAcquiredException revocation,
    List<Release> releases,
    boolean isJob,
    boolean mustFinish) {

  /**
   * Why the callback never started. {@code isLocal} means that no server was contacted, as when
   * re-entering a lost lock.
   */
  record Refusal(Throwable error, boolean isLocal) {}

  /** What the callback returned or threw, and how long it ran. */
  record Result<T>(T value, Throwable error, long nanos) {}

  /** Why a call was cancelled. The constant names are used as error reasons. */
  enum Cause {
    CANCELLED("the call was cancelled or timed out"),
    CLOSED("the client was closed");

    private final String text;

    Cause(String text) {
      this.text = text;
    }
  }

  static <T> Ending<T> refused(Refusal refusal) {
    return new Ending<>(refusal, null, null, null, List.of(), false, false);
  }

  /** Returns the callback's value, or throws the call's error. */
  <E extends Exception> T conclude() throws E, InterruptedException {
    if (refusal != null) {
      throw Ending.<InterruptedException>rethrow(refusal.error());
    }
    Throwable error = result.error();
    if (error instanceof Error fatal) {
      throw fatal;
    }
    LockLostException loss = loss();
    if (loss != null) {
      throw interrupted(loss.reason(), loss.text(), error == null ? loss.copy() : error);
    }

    if (stop != null && (error != null || mustFinish)) {
      throw interrupted(stop.name(), stop.text, error);
    }

    if (error == null) {
      if (mustFinish && revocation != null) {
        throw interrupted(revocation.reason(), revocation.text(), null);
      }
      Release unconfirmed = isJob ? find(Release.Status.UNCONFIRMED) : null;
      if (unconfirmed != null) {
        throw new WorkUnconfirmedException(unconfirmed.key(), result.value());
      }
      return result.value();
    }

    // Wrap errors from nested client calls. The caller would otherwise mistake them for errors of
    // this call, and assume that the callback never started.
    if (error instanceof TicketlockException nested) {
      throw interrupted(nested.reason(), nested.text(), error);
    }
    if (Sessions.isClosedError(error)) {
      throw interrupted("CLOSED", error.getMessage(), error);
    }
    throw Ending.<E>rethrow(error);
  }

  /** Returns true if a leader requeues, and false if its call ends with {@link #conclude}. */
  boolean queuesAgain() {
    if (stop != null) {
      return false;
    }
    if (refusal != null) {
      return !refusal.isLocal()
          && refusal.error() instanceof TicketlockException known
          && known.isRetryable();
    }
    return !(result.error() instanceof Error) && (revocation != null || loss() != null);
  }

  /**
   * Returns the loss, or null if all locks were held throughout the callback. A loss that was known
   * when the callback exited takes precedence over one that an unlock reported.
   */
  LockLostException loss() {
    Release lapsed = find(Release.Status.LAPSED);
    Release lost = lapsed == null ? find(Release.Status.LOST) : lapsed;
    return lost == null ? null : lost.loss();
  }

  private Release find(Release.Status status) {
    for (Release release : releases) {
      if (release.status() == status) {
        return release;
      }
    }
    return null;
  }

  private WorkInterruptedException interrupted(String reason, String problem, Throwable cause) {
    return new WorkInterruptedException(releases.get(0).key(), reason, problem, cause);
  }

  @SuppressWarnings("unchecked") // The error is an X, or unchecked.
  private static <X extends Throwable> X rethrow(Throwable error) throws X {
    throw (X) error;
  }
}
