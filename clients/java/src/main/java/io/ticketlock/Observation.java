package io.ticketlock;

import io.ticketlock.v1.Holder;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;

/**
 * One event in the life of a lock request, for {@link ClientOptions#observer}.
 *
 * <p>A request reports {@code WAITING}, and then either {@code GRANTED} or {@code REFUSED}. A
 * granted lock reports {@code RELEASED} or {@code LOST} when you unlock it or your callback exits.
 * A lock that you detach or never unlock has no last event.
 *
 * <p>{@link Client#runMany} reports {@code WAITING} for every key, and then either {@code GRANTED}
 * or {@code REFUSED} for every key. {@link Client#lead} reports each of its requests. A re-entry
 * reports nothing: the last of the unlocks reports the end of the lock.
 */
public final class Observation {
  /** The event that an observation describes. */
  public enum Kind {
    /** The client is about to send the request. This is also reported for an uncontended key. */
    WAITING,
    /** The caller has acquired the lock. */
    GRANTED,
    /** The call ended without the lock, for whatever reason. */
    REFUSED,
    /** The caller has unlocked the lock. */
    RELEASED,
    /** The lock was lost before the caller unlocked it. */
    LOST
  }

  // The client sets these fields before the observer sees them.
  long fencingToken;
  long waitedNanos;
  long heldNanos;
  String result = "";
  Holder blocker;

  private final Kind kind;
  private final String key;
  private final Map<String, String> metadata = new HashMap<>();

  Observation(Kind kind, String key) {
    this.kind = kind;
    this.key = key;
  }

  /** Returns which event this is. */
  public Kind kind() {
    return kind;
  }

  /** Returns the name of the lock. */
  public String key() {
    return key;
  }

  /** Returns the lock's fencing token, or 0 for {@code WAITING} and {@code REFUSED}. */
  public long fencingToken() {
    return fencingToken;
  }

  /**
   * Returns the time from the start of the call until {@code GRANTED} or {@code REFUSED}. {@code
   * RELEASED} and {@code LOST} repeat it.
   */
  public Duration waited() {
    return Duration.ofNanos(waitedNanos);
  }

  /**
   * Returns the time from {@code GRANTED} until the unlock started or the client detected the loss.
   * It is zero except for {@code RELEASED} and {@code LOST}.
   */
  public Duration held() {
    return Duration.ofNanos(heldNanos);
  }

  /**
   * Returns a short constant that is suitable as a metric label. It is empty for {@code WAITING}
   * and {@code GRANTED}.
   *
   * <ul>
   *   <li>{@code REFUSED}: the exception's reason, such as {@code WAIT_TIMEOUT}, {@code WOULD_WAIT}
   *       or {@code UNAVAILABLE}. An interrupt is {@code CANCELLED}.
   *   <li>{@code RELEASED}: {@code SUCCESS}, {@code FAILURE}, or {@code UNSPECIFIED} for an unlock
   *       without an outcome.
   *   <li>{@code LOST}: the reason of the loss, such as {@code EXPIRED} or {@code REVOKED}. It is
   *       {@code CLOSED} if {@link Client#close} took the lock away.
   * </ul>
   */
  public String result() {
    return result;
  }

  /**
   * For {@code GRANTED} and {@code REFUSED}, returns the holder that the request waited for, as the
   * server last described it. If {@link Client#runMany} is refused, only the key that blocked it
   * has one. The owner and metadata are empty if you lack permission to inspect the key.
   */
  public Optional<Holder> blocker() {
    return Optional.ofNullable(blocker);
  }

  /**
   * Returns a mutable map that starts empty. For {@code WAITING}, the entries that the observer
   * adds are sent with the request, so the map can carry a trace context. For the other kinds, it
   * is ignored.
   *
   * <p>Entries from {@link LockOptions#metadata} take precedence. The client drops all of the
   * observer's entries if the total would exceed 1 KiB or the server's limit, or if a name or value
   * is null.
   */
  public Map<String, String> metadata() {
    return metadata;
  }

  @Override
  public String toString() {
    return "Observation[kind=%s, key=%s, fencingToken=%s, waited=%s, held=%s, result=%s, blocker=%s]"
        .formatted(
            kind,
            key,
            fencingToken,
            waited(),
            held(),
            result,
            blocker == null ? null : Holders.describe(blocker));
  }
}
