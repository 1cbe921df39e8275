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
 * A key as a {@link java.util.concurrent.locks.Lock}, from {@link Client#reentrantLock}. The thread
 * that locks it owns it, can lock it again, and has to unlock it as often. All objects of a client
 * for the same key and mode stand for the same lock. Threads and processes get it in the order of
 * their requests.
 *
 * <p>Unlock it before the thread returns to its pool. Otherwise, the thread's next task re-enters
 * the lock instead of waiting for it.
 *
 * <p>With {@link LockOptions#shared}, the object is the key's read lock. A writer can also take
 * that, and the key stays exclusive until its last unlock. A reader cannot take the write lock:
 * {@code tryLock} returns false at once, and {@code lock} fails with {@code MODE_MISMATCH}.
 *
 * <p>Unlike a lock in memory, it can be lost. Then {@link #isHeldByCurrentThread} is false, and
 * {@link #unlock} throws. A re-entry, also by {@code tryLock}, throws {@link LockLostException}
 * until the thread has unlocked all its entries, or has got false from {@link
 * #isHeldByCurrentThread}. Each method that locks can throw {@link TicketlockException}, for
 * example if no server responds.
 */
public final class ReentrantKeyLock implements java.util.concurrent.locks.Lock {
  record Holder(Thread thread, String key, LockMode mode) {}

  private final Client client;
  private final String key;
  private final LockOptions options;

  /**
   * The entries of each thread of the client, the latest one first. Only that thread uses its
   * queue.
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
   * Waits for the lock. After an interrupt, the thread keeps its place in the queue, and its
   * interrupt status.
   */
  @Override
  public void lock() {
    enter(client.lockUninterruptibly(key, options));
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    enter(client.lock(key, options));
  }

  /** Returns false if the key is taken or frozen, or if others wait for it. */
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
   * Ends the latest entry of this thread, and releases the lock with the last one. Throws {@link
   * IllegalMonitorStateException} if the thread has none, and {@link LockLostException} if the lock
   * was lost or the client was closed meanwhile. An object for the exclusive lock also ends an
   * entry with {@link LockOptions#permits}.
   */
  @Override
  public void unlock() {
    Holder holder = enteredHolder();
    Deque<Lock> own = entries.get(holder);
    Lock latest = own.pop();
    if (own.isEmpty()) {
      entries.remove(holder);
    }
    latest.endWork(null);
  }

  /** Always throws {@link UnsupportedOperationException}, because the server has no conditions. */
  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("a lock of Ticketlock has no conditions");
  }

  /** True if this thread has entered the lock, and certainly holds it at this moment. */
  public boolean isHeldByCurrentThread() {
    Deque<Lock> own = entries.get(holder());
    return own != null && own.peek().isHeld();
  }

  /**
   * See {@link Lock#fencingToken}. Throws {@link IllegalMonitorStateException} if this thread has
   * not entered the lock.
   */
  public long fencingToken() {
    return ownEntries().peek().fencingToken();
  }

  /**
   * See {@link Lock#lowestValid}. Throws {@link IllegalMonitorStateException} if this thread has
   * not entered the lock.
   */
  public long lowestValid() {
    return ownEntries().peek().lowestValid();
  }

  /**
   * See {@link Lock#previousOutcome}. Throws {@link IllegalMonitorStateException} if this thread
   * has not entered the lock.
   */
  public PreviousOutcome previousOutcome() {
    return ownEntries().peek().previousOutcome();
  }

  /**
   * See {@link Lock#member}. Throws {@link IllegalMonitorStateException} if this thread has not
   * entered the lock.
   */
  public Optional<String> member() {
    return ownEntries().peek().member();
  }

  /**
   * See {@link Lock#members}. Throws {@link IllegalMonitorStateException} if this thread has not
   * entered the lock.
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

  /** Programs name the options of a permit when they lock it, but only the key afterwards. */
  private Holder enteredHolder() {
    Holder holder = holder();
    if (!entries.containsKey(holder) && Messages.isExclusive(options.terms)) {
      holder = new Holder(Thread.currentThread(), key, LockMode.LOCK_MODE_PERMITS);
    }
    if (!entries.containsKey(holder)) {
      throw new IllegalMonitorStateException("this thread has not locked " + key + " in this mode");
    }
    return holder;
  }

  private Holder holder() {
    return new Holder(Thread.currentThread(), key, options.terms.getMode());
  }
}
