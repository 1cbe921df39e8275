package io.ticketlock;

/** The request has ended without a lock, for example because somebody else holds it. */
public class NotAcquiredException extends TicketlockException {
  private static final long serialVersionUID = 4281754942080255633L;

  NotAcquiredException(String reason, String message) {
    super(reason, message);
  }

  @Override
  boolean isRetryable() {
    return !reason().equals("REPLACED");
  }
}
