package io.ticketlock;

import java.util.List;

/**
 * How a {@link Run} has ended, and the two decisions that follow: what the caller gets, and whether
 * a leader queues again. Nothing here uses a clock, a thread or a connection.
 *
 * @param refusal why the work never began, or null
 * @param result how the work has ended, or null after a refusal
 * @param stop why the caller had given up by then, or null
 * @param revocation an operator's request to a leader by then, or null
 * @param releases one for each lock, or none after a refusal
 * @param isJob true if the server records the outcome
 */
record Ending<T>(
    Refusal refusal,
    Result<T> result,
    Cause stop,
    NotAcquiredException revocation,
    List<Release> releases,
    boolean isJob) {

  /** A local refusal has asked no server, as for the re-entry of a lost lock. */
  record Refusal(Throwable error, boolean isLocal) {}

  /** What the work has returned or thrown, and how long it took. */
  record Result<T>(T value, Throwable error, long nanos) {}

  /** Why a caller has given up. The names are the reasons of the errors. */
  enum Cause {
    CANCELLED("the call was cancelled or timed out"),
    CLOSED("the client was closed");

    private final String text;

    Cause(String text) {
      this.text = text;
    }
  }

  static <T> Ending<T> refused(Refusal refusal) {
    return new Ending<>(refusal, null, null, null, List.of(), false);
  }

  /** Returns the value of the work, or throws the error of the call. */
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

    if (error == null) {
      Release unconfirmed = isJob ? find(Release.Status.UNCONFIRMED) : null;
      if (unconfirmed != null) {
        throw new WorkUnconfirmedException(unconfirmed.key(), result.value());
      }
      return result.value();
    }

    if (stop != null) {
      throw interrupted(stop.name(), stop.text, error);
    }
    // The caller would take these for errors of this call, whose work never began.
    if (error instanceof TicketlockException nested) {
      throw interrupted(nested.reason(), nested.text(), error);
    }
    if (Sessions.isClosedError(error)) {
      throw interrupted("CLOSED", error.getMessage(), error);
    }
    throw Ending.<E>rethrow(error);
  }

  /** Returns false if a leader's call ends with {@link #conclude}. */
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

  /** Returns null if all locks were held throughout the work. The earlier loss counts. */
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
