package io.ticketlock.shedlock;

import java.time.Duration;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Knows when the lock of a task must be renewed or released. It has no I/O, and the task shares it
 * with the thread of its {@link TaskLease}. All times are values of {@link #now}.
 */
final class LeasePlan {
  enum Step {
    RENEW,
    /** The task has ended, and its minimum is over. */
    RELEASE,
    /** The task still runs, but {@code lockAtMostFor} is over. */
    RELEASE_OVERDUE
  }

  private final ReentrantLock mutex = new ReentrantLock();
  private final Condition changed = mutex.newCondition();

  /** The end of {@code lockAtMostFor} while the task runs, and then that of its minimum. */
  private Duration releaseAt;

  /** The minimum of an extension. The server keeps that of the first request itself. */
  private Duration atLeastUntil;

  /** The server has confirmed the lock until this time. */
  private Duration leaseEnd;

  /** Only applies if the lease ends before the release. */
  private Duration renewAt;

  private boolean isTaskOver;
  private boolean isReleasing;

  LeasePlan(Duration start, Duration lockAtMostFor) {
    releaseAt = start.plus(lockAtMostFor);
    atLeastUntil = start;
    leaseEnd = start;
    renewAt = start;
  }

  /**
   * Reads the monotonic clock. Unlike nanoseconds in a {@code long}, the result does not overflow
   * with a limit of centuries.
   */
  static Duration now() {
    return Duration.ofNanos(System.nanoTime());
  }

  Duration releaseAt() {
    mutex.lock();
    try {
      return releaseAt;
    } finally {
      mutex.unlock();
    }
  }

  /**
   * Records a lease that the server has confirmed. A shorter one does not replace the present one,
   * as on the server.
   */
  void confirm(Duration sent, Duration ttl) {
    mutex.lock();
    try {
      if (sent.plus(ttl).compareTo(leaseEnd) > 0) {
        leaseEnd = sent.plus(ttl);
        renewAt = sent.plus(ttl.dividedBy(3));
      }
    } finally {
      mutex.unlock();
    }
  }

  /** Sets both limits again. Returns false if the release has begun. */
  boolean extend(Duration atMostUntil, Duration newAtLeastUntil) {
    mutex.lock();
    try {
      if (isReleasing) {
        return false;
      }
      releaseAt = atMostUntil;
      atLeastUntil = newAtLeastUntil;
      changed.signal();
      return true;
    } finally {
      mutex.unlock();
    }
  }

  /** Returns true if the release is due now, and false if it has to wait for the minimum. */
  boolean endTask() {
    mutex.lock();
    try {
      isTaskOver = true;
      releaseAt = atLeastUntil;
      changed.signal();
      return releaseAt.compareTo(now()) <= 0;
    } finally {
      mutex.unlock();
    }
  }

  /** Waits until something has to be done. A release is the last step. */
  Step awaitStep() throws InterruptedException {
    mutex.lock();
    try {
      while (releaseAt.compareTo(now()) > 0) {
        boolean needsRenewal = leaseEnd.compareTo(releaseAt) < 0;
        Duration wait = (needsRenewal ? renewAt : releaseAt).minus(now());
        if (needsRenewal && wait.isNegative()) {
          return Step.RENEW;
        }
        changed.awaitNanos(TimeUnit.NANOSECONDS.convert(wait));
      }
      isReleasing = true;
      return isTaskOver ? Step.RELEASE : Step.RELEASE_OVERDUE;
    } finally {
      mutex.unlock();
    }
  }
}
