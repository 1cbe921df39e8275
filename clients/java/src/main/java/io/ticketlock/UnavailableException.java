package io.ticketlock;

/** No server has accepted the request in time. */
public final class UnavailableException extends TicketlockException {
  UnavailableException(String reason, String message) {
    super(reason, message);
  }
}
