package io.ticketlock;

/**
 * Thrown when the callback of {@link Client#run}, {@link Client#runMany} or {@link Client#lead}
 * started, but may not have completed or may have run without its lock. The cause is the callback's
 * exception if it threw, and otherwise the {@link LockLostException}, if any. The reason is the
 * first of these that applies:
 *
 * <ul>
 *   <li>the reason why the lock was lost, if that happened or was announced before the callback
 *       exited;
 *   <li>{@code CANCELLED} or {@code CLOSED}, if the callback threw after it was cancelled. With
 *       {@link LockOptions#once} or {@link LockOptions#sequence}, returning also counts;
 *   <li>the reason of a Ticketlock exception that the callback threw, for example from a nested
 *       request.
 * </ul>
 *
 * <p>{@link Client#withLock} throws it with the reason {@code CANCELLED} if a job's callback
 * returns with the interrupt status set.
 */
public final class WorkInterruptedException extends TicketlockException {
  private static final long serialVersionUID = 3535209665692684105L;

  WorkInterruptedException(String key, String reason, String problem, Throwable cause) {
    super(reason, "callback for lock " + key + " was interrupted: " + problem);
    initCause(cause);
  }
}
