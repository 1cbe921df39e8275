package io.ticketlock;

import java.util.Objects;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import java.util.stream.Stream;

/**
 * The cancellation signal of one {@link Run}. When the signal fires, the client interrupts the
 * callback's thread, and with it any nested call on that thread. Only the callback's thread may
 * call the methods, except for {@link #fire}, {@link #readSignal} and {@link #isWorking()}.
 *
 * <p>The application can also interrupt the thread, to cancel the call. If the callback clears the
 * application's interrupt before the client sends one, the application's interrupt counts as
 * handled and does not cancel the call, unless the callback throws or wraps the {@code
 * InterruptedException}. A callback can therefore use interrupts for its own timeouts.
 *
 * <p>Invariant: a signal only interrupts the thread between {@link #beginWork} and {@link
 * #endWork}, which clears the interrupt status. The signal's interrupt therefore never leaks out of
 * the call.
 */
final class Interrupter {
  private static final ThreadLocal<Interrupter> WORKING = new ThreadLocal<>();

  /** Bounds the search through an exception's causes, which can be circular. */
  private static final int CAUSES_MAX = 20;

  private static final long NOT_FIRED = -1;

  /** The signal of the callback that made this nested call, or null. */
  private final Interrupter enclosing = WORKING.get();

  final InterruptWatch watch = enclosing == null ? new InterruptWatch() : enclosing.watch;

  /** Guards {@link #isWorking} and {@link #hasInterrupted} for all signals of the thread. */
  private final ReentrantLock guard = enclosing == null ? new ReentrantLock() : enclosing.guard;

  private volatile boolean isWorking;
  private boolean hasInterrupted;

  /**
   * The value of {@link InterruptWatch#interrupts} when the signal fired, or {@link #NOT_FIRED}.
   */
  private final AtomicLong interruptsAtSignal = new AtomicLong(NOT_FIRED);

  /**
   * The application interrupted this call, either in a wait or in a callback that did not handle
   * the interrupt.
   */
  private boolean isInterruptedByCaller;

  /** The value of {@link InterruptWatch#interrupts} when the callback started. */
  private long interruptsAtStart;

  /** Fires the signal. Never blocks. */
  void fire(Senders senders) {
    if (interruptsAtSignal.compareAndSet(NOT_FIRED, watch.interrupts.get())) {
      senders.send(this::interrupt);
    }
  }

  private boolean isFired() {
    return interruptsAtSignal.get() != NOT_FIRED;
  }

  /** True if this signal or that of an enclosing callback has fired. */
  private boolean isRequested() {
    return isFired() || isEnclosingStopped();
  }

  /**
   * Like {@link #isRequested}, but for the application. It first delivers any pending interrupt to
   * a callback that sees the signal, so that what the callback does next cannot race with the
   * sender thread.
   */
  boolean readSignal() {
    boolean isRequested = isRequested();
    if (isRequested && Thread.currentThread() == watch.thread) {
      sendPending();
    }
    return isRequested;
  }

  /** True if the application interrupted the thread after this or an enclosing signal fired. */
  boolean isInterruptedSinceSignal() {
    if (isFired() && watch.interrupts.get() > interruptsAtSignal.get()) {
      return true;
    }
    return enclosing != null && enclosing.isInterruptedSinceSignal();
  }

  /** True if the application cancelled the call, or an enclosing callback was cancelled. */
  boolean isCancelled() {
    return isInterruptedByCaller || isEnclosingStopped();
  }

  /** True if another thread interrupted the callback, even if the callback handled that. */
  boolean wasInterrupted() {
    return watch.interrupts.get() > interruptsAtStart;
  }

  boolean isWorking() {
    return isWorking;
  }

  /** Returns the exception to throw for an interrupted wait. */
  static InterruptedException explain(InterruptedException error) {
    boolean isNested = WORKING.get() != null;
    return isNested ? new InterruptedException("the enclosing callback was cancelled") : error;
  }

  void throwIfCancelled() throws InterruptedException {
    propagate();
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }

  /** Records that a wait before or after the callback was interrupted. */
  void onWaitInterrupted() {
    if (!isEnclosingStopped()) {
      isInterruptedByCaller = true;
    }
  }

  /** Returns false if the signal has already fired, in which case the callback must not start. */
  boolean beginWork() {
    guard.lock();
    try {
      if (isFired()) {
        return false;
      }
      isWorking = true;
      WORKING.set(this);
      interruptsAtStart = watch.interrupts.get();
      watch.start();
      return true;
    } finally {
      guard.unlock();
    }
  }

  /**
   * Clears the interrupt status, and records whether the application cancelled the call. {@code
   * error} is what the callback threw, or null. {@link #wasInterrupted} is only reliable if {@code
   * mustFinish} is set.
   */
  void endWork(Throwable error, boolean mustFinish) {
    guard.lock();
    try {
      isWorking = false;
      // The wait inspects other threads, so skip it unless the count can change the result.
      if (mustFinish || watch.hasSent || (error != null && wrapsInterrupt(error))) {
        watch.awaitInterrupts();
      }
      // Order: clear the status before stopping the watch, so that no interrupt is cleared without
      // being counted.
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

  /** Restores the interrupt status if the caller must stop too. */
  void propagate() {
    guard.lock();
    try {
      sendPending();
      if (isInterruptedByCaller && watch.hasSent) {
        // This call had cleared the application's interrupt when the client interrupted the
        // enclosing callback, so the watch could not see the overlap.
        watch.hasOverlap = true;
      }
      if (isInterruptedByCaller || hasEnclosingInterrupted()) {
        watch.thread.interrupt();
      }
    } finally {
      guard.unlock();
    }
  }

  /** Delivers the interrupt of this or an enclosing signal, in case its sender has not run yet. */
  private void sendPending() {
    for (Interrupter signal = this; signal != null; signal = signal.enclosing) {
      if (signal.isFired()) {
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

  /**
   * True if the callback failed because of an interrupt. Merely wrapping the {@link
   * InterruptedException} does not count as handling it.
   */
  private boolean isCausedByInterrupt(Throwable error) {
    if (watch.interrupts.get() == 0) {
      // No interrupt was observed, so a wrapped InterruptedException comes from another thread, as
      // in an ExecutionException. A cancelled callback may have thrown the exception itself.
      return error instanceof InterruptedException && !isRequested();
    }
    return wrapsInterrupt(error);
  }

  static boolean wrapsInterrupt(Throwable error) {
    return Stream.iterate(error, Objects::nonNull, Throwable::getCause)
        .limit(CAUSES_MAX)
        .anyMatch(InterruptedException.class::isInstance);
  }
}
