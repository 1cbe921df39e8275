package io.ticketlock;

/**
 * Thrown when your callback completed under its lock, but no server acknowledged the success. The
 * success may not be recorded, so the job may run again. {@link #value} returns the callback's
 * result, and the reason is {@code UNCONFIRMED}.
 *
 * <p>This applies only to locks with {@link LockOptions#once}, {@link LockOptions#sequence} or
 * {@link LockOptions#recordRun}.
 */
public final class WorkUnconfirmedException extends TicketlockException {
  private static final long serialVersionUID = 5176748597709627620L;

  private final transient Object value;

  WorkUnconfirmedException(String key, Object value) {
    super(
        "UNCONFIRMED",
        "callback for lock "
            + key
            + " finished, but no server acknowledged its success; the job may run again");
    this.value = value;
  }

  /** Returns the callback's result. */
  public Object value() {
    return value;
  }
}
