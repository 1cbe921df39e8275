package io.ticketlock;

import java.util.concurrent.Executor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Tells the work of one {@link Run} to stop, by interrupting its thread. Nested calls share the
 * thread, so they get the interrupt, too. Only that thread may use the methods, except for {@link
 * #fire}.
 *
 * <p>Invariant: a signal only interrupts between {@link #beginWork} and {@link #endWork}, which
 * clears the status. So its interrupt never leaves the call.
 */
final class StopSignal {
  private static final ThreadLocal<StopSignal> WORKING = new ThreadLocal<>();

  /** An interrupt waits for the thread's I/O on a file channel, which must not delay renewals. */
  private static final Executor SENDERS =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          1,
          TimeUnit.SECONDS,
          new SynchronousQueue<>(),
          task -> Loop.daemon(task, "ticketlock-stop"));

  /** The signal of the work that makes this call, or null. */
  private final StopSignal enclosing = WORKING.get();

  private final InterruptWatch watch = enclosing == null ? new InterruptWatch() : enclosing.watch;

  /** Protects {@link #isWorking} and {@link #hasInterrupted} of all signals of the thread. */
  private final ReentrantLock guard = enclosing == null ? new ReentrantLock() : enclosing.guard;

  private boolean isWorking;
  private boolean hasInterrupted;
  private volatile boolean isFired;

  /** Only the client's loop calls this. It never blocks. */
  void fire() {
    if (!isFired) {
      isFired = true;
      SENDERS.execute(this::interrupt);
    }
  }

  /** True if the application has interrupted the thread, or an enclosing work has to stop. */
  boolean isCancelled() {
    for (StopSignal outer = enclosing; outer != null; outer = outer.enclosing) {
      if (outer.isFired) {
        return true;
      }
    }
    return watch.isCancelled;
  }

  void throwIfCancelled() throws InterruptedException {
    passOn();
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }

  /** Records an interrupt that has ended a wait before or after the work. */
  void onWaitInterrupted() {
    if (!isCancelled()) {
      watch.isCancelled = true;
    }
  }

  /** Returns false if the signal has fired, so that the work must not begin. */
  boolean beginWork() {
    guard.lock();
    try {
      if (isFired) {
        return false;
      }
      isWorking = true;
      WORKING.set(this);
      watch.start();
      return true;
    } finally {
      guard.unlock();
    }
  }

  /** Clears the thread's status. {@code error} is what the work has thrown, or null. */
  void endWork(Throwable error) {
    guard.lock();
    try {
      isWorking = false;
      boolean wasInterrupted = Thread.interrupted() || error instanceof InterruptedException;
      if (wasInterrupted && !hasAnyInterrupted()) {
        watch.isCancelled = true;
      }

      if (enclosing == null) {
        watch.stop();
        WORKING.remove();
      } else {
        WORKING.set(enclosing);
      }
    } finally {
      guard.unlock();
    }
  }

  /** Sets the thread's status if the caller has to stop, too. */
  void passOn() {
    guard.lock();
    try {
      // The sender of an enclosing signal may not have run yet.
      for (StopSignal outer = enclosing; outer != null; outer = outer.enclosing) {
        if (outer.isFired) {
          outer.interrupt();
        }
      }
      if (watch.isCancelled || enclosing != null && enclosing.hasAnyInterrupted()) {
        watch.thread.interrupt();
      }
    } finally {
      guard.unlock();
    }
  }

  private void interrupt() {
    guard.lock();
    try {
      if (isWorking && !hasAnyInterrupted()) {
        hasInterrupted = true;
        watch.send();
      }
    } finally {
      guard.unlock();
    }
  }

  private boolean hasAnyInterrupted() {
    for (StopSignal signal = this; signal != null; signal = signal.enclosing) {
      if (signal.hasInterrupted) {
        return true;
      }
    }
    return false;
  }
}
