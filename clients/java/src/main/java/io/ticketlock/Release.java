package io.ticketlock;

import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.OutcomeStatus;
import java.util.Set;

/** How one lock of a {@link Run} has ended. The loss is null if it was held throughout the work. */
record Release(String key, Status status, LockLostException loss) {
  enum Status {
    /** The lock was held throughout the work, and a server has recorded a success. */
    HELD,
    /** The same without such a record. */
    UNCONFIRMED,
    /** The lock was not certainly held at the end of the work. */
    LAPSED,
    /** The unlock has reported a loss that may have preceded the end of the work. */
    LOST
  }

  /**
   * If the lease was certain at the end of the work, these losses have come later. The server keeps
   * the lock of a disconnected client for its lease.
   */
  private static final Set<String> LATER_LOSSES =
      Set.of("EXPIRED", "MAX_HOLD", "DISCONNECTED", "CLOSED");

  /**
   * {@code lapse} is the loss that was known at the end of the work, and {@code answer} that after
   * the unlock. {@code confirmed} is the outcome that a server has recorded. Each can be null.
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
