package io.ticketlock;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Delivers the signals whose time is known in advance: the expiry of a lease, and the notice of a
 * limit. It runs on the spare thread of {@link Senders}, so nothing on the {@link Loop} can delay
 * them. One timer serves all locks, so that a short critical section does not have to wake that
 * thread. Thread-safe.
 */
final class Alarm {
  /** A held lock with a callback or listener to signal. */
  interface Watched {
    /** Delivers the signals that are due, without blocking. Returns when to check again. */
    long check(long now);
  }

  /** The minimum interval between scans, each of which visits all watched locks. */
  private static final long INTERVAL_MIN_NANOS = TimeUnit.MILLISECONDS.toNanos(10);

  /** The maximum interval, because the timer stops while the machine is suspended. */
  private static final long INTERVAL_MAX_NANOS = TimeUnit.SECONDS.toNanos(1);

  private final Senders senders;
  private final Set<Watched> watched = ConcurrentHashMap.newKeySet();

  /** Guards {@link #timer} and {@link #timerAt}. */
  private final ReentrantLock guard = new ReentrantLock();

  private Future<?> timer;
  private long timerAt = Clock.NEVER;

  Alarm(Senders senders) {
    this.senders = senders;
  }

  /** Starts watching a lock. The caller must then call {@link #plan}. */
  void add(Watched lock) {
    watched.add(lock);
  }

  void remove(Watched lock) {
    watched.remove(lock);
  }

  /** Ensures that all watched locks are checked by this time. */
  void plan(long time) {
    if (time == Clock.NEVER) {
      return;
    }
    long now = Clock.now();
    long delay = Math.max(INTERVAL_MIN_NANOS, Math.min(time - now, INTERVAL_MAX_NANOS));

    guard.lock();
    try {
      if (now + delay < timerAt) {
        if (timer != null) {
          timer.cancel(false);
        }
        timer = senders.schedule(delay, this::scan);
        timerAt = now + delay;
      }
    } finally {
      guard.unlock();
    }
  }

  private void scan() {
    // Order: clear the timer first. A change that this scan misses then plans another one.
    guard.lock();
    timerAt = Clock.NEVER;
    guard.unlock();

    // If a check fails, for example because the JVM is out of memory, try again.
    long next = Clock.now() + Requests.RETRY_NANOS;
    try {
      next = checkAll();
    } finally {
      plan(next);
    }
  }

  private long checkAll() {
    long now = Clock.now();
    long next = Clock.NEVER;
    for (Watched lock : watched) {
      next = Math.min(next, lock.check(now));
    }
    return next;
  }
}
