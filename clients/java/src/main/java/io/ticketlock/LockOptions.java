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
 * Options for a lock request, such as {@link Client#lock(String, LockOptions)}. Listeners such as
 * {@link #onLost} run sequentially on a client thread.
 */
public final class LockOptions {
  private static final LockRequest DEFAULTS =
      LockRequest.newBuilder()
          .setClientRenews(true)
          .setReportsDetach(true)
          .setOnDisconnect(OnDisconnect.ON_DISCONNECT_GRACE)
          .build();

  /**
   * The request without its key and request ID. Immutable, so that threads can share the options.
   */
  LockRequest terms = DEFAULTS;

  LongConsumer onQueued;
  Consumer<WaitStatus> onWait;
  Consumer<LockLostException> onLost;
  LongConsumer onContended;
  Consumer<ReleaseRequest> onReleaseRequested;
  boolean autoRenew = true;
  boolean isReentrant;

  /**
   * Set by {@link ReentrantKeyLock#tryLock}. An upgrade from shared to exclusive mode then counts
   * as not acquired, instead of as an error.
   */
  boolean isAttempt;

  /**
   * Sets the maximum time to wait in the queue. With zero, the request never waits, and 100 years
   * or more means no limit. Default: no limit.
   */
  public LockOptions waitTimeout(Duration timeout) {
    LockRequest.Builder request =
        terms.toBuilder().setWaitTimeout(duration("waitTimeout", timeout));
    return with(Arguments.isEndless(timeout) ? request.clearWaitTimeout() : request);
  }

  /**
   * Sets the lease duration. If this process crashes or becomes unreachable, the lock expires
   * within this time. Default: 30 s.
   */
  public LockOptions ttl(Duration ttl) {
    return with(terms.toBuilder().setTtl(duration("ttl", ttl)));
  }

  /**
   * Keeps other requests blocked for at least this long after the grant, even if the lock is
   * released earlier. Default: zero.
   *
   * <p>Use it for a cooldown, such as at most one run per minute, and unlock as usual. Avoid
   * letting a lock expire for that purpose: it would count as lost, and the thread's next {@link
   * #reentrant} request for the key would fail.
   */
  public LockOptions minHold(Duration minHold) {
    return with(terms.toBuilder().setMinHold(duration("minHold", minHold)));
  }

  /**
   * Limits how long the lock can be held. After this time it is lost, regardless of renewals. 100
   * years or more means no limit. Default: no limit.
   *
   * <p>A {@link Client#run} callback is cancelled earlier by one sixth of this time, at most 5 s,
   * and then counts as interrupted.
   */
  public LockOptions maxHold(Duration maxHold) {
    LockRequest.Builder request = terms.toBuilder().setMaxHold(duration("maxHold", maxHold));
    return with(Arguments.isEndless(maxHold) ? request.clearMaxHold() : request);
  }

  /**
   * Keeps other requests blocked for this long after the lock is lost, which gives the former
   * holder time to stop. Default: zero.
   */
  public LockOptions lockDelay(Duration delay) {
    return with(terms.toBuilder().setLockDelay(duration("lockDelay", delay)));
  }

  /**
   * Sets whether to renew the lease automatically. If false, the lock expires with its lease unless
   * you call {@link Lock#extend}. Default: true.
   */
  public LockOptions autoRenew(boolean autoRenew) {
    this.autoRenew = autoRenew;
    return this;
  }

  /**
   * Lets a thread lock a key that it already holds, instead of waiting for itself. The key is
   * released when every acquisition has been unlocked. The time limits of the first acquisition,
   * such as its TTL, stay in effect.
   *
   * <p>All acquisitions must use the same {@link #shared} and {@link #permits} settings. As an
   * exception, a shared request can re-enter an exclusive lock, which stays exclusive.
   *
   * <p>If the lock is lost, re-entering it throws {@link LockLostException}. Inside a callback that
   * runs under that lock, as with {@link Client#run}, every attempt throws. Elsewhere, the thread
   * can lock the key again after either of these steps:
   *
   * <ul>
   *   <li>It unlocks every acquisition.
   *   <li>It detects the loss with a method such as {@link Lock#isHeld}. A listener call or a
   *       failed attempt to re-enter is not enough.
   * </ul>
   *
   * <p>This option is unsafe if a thread returns to its pool while holding the lock, for example
   * because a later {@code CompletableFuture} stage releases it. The thread's next task would
   * re-enter that lock.
   */
  public LockOptions reentrant() {
    isReentrant = true;
    return this;
  }

  /** Requests a shared (read) lock, which other shared requests can hold at the same time. */
  public LockOptions shared() {
    return with(
        terms.toBuilder().setMode(LockMode.LOCK_MODE_SHARED).clearPermits().clearCapacity());
  }

  /**
   * Limits concurrency by making the key a semaphore with {@code capacity} permits, of which this
   * request takes {@code permits}. For example, {@code permits(1, 3)} allows three holders at once.
   *
   * <p>The request fails with {@code CAPACITY_MISMATCH} if current holders or waiters use another
   * capacity, as can happen in a rolling deploy.
   *
   * <p>If the key is a pool (a semaphore with named permits, defined on the server), pass a
   * capacity of 0. {@link Lock#members} returns the names of the permits you got.
   */
  public LockOptions permits(int permits, int capacity) {
    return with(
        terms.toBuilder()
            .setMode(LockMode.LOCK_MODE_PERMITS)
            .setPermits(permits)
            .setCapacity(capacity));
  }

  /**
   * Reserves one resource from a pool, such as one of several staging environments. {@link
   * Lock#member} tells you which one you got. Define the pool for this key first, with {@code
   * ticketlock pool set}, or the request fails with reason {@code INVALID_PERMITS}. This is
   * equivalent to {@code permits(1, 0)}.
   */
  public LockOptions poolMember() {
    return permits(1, 0);
  }

  /**
   * Drops this request from the queue when a later request for the key also sets this option. The
   * dropped request fails with reason {@code REPLACED}. Use it when only the latest request
   * matters, as with deployments. It does not affect a lock that is already granted.
   */
  public LockOptions newest() {
    return with(terms.toBuilder().setNewest(true));
  }

  /**
   * Keeps a job from running again after it has succeeded. {@code id} identifies the job, such as
   * the date of a daily backup: 1 to 128 bytes without control characters. Requires an exclusive
   * lock.
   *
   * <p>After a holder of the key reports success with this ID, new and waiting requests with the
   * same ID fail with {@link AlreadyDoneException}. To report success, return normally from the
   * callback of {@link Client#run} or {@link Client#withLock} before it is cancelled, or call
   * {@link Lock#unlock(boolean, String)}.
   */
  public LockOptions once(String id) {
    return with(terms.toBuilder().setOnce(Arguments.once(id)));
  }

  /**
   * Keeps an older deployment from overwriting a newer one. Pass an increasing number, such as the
   * build number (0 to 2^53 - 1). Implies {@link #newest} and requires an exclusive lock.
   *
   * <p>The request fails with reason {@code REPLACED} if a request for the key with a higher number
   * is waiting, holds the lock or has reported success. A higher number that has failed does not
   * block it. To report success, return normally from the callback of {@link Client#run} or {@link
   * Client#withLock}, or call {@link Lock#unlock(boolean, String)}.
   */
  public LockOptions sequence(long number) {
    return with(terms.toBuilder().setSequence(Arguments.sequence(number)).setNewest(true));
  }

  /**
   * Records whether the code under this lock succeeded or failed, so that you can look it up with
   * {@code ticketlock history}. These records have their own retention limit, so ordinary locks
   * cannot evict them. {@link #once} and {@link #sequence} enable this automatically.
   */
  public LockOptions recordRun() {
    return with(terms.toBuilder().setRecordRun(true));
  }

  /** Attaches key-value pairs that are visible to anyone who can inspect the lock. */
  public LockOptions metadata(Map<String, String> metadata) {
    required("metadata", metadata)
        .forEach((name, value) -> required("metadata " + required("metadata name", name), value));
    return with(terms.toBuilder().putAllMetadata(metadata));
  }

  /**
   * Sets a listener that is called with the number of requests ahead in the queue, whenever it
   * changes. The same number can be reported again when an operator freezes the key or reorders the
   * queue.
   */
  public LockOptions onQueued(LongConsumer onQueued) {
    this.onQueued = onQueued;
    return with(terms.toBuilder().setEvents(terms.getEvents().toBuilder().setQueueUpdates(true)));
  }

  /**
   * Sets a listener for status updates while the request waits, so that you can show why it is
   * waiting. It receives the queue position, and whether an operator has frozen the key or moved a
   * request to the front.
   */
  public LockOptions onWait(Consumer<WaitStatus> onWait) {
    this.onWait = onWait;
    return with(terms.toBuilder().setEvents(terms.getEvents().toBuilder().setQueueUpdates(true)));
  }

  /**
   * Sets a listener that is called when the lock is lost. It is also called with reason {@code
   * CLOSED} when the client is closed, before it releases the lock.
   *
   * <p>All listeners of a client share one thread. A listener that blocks, even just to acquire its
   * lock again, delays {@code onLost} for all of the client's locks. It does not delay the
   * interrupt of a {@link Client#run} callback.
   */
  public LockOptions onLost(Consumer<LockLostException> onLost) {
    this.onLost = onLost;
    return this;
  }

  /**
   * Sets a listener that tells you when others are waiting for the lock you hold, so that you can
   * release it early. It is called with the number of waiters when they start waiting, and then at
   * most once a second.
   */
  public LockOptions onContended(LongConsumer onContended) {
    this.onContended = onContended;
    return with(terms.toBuilder().setEvents(terms.getEvents().toBuilder().setContended(true)));
  }

  /**
   * Sets a listener that is called when an operator asks you to release the lock with {@code
   * ticketlock revoke}. Unlock before {@link ReleaseRequest#within()} elapses, or you lose the
   * lock. A {@link Client#run} callback is cancelled when one sixth of that time is left, at most 5
   * s.
   */
  public LockOptions onReleaseRequested(Consumer<ReleaseRequest> onReleaseRequested) {
    this.onReleaseRequested = onReleaseRequested;
    return this;
  }

  /** Validates the combination of options. The setters cannot, as they are called in any order. */
  LockOptions checked() {
    String name = terms.hasOnce() ? "once" : terms.hasSequence() ? "sequence" : "recordRun";
    if (Messages.dependsOnRuns(terms) && terms.getMode() != LockMode.LOCK_MODE_UNSPECIFIED) {
      throw new IllegalArgumentException(
          name + ": requires an exclusive lock; remove shared(), poolMember() and permits()");
    }
    if (Messages.isJob(terms) && isReentrant) {
      throw new IllegalArgumentException(
          name
              + ": has no effect because the client handles a reentrant acquisition locally; use"
              + " lock() without reentrant()");
    }
    return this;
  }

  /** Returns these options with the wait timeout reduced by the time since {@code started}. */
  LockOptions afterWaitingSince(long started) {
    long timeout = Messages.nanos(terms.getWaitTimeout());
    if (timeout <= 0) {
      return this;
    }
    // With a zero timeout, the request would fail with WOULD_WAIT instead of WAIT_TIMEOUT.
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
