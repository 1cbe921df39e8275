package io.ticketlock;

import java.nio.channels.SelectionKey;
import java.nio.channels.Selector;
import java.nio.channels.spi.AbstractSelectableChannel;
import java.nio.channels.spi.AbstractSelector;
import java.util.Set;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Tells the interrupts of the application from those of this library, although a thread has only
 * one status for both. Otherwise, a shutdown would be overlooked if it came while the work reacts
 * to a loss.
 *
 * <p>This is a selector only because {@link Thread#interrupt} calls {@link #wakeup}, which is
 * Java's way to observe each interrupt. It has no resources. Blocking I/O on a channel ends the
 * observation, so {@link Interrupter} also reads the status of the thread.
 */
final class InterruptWatch extends AbstractSelector {
  /** How often other threads of the application have interrupted this one. */
  final AtomicLong interrupts = new AtomicLong();

  /** This library has interrupted the thread, and the work that has to stop has not ended yet. */
  volatile boolean hasSent;

  /**
   * An interrupt of the application was pending at that time, or a nested call has passed one on
   * since.
   */
  volatile boolean hasOverlap;

  final Thread thread = Thread.currentThread();

  /** The thread that is inside {@link #send}, or null. */
  private volatile Thread sender;

  /** The calls of {@link #start} that have had no {@link #stop} yet. */
  private int depth;

  InterruptWatch() {
    super(null);
  }

  /** Only the watched thread may call this and {@link #stop}. */
  void start() {
    depth++;
    begin();
  }

  /** On Java 17, this also waits until an interrupt that has woken the thread is counted. */
  void stop() {
    depth--;
    if (depth == 0) {
      end();
    } else {
      begin();
    }
  }

  /** Interrupts the thread for this library. Calls must not overlap. */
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

  /** Call this when the status means only the application again. It must not overlap a send. */
  void forgetSent() {
    hasSent = false;
    hasOverlap = false;
  }

  @Override
  public Selector wakeup() {
    // Work that interrupts itself usually restores a status that it has cleared.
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
