package io.ticketlock;

/**
 * The work of {@link Client#run} has begun, but may be incomplete or may have run without its lock.
 * The cause is the exception of the work, or else the loss. The reason is the first of these that
 * applies:
 *
 * <ul>
 *   <li>that of the loss, if the lock was lost before the work ended;
 *   <li>{@code CANCELLED} or {@code CLOSED}, if the work was told to stop, and has then thrown;
 *   <li>that of the work's exception, if it comes from this library, for example from a nested
 *       request.
 * </ul>
 */
public final class WorkInterruptedException extends TicketlockException {
  private static final long serialVersionUID = 3535209665692684105L;

  WorkInterruptedException(String key, String reason, String problem, Throwable cause) {
    super(reason, "the work under the lock " + key + " was interrupted: " + problem);
    initCause(cause);
  }
}
