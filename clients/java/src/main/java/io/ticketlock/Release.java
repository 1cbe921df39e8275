package io.ticketlock;

import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.OutcomeStatus;
import java.util.Set;

/**
 * How one lock of a {@link Run} ended. {@code loss} is null if the lock was held throughout the
 * callback.
 */
record Release(String key, Status status, LockLostException loss) {
  enum Status {
    /** The lock was held throughout the callback, and a server recorded a success. */
    HELD,
    /** The lock was held throughout the callback, but no server acknowledged a success. */
    UNCONFIRMED,
    /**
     * The lock was no longer guaranteed to be held when the callback finished, or its end had been
     * announced.
     */
    LAPSED,
    /** The unlock revealed a loss that may have happened before the callback finished. */
    LOST
  }

  /**
   * Loss reasons that must postdate the callback if the lease was still valid when it finished.
   * {@code DISCONNECTED} qualifies because the server keeps a disconnected client's lock until its
   * lease expires.
   */
  private static final Set<String> LATER_LOSSES =
      Set.of("EXPIRED", "MAX_HOLD", "DISCONNECTED", "CLOSED");

  /**
   * Classifies how a lock ended.
   *
   * @param lapse the loss that was known when the callback finished, or null
   * @param answer the loss that was known after the unlock, or null
   * @param confirmed the outcome that a server recorded, or null
   */
  static Release judge(
      String key, LockLostException lapse, LockLostException answer, Outcome confirmed) {
    if (lapse != null) {
      return new Release(key, Status.LAPSED, lapse);
    }
    if (answer != null && (answer.isForgotten || !LATER_LOSSES.contains(answer.reason()))) {
      return new Release(key, Status.LOST, answer);
    }
    boolean isSuccess =
        confirmed != null && confirmed.getStatus() == OutcomeStatus.OUTCOME_STATUS_SUCCESS;
    return new Release(key, isSuccess ? Status.HELD : Status.UNCONFIRMED, null);
  }
}
