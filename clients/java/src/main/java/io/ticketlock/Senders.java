package io.ticketlock;

import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * Sends a client's interrupts off the loop thread. {@link Thread#interrupt} blocks while its target
 * does I/O on a file channel, which must delay neither renewals nor other interrupts. So each
 * interrupt gets its own thread, and queues for the client's spare thread only if none can start.
 * Thread-safe.
 */
final class Senders {
  /**
   * How long to use only the spare after a thread did not start. A failed start can take
   * milliseconds, which would add up if many locks are lost at once.
   */
  private static final long BACKOFF_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

  private static final String THREAD_NAME = "ticketlock-stop";

  private static final Executor POOL =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          1,
          TimeUnit.SECONDS,
          new SynchronousQueue<>(),
          task -> Threads.daemon(task, THREAD_NAME));

  private final ScheduledThreadPoolExecutor spare =
      new ScheduledThreadPoolExecutor(
          1, task -> Threads.daemon(task, THREAD_NAME), new ThreadPoolExecutor.DiscardPolicy());

  private volatile long backoffEnd;

  Senders() {
    spare.setRemoveOnCancelPolicy(true);
  }

  /** Starts the spare thread unless it is running. Returns false if it did not start. */
  boolean start() {
    return Threads.tryStart(spare);
  }

  void send(Runnable interrupt) {
    if (Clock.now() >= backoffEnd) {
      try {
        POOL.execute(interrupt);
        return;
      } catch (OutOfMemoryError noThread) {
        backoffEnd = Clock.now() + BACKOFF_NANOS;
      }
    }
    spare.execute(interrupt);
  }

  /** Runs a short task on the spare thread after a delay, even if {@link #stop} comes first. */
  Future<?> schedule(long nanos, Runnable task) {
    return spare.schedule(task, nanos, TimeUnit.NANOSECONDS);
  }

  /** Lets the spare thread exit once all of its tasks have run or been cancelled. */
  void stop() {
    spare.shutdown();
  }
}
