package io.ticketlock;

/**
 * No server has accepted the request in time. With the reason {@code CLOSED}, the client was closed
 * before the work of {@link Client#run}, {@link Client#runMany} or {@link Client#lead} began.
 */
public final class UnavailableException extends TicketlockException {
  private static final long serialVersionUID = -2899731936653468007L;

  UnavailableException(String reason, String message) {
    super(reason, message);
  }

  @Override
  boolean isRetryable() {
    return !reason().equals("CLOSED");
  }
}
