package io.ticketlock;

import io.ticketlock.v1.Holder;
import java.util.Optional;

/** Thrown when a lock could not be acquired, for example because another client holds it. */
public class NotAcquiredException extends TicketlockException {
  private static final long serialVersionUID = 4281754942080255633L;

  private final Holder holder;

  NotAcquiredException(String reason, String message) {
    this(reason, message, null);
  }

  NotAcquiredException(String reason, String message, Holder holder) {
    super(reason, message);
    this.holder = holder;
  }

  /**
   * Returns the holder that blocked the request, if known, typically for the reasons {@code
   * WAIT_TIMEOUT} and {@code WOULD_WAIT}. If the message says "while the request was queued", the
   * lock may have had another holder since. The owner and metadata are empty if you lack permission
   * to inspect the key.
   */
  public Optional<Holder> holder() {
    return Optional.ofNullable(holder);
  }

  @Override
  boolean isRetryable() {
    return !reason().equals("REPLACED");
  }
}
