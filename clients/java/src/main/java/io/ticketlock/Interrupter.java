package io.ticketlock;

import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;
import java.util.stream.Stream;

/**
 * Tells the work of one {@link Run} to stop, by interrupting its thread. Nested calls share the
 * thread, so they get the interrupt, too. Only that thread may use the methods, except for {@link
 * #fire}, {@link #readSignal} and {@link #isWorking()}.
 *
 * <p>The application cancels a call with an interrupt of its own. If the work has cleared that
 * before this library has interrupted it, the work has handled it, as it does for a timeout.
 *
 * <p>Invariant: a signal only interrupts between {@link #beginWork} and {@link #endWork}, which
 * clears the status. So its interrupt never leaves the call.
 */
final class Interrupter {
  private static final ThreadLocal<Interrupter> WORKING = new ThreadLocal<>();

  /** Limits the search in a chain of causes, which can be circular. */
  private static final int CAUSES_MAX = 20;

  /** An interrupt waits for the thread's I/O on a file channel, which must not delay renewals. */
  static final Executor SENDERS =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          1,
          TimeUnit.SECONDS,
          new SynchronousQueue<>(),
          task -> Loop.daemon(task, "ticketlock-stop"));

  /** The signal of the work that makes this call, or null. */
  private final Interrupter enclosing = WORKING.get();

  final InterruptWatch watch = enclosing == null ? new InterruptWatch() : enclosing.watch;

  /** Protects {@link #isWorking} and {@link #hasInterrupted} of all signals of the thread. */
  private final ReentrantLock guard = enclosing == null ? new ReentrantLock() : enclosing.guard;

  private volatile boolean isWorking;
  private boolean hasInterrupted;
  private volatile boolean isFired;

  /** The {@link InterruptWatch#interrupts} when the signal fired. */
  private volatile long interruptsAtSignal;

  /** The application has interrupted a wait of this call, or work that has not handled it. */
  private boolean isInterruptedByCaller;

  /** Only the client's loop calls this. It never blocks. */
  void fire() {
    if (!isFired) {
      interruptsAtSignal = watch.interrupts.get();
      isFired = true;
      SENDERS.execute(this::interrupt);
    }
  }

  /** True if this signal or that of an enclosing work has fired. */
  private boolean isRequested() {
    return isFired || isEnclosingStopped();
  }

  /**
   * Like {@link #isRequested}, for the application. Work that sees the signal has had its
   * interrupt, so what it does next does not race with the sender.
   */
  boolean readSignal() {
    boolean isRequested = isRequested();
    if (isRequested && Thread.currentThread() == watch.thread) {
      sendPending();
    }
    return isRequested;
  }

  /** True if the application has interrupted the thread after this or an enclosing signal. */
  boolean isInterruptedSinceSignal() {
    if (isFired && watch.interrupts.get() > interruptsAtSignal) {
      return true;
    }
    return enclosing != null && enclosing.isInterruptedSinceSignal();
  }

  /** True if the application has cancelled the call, or an enclosing work has to stop. */
  boolean isCancelled() {
    return isInterruptedByCaller || isEnclosingStopped();
  }

  boolean isWorking() {
    return isWorking;
  }

  /** Returns the error for a wait that an interrupt has ended. */
  static InterruptedException explain(InterruptedException error) {
    boolean isNested = WORKING.get() != null;
    return isNested ? new InterruptedException("the enclosing callback was cancelled") : error;
  }

  void throwIfCancelled() throws InterruptedException {
    passOn();
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }

  /** Records an interrupt that has ended a wait before or after the work. */
  void onWaitInterrupted() {
    if (!isEnclosingStopped()) {
      isInterruptedByCaller = true;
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
      // Order: an interrupt is only cleared while the watch can still count it.
      boolean hadStatus = Thread.interrupted();
      watch.stop();

      boolean wasInterrupted = hadStatus || isCausedByInterrupt(error);
      boolean hasOverlap = watch.hasOverlap || isInterruptedSinceSignal();
      isInterruptedByCaller = watch.hasSent ? hasOverlap : wasInterrupted;

      if (!hasEnclosingInterrupted()) {
        watch.forgetSent();
      }
      WORKING.set(enclosing);
    } finally {
      guard.unlock();
    }
  }

  /** Sets the thread's status if the caller has to stop, too. */
  void passOn() {
    guard.lock();
    try {
      sendPending();
      if (isInterruptedByCaller && watch.hasSent) {
        // The enclosing work was interrupted while this call had cleared the status.
        watch.hasOverlap = true;
      }
      if (isInterruptedByCaller || hasEnclosingInterrupted()) {
        watch.thread.interrupt();
      }
    } finally {
      guard.unlock();
    }
  }

  /** The sender of this or an enclosing signal may not have run yet. */
  private void sendPending() {
    for (Interrupter signal = this; signal != null; signal = signal.enclosing) {
      if (signal.isFired) {
        signal.interrupt();
      }
    }
  }

  private void interrupt() {
    guard.lock();
    try {
      if (isWorking && !hasInterrupted && !hasEnclosingInterrupted()) {
        hasInterrupted = true;
        watch.send();
      }
    } finally {
      guard.unlock();
    }
  }

  private boolean isEnclosingStopped() {
    return enclosing != null && enclosing.isRequested();
  }

  private boolean hasEnclosingInterrupted() {
    return enclosing != null && (enclosing.hasInterrupted || enclosing.hasEnclosingInterrupted());
  }

  /** Work that only wraps the exception has not handled the interrupt. */
  private boolean isCausedByInterrupt(Throwable error) {
    if (watch.interrupts.get() == 0) {
      // A cause then comes from another thread, as in an ExecutionException. After the signal, the
      // work may have thrown the exception itself.
      return error instanceof InterruptedException && !isRequested();
    }
    return Stream.iterate(error, Objects::nonNull, Throwable::getCause)
        .limit(CAUSES_MAX)
        .anyMatch(InterruptedException.class::isInstance);
  }
}
