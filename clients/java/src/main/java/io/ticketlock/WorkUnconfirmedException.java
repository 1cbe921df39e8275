package io.ticketlock;

/**
 * The work of a job has finished under its lock, but no server has confirmed the success, so the
 * job may run again. The reason is {@code UNCONFIRMED}.
 */
public final class WorkUnconfirmedException extends TicketlockException {
  private static final long serialVersionUID = 5176748597709627620L;

  private final transient Object value;

  WorkUnconfirmedException(String key, Object value) {
    super(
        "UNCONFIRMED",
        "the work has finished, but no server has confirmed the success of "
            + key
            + "; the job may run again");
    this.value = value;
  }

  /** What the work has returned. */
  public Object value() {
    return value;
  }
}
