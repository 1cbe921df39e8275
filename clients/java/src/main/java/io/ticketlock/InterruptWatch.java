package io.ticketlock;

import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.nio.channels.spi.AbstractSelectableChannel;
import java.nio.channels.spi.AbstractSelector;
import java.util.Arrays;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;

/**
 * Distinguishes the application's interrupts from the client's own, even though a thread has a
 * single interrupt status. Without this, an application's shutdown would be missed if it came while
 * the callback was reacting to a lost lock.
 *
 * <p>This is a selector only because {@link Thread#interrupt} calls {@link #wakeup}, which is
 * Java's way to observe each interrupt. It holds no resources. Blocking I/O on a channel
 * unregisters the hook, so {@link Interrupter} also checks the thread's interrupt status.
 */
final class InterruptWatch extends AbstractSelector {
  /** Bounds {@link #awaitInterrupts}, because another thread's interrupt can block in I/O. */
  private static final long AWAIT_NANOS_MAX = TimeUnit.SECONDS.toNanos(1);

  private static final long POLL_NANOS = TimeUnit.MICROSECONDS.toNanos(100);

  /** How many times other application threads have interrupted the watched thread. */
  final AtomicLong interrupts = new AtomicLong();

  /** The client has interrupted the thread, and the cancelled callback has not exited yet. */
  volatile boolean hasSent;

  /**
   * An interrupt from the application was pending when the client sent its own, or a nested call
   * has propagated one since.
   */
  volatile boolean hasOverlap;

  final Thread thread = Thread.currentThread();

  /** The thread that is inside {@link #send}, or null. */
  private volatile Thread sender;

  /** The number of {@link #start} calls without a matching {@link #stop}. */
  private int depth;

  InterruptWatch() {
    super(null);
  }

  /** Starts observing interrupts. Only the watched thread may call this and {@link #stop}. */
  void start() {
    depth++;
    begin();
  }

  /**
   * Waits until an interrupt that the watched thread has already seen is counted. Call it before
   * {@link #stop}, which would make the watch miss that interrupt.
   *
   * <p>{@link Thread#interrupt} wakes its target first and calls the hook afterwards, so a callback
   * can catch the exception and return in between. The only trace of such an interrupt is the stack
   * of its sender. Java cannot enumerate virtual threads, so this only finds platform threads.
   */
  void awaitInterrupts() {
    long start = System.nanoTime();
    for (Thread other : ActiveThreads.find()) {
      while (other != thread && isInterrupting(other)) {
        if (System.nanoTime() - start > AWAIT_NANOS_MAX) {
          return;
        }
        LockSupport.parkNanos(POLL_NANOS);
      }
    }
  }

  private static boolean isInterrupting(Thread other) {
    return Arrays.stream(other.getStackTrace())
        .filter(frame -> frame.getMethodName().equals("interrupt"))
        .anyMatch(frame -> frame.getClassName().startsWith("java.lang."));
  }

  void stop() {
    depth--;
    if (depth == 0) {
      end();
    } else {
      begin();
    }
  }

  /** Interrupts the thread on the client's behalf. Must not be called concurrently. */
  void send() {
    if (!hasSent && thread.isInterrupted()) {
      hasOverlap = true;
    }
    hasSent = true;

    sender = Thread.currentThread();
    try {
      thread.interrupt();
    } finally {
      sender = null;
    }
  }

  /**
   * Call this once the interrupt status can only come from the application again. Must not run
   * concurrently with {@link #send}.
   */
  void forgetSent() {
    hasSent = false;
    hasOverlap = false;
  }

  @Override
  public Selector wakeup() {
    // Ignore self-interrupts: a callback usually does that to restore a status it has cleared.
    Thread source = Thread.currentThread();
    if (source != sender && source != thread) {
      interrupts.incrementAndGet();
    }
    return this;
  }

  @Override
  protected void implCloseSelector() {
    throw new UnsupportedOperationException();
  }

  @Override
  protected SelectionKey register(
      AbstractSelectableChannel channel, int operations, Object attachment) {
    throw new UnsupportedOperationException();
  }

  @Override
  public Set<SelectionKey> keys() {
    throw new UnsupportedOperationException();
  }

  @Override
  public Set<SelectionKey> selectedKeys() {
    throw new UnsupportedOperationException();
  }

  @Override
  public int selectNow() {
    throw new UnsupportedOperationException();
  }

  @Override
  public int select(long timeout) {
    throw new UnsupportedOperationException();
  }

  @Override
  public int select() {
    throw new UnsupportedOperationException();
  }
}
