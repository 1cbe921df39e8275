package io.ticketlock;

import static io.ticketlock.Arguments.duration;
import static io.ticketlock.Arguments.required;

import io.ticketlock.v1.LockMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.OnDisconnect;
import java.time.Duration;
import java.util.Map;
import java.util.function.Consumer;
import java.util.function.LongConsumer;

/**
 * The options of {@link Client#lock(String, LockOptions)}. Callbacks run one after another in a
 * thread of the client.
 */
public final class LockOptions {
  private static final LockRequest DEFAULTS =
      LockRequest.newBuilder()
          .setClientRenews(true)
          .setReportsDetach(true)
          .setOnDisconnect(OnDisconnect.ON_DISCONNECT_GRACE)
          .build();

  /**
   * The request without its key and its id. It is immutable, so that threads can share the options.
   */
  LockRequest terms = DEFAULTS;

  LongConsumer onQueued;
  Consumer<WaitStatus> onWait;
  Consumer<LockLostException> onLost;
  LongConsumer onContended;
  Consumer<ReleaseRequest> onReleaseRequested;
  boolean autoRenew = true;
  boolean isReentrant;

  /** Set by {@link ReentrantKeyLock#tryLock}, for which a reader's request to write is no error. */
  boolean isAttempt;

  /**
   * Limits the time in the queue. Zero means that the request never waits, and 100 years or more no
   * limit. Default: no limit.
   */
  public LockOptions waitTimeout(Duration timeout) {
    LockRequest.Builder request =
        terms.toBuilder().setWaitTimeout(duration("waitTimeout", timeout));
    return with(Arguments.isEndless(timeout) ? request.clearWaitTimeout() : request);
  }

  /**
   * The length of the lease. If this process dies or becomes unreachable, the lock ends after at
   * most this time. Default: 30 s.
   */
  public LockOptions ttl(Duration ttl) {
    return with(terms.toBuilder().setTtl(duration("ttl", ttl)));
  }

  /**
   * The lock blocks others for at least this time, even if it is released earlier. Use this and an
   * unlock instead of leaving a lock to expire, which is a loss that refuses the thread's next
   * re-entry. Default: zero.
   */
  public LockOptions minHold(Duration minHold) {
    return with(terms.toBuilder().setMinHold(duration("minHold", minHold)));
  }

  /**
   * The lock is lost after this time, even if it is renewed. 100 years or more mean no limit.
   * Default: no limit.
   */
  public LockOptions maxHold(Duration maxHold) {
    LockRequest.Builder request = terms.toBuilder().setMaxHold(duration("maxHold", maxHold));
    return with(Arguments.isEndless(maxHold) ? request.clearMaxHold() : request);
  }

  /** If the lock is lost, it still blocks others for this time. Default: zero. */
  public LockOptions lockDelay(Duration delay) {
    return with(terms.toBuilder().setLockDelay(duration("lockDelay", delay)));
  }

  /**
   * If false, the lock ends with its lease unless the application calls {@link Lock#extend}.
   * Default: true.
   */
  public LockOptions autoRenew(boolean autoRenew) {
    this.autoRenew = autoRenew;
    return this;
  }

  /**
   * If this thread already holds the key, the request joins that lock instead of waiting for it.
   * The lock is released when its last entry ends, and keeps the limits of the first one. {@link
   * #shared} and {@link #permits} must be the same in all entries, except that a shared request
   * joins an exclusive lock, which stays exclusive.
   *
   * <p>If the thread's lock was lost, the request throws {@link LockLostException}. Inside a lambda
   * that runs under that lock, it does so each time. Otherwise, the thread gets a new lock once all
   * entries are unlocked, or once it has itself learned of the loss from a method of its lock, such
   * as {@link Lock#isHeld}. Callbacks and failed re-entries do not count for that.
   *
   * <p>Re-entry is unsafe if a thread returns to its pool with the lock, for example because a
   * later stage of a {@code CompletableFuture} releases it. The thread's next task would then join
   * that lock.
   */
  public LockOptions reentrant() {
    isReentrant = true;
    return this;
  }

  /** Other shared requests can hold the key at the same time. */
  public LockOptions shared() {
    return with(
        terms.toBuilder().setMode(LockMode.LOCK_MODE_SHARED).clearPermits().clearCapacity());
  }

  /**
   * Makes the key a semaphore with {@code capacity} permits, and takes some of them. If the key has
   * a pool, pass a capacity of 0. Each permit then takes a member, and {@link Lock#members} returns
   * their names.
   */
  public LockOptions permits(int permits, int capacity) {
    return with(
        terms.toBuilder()
            .setMode(LockMode.LOCK_MODE_PERMITS)
            .setPermits(permits)
            .setCapacity(capacity));
  }

  /**
   * Takes one member of the pool that an operator has defined for the key, and {@link Lock#member}
   * returns its name. It is the same as {@code permits(1, 0)}. If the key has no pool, the request
   * fails with the reason {@code INVALID_PERMITS}.
   */
  public LockOptions poolMember() {
    return permits(1, 0);
  }

  /** A newer request with this option replaces this one while it waits. */
  public LockOptions newest() {
    return with(terms.toBuilder().setNewest(true));
  }

  /**
   * Names the job, for example by its date: 1 to 128 bytes without control characters. If a holder
   * of the key with the same id has reported a success, the request ends with {@link
   * AlreadyDoneException}, also while it waits. Report a success with {@link Client#withLock} or
   * {@link Lock#unlock(boolean, String)}. Only for exclusive locks.
   */
  public LockOptions once(String id) {
    return with(terms.toBuilder().setOnce(Arguments.once(id)));
  }

  /**
   * Like {@link #newest}, but the higher number counts as newer: 0 to 2^53 - 1. The request ends
   * with the reason {@code REPLACED} if a higher one waits, holds the key, or has reported a
   * success as for {@link #once}. Only for exclusive locks.
   */
  public LockOptions sequence(long number) {
    return with(terms.toBuilder().setSequence(Arguments.sequence(number)).setNewest(true));
  }

  /**
   * Keeps the end of this lock in the history, where other locks cannot push it out. {@link #once}
   * and {@link #sequence} imply it.
   */
  public LockOptions recordRun() {
    return with(terms.toBuilder().setRecordRun(true));
  }

  /** Information for everybody who can see the lock. */
  public LockOptions metadata(Map<String, String> metadata) {
    required("metadata", metadata)
        .forEach(
            (name, value) -> required("metadata " + required("a name in metadata", name), value));
    return with(terms.toBuilder().putAllMetadata(metadata));
  }

  /**
   * Called with the number of requests ahead, whenever it changes. A freeze or a promotion can
   * repeat the same number.
   */
  public LockOptions onQueued(LongConsumer onQueued) {
    this.onQueued = onQueued;
    return with(terms.toBuilder().setEvents(terms.getEvents().toBuilder().setQueueUpdates(true)));
  }

  /** Like {@link #onQueued}, but also reports freezes and promotions. */
  public LockOptions onWait(Consumer<WaitStatus> onWait) {
    this.onWait = onWait;
    return with(terms.toBuilder().setEvents(terms.getEvents().toBuilder().setQueueUpdates(true)));
  }

  /**
   * Called if the lock is lost, and with the reason {@code CLOSED} before {@link Client#close}
   * releases it.
   */
  public LockOptions onLost(Consumer<LockLostException> onLost) {
    this.onLost = onLost;
    return this;
  }

  /** Called with the number of waiters while the lock is held. */
  public LockOptions onContended(LongConsumer onContended) {
    this.onContended = onContended;
    return with(terms.toBuilder().setEvents(terms.getEvents().toBuilder().setContended(true)));
  }

  /** Called if an operator asks for the lock. */
  public LockOptions onReleaseRequested(Consumer<ReleaseRequest> onReleaseRequested) {
    this.onReleaseRequested = onReleaseRequested;
    return this;
  }

  /** Checks the combination of the options, which the application can set in any order. */
  LockOptions checked() {
    String name = terms.hasOnce() ? "once" : terms.hasSequence() ? "sequence" : "recordRun";
    if (Messages.dependsOnRuns(terms) && terms.getMode() != LockMode.LOCK_MODE_UNSPECIFIED) {
      throw new IllegalArgumentException(
          name
              + ": only allowed for an exclusive lock; remove shared(), poolMember() and"
              + " permits()");
    }
    if (Messages.isJob(terms) && isReentrant) {
      throw new IllegalArgumentException(
          name
              + ": a re-entry does not reach the server, so it would skip this option; use lock()"
              + " without reentrant()");
    }
    return this;
  }

  /** Returns the options with what is left of the wait timeout. */
  LockOptions afterWaitingSince(long started) {
    long timeout = Messages.nanos(terms.getWaitTimeout());
    if (timeout <= 0) {
      return this;
    }
    // With a timeout of zero, the reason of a refusal would be another one.
    long left = Math.max(1, timeout - (Clock.now() - started));
    return copy().waitTimeout(Duration.ofNanos(left));
  }

  LockOptions copy() {
    LockOptions copy = new LockOptions();
    copy.terms = terms;
    copy.onQueued = onQueued;
    copy.onWait = onWait;
    copy.onLost = onLost;
    copy.onContended = onContended;
    copy.onReleaseRequested = onReleaseRequested;
    copy.autoRenew = autoRenew;
    copy.isReentrant = isReentrant;
    copy.isAttempt = isAttempt;
    return copy;
  }

  private LockOptions with(LockRequest.Builder request) {
    terms = request.build();
    return this;
  }
}
