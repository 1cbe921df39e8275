package io.ticketlock;

import io.ticketlock.v1.LockMode;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;

/**
 * A distributed, reentrant {@link java.util.concurrent.locks.Lock} on one key, created by {@link
 * Client#reentrantLock}. The thread that acquires it owns it, and must unlock it once per
 * acquisition. All instances with the same client, key and mode represent the same lock. Threads
 * and processes acquire it in FIFO order.
 *
 * <p>Unlock it before the thread returns to its pool. Otherwise, the thread's next task re-enters
 * the lock instead of waiting for it.
 *
 * <p>With {@link LockOptions#shared}, the instance is the key's read lock. A writer can also
 * acquire the read lock, and the key stays exclusive until its last unlock. A reader cannot upgrade
 * to the write lock: {@code tryLock} returns false immediately, and {@code lock} fails with {@code
 * MODE_MISMATCH}.
 *
 * <p>Unlike an in-process lock, this one can be lost. {@link #isHeldByCurrentThread} then returns
 * false, and {@link #unlock} throws. Re-entering a lost lock, even with {@code tryLock}, throws
 * {@link LockLostException} until the thread has unlocked every acquisition or has seen {@link
 * #isHeldByCurrentThread} return false. Every locking method can throw {@link TicketlockException},
 * for example if no server responds.
 */
public final class ReentrantKeyLock implements java.util.concurrent.locks.Lock {
  record Holder(Thread thread, String key, LockMode mode) {}

  private final Client client;
  private final String key;
  private final LockOptions options;

  /**
   * A stack of acquisitions for each thread, key and mode, shared across the client. Each stack is
   * accessed only by its own thread.
   */
  private final Map<Holder, Deque<Lock>> entries;

  ReentrantKeyLock(
      Client client, String key, LockOptions options, Map<Holder, Deque<Lock>> entries) {
    this.client = client;
    this.key = Arguments.required("key", key);
    this.options = Arguments.required("options", options).copy().reentrant().checked();
    this.entries = entries;
  }

  /**
   * Acquires the lock, blocking until it is granted. An interrupted thread keeps its place in the
   * queue and its interrupt status.
   */
  @Override
  public void lock() {
    enter(client.lockUninterruptibly(key, options));
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    enter(client.lock(key, options));
  }

  /**
   * Acquires the lock if it is available without queuing. Returns false if the key is taken, other
   * requests are waiting, or an operator has frozen the key.
   */
  @Override
  public boolean tryLock() {
    try {
      enter(client.lockUninterruptibly(key, attempt(Duration.ZERO)));
      return true;
    } catch (NotAcquiredException refused) {
      return false;
    }
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    Duration timeout =
        Duration.ofNanos(Math.max(0, Arguments.required("unit", unit).toNanos(time)));
    try {
      enter(client.lock(key, attempt(timeout)));
      return true;
    } catch (NotAcquiredException refused) {
      return false;
    }
  }

  /**
   * Undoes the current thread's most recent acquisition, and releases the lock if none remain. You
   * can call it on any {@code ReentrantKeyLock} with the same client, key and mode (exclusive,
   * shared or semaphore) as the one that you locked.
   *
   * <p>To release semaphore permits, you do not have to repeat {@link LockOptions#permits}: {@code
   * client.reentrantLock(key).unlock()} also works. If the thread has acquired the key exclusively,
   * that call undoes the exclusive acquisition instead.
   *
   * @throws IllegalMonitorStateException if the current thread has not acquired the lock
   * @throws LockLostException if the lock was lost or the client was closed in the meantime
   */
  @Override
  public void unlock() {
    Holder holder = enteredHolder();
    Deque<Lock> own = entries.get(holder);
    Lock latest = own.pop();
    if (own.isEmpty()) {
      entries.remove(holder);
    }
    latest.endWork(null, false);
  }

  /** Always throws {@link UnsupportedOperationException}: Ticketlock has no condition variables. */
  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("Ticketlock does not support newCondition()");
  }

  /** Returns whether the current thread acquired the lock and is guaranteed to still hold it. */
  public boolean isHeldByCurrentThread() {
    Deque<Lock> own = entries.get(holder());
    return own != null && own.peek().isHeld();
  }

  /**
   * Returns the fencing token of the current thread's lock. See {@link Lock#fencingToken}.
   *
   * @throws IllegalMonitorStateException if the current thread has not acquired the lock
   */
  public long fencingToken() {
    return ownEntries().peek().fencingToken();
  }

  /**
   * Returns the smallest fencing token among the key's holders when the lock was granted. The
   * protected resource can reject lower tokens as stale. See {@link Lock#lowestValid}.
   *
   * @throws IllegalMonitorStateException if the current thread has not acquired the lock
   */
  public long lowestValid() {
    return ownEntries().peek().lowestValid();
  }

  /**
   * Returns whether the previous holder succeeded, failed or lost the lock. See {@link
   * Lock#previousOutcome}.
   *
   * @throws IllegalMonitorStateException if the current thread has not acquired the lock
   */
  public PreviousOutcome previousOutcome() {
    return ownEntries().peek().previousOutcome();
  }

  /**
   * Returns the first pool member (named semaphore permit) that the current thread holds. See
   * {@link Lock#member}.
   *
   * @throws IllegalMonitorStateException if the current thread has not acquired the lock
   */
  public Optional<String> member() {
    return ownEntries().peek().member();
  }

  /**
   * Returns the pool members (named semaphore permits) that the current thread holds. See {@link
   * Lock#members}.
   *
   * @throws IllegalMonitorStateException if the current thread has not acquired the lock
   */
  public List<String> members() {
    return ownEntries().peek().members();
  }

  private LockOptions attempt(Duration timeout) {
    LockOptions attempt = options.copy().waitTimeout(timeout);
    attempt.isAttempt = true;
    return attempt;
  }

  private void enter(Lock lock) {
    entries.computeIfAbsent(holder(), absent -> new ArrayDeque<>(2)).push(lock);
  }

  private Deque<Lock> ownEntries() {
    return entries.get(enteredHolder());
  }

  /**
   * Returns the {@link Holder} under which {@link #entries} stores the current thread's
   * acquisitions, or throws if there are none. An exclusive instance falls back to semaphore mode,
   * because applications pass the semaphore options when they lock, but only the key afterwards.
   */
  private Holder enteredHolder() {
    Holder holder = holder();
    if (!entries.containsKey(holder) && Messages.isExclusive(options.terms)) {
      holder = new Holder(Thread.currentThread(), key, LockMode.LOCK_MODE_PERMITS);
    }
    if (!entries.containsKey(holder)) {
      throw new IllegalMonitorStateException(
          "this thread does not hold lock " + key + " in this mode");
    }
    return holder;
  }

  private Holder holder() {
    return new Holder(Thread.currentThread(), key, options.terms.getMode());
  }
}
