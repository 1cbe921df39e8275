package io.ticketlock;

/** The lock has ended before it was released, so somebody else may hold it now. */
public final class LockLostException extends TicketlockException {
  LockLostException(String reason, String message) {
    super(reason, message);
  }

  @Override
  boolean isRetryable() {
    return true;
  }
}
