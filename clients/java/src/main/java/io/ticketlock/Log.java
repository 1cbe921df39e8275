package io.ticketlock;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.logging.Logger;

/**
 * The log for a client's own threads, which must not wait for a blocked log handler. A separate
 * thread writes the records in order, and runs only while there are any. If it cannot start, the
 * {@link SpareLogThread} takes over. The application's threads use {@link Settings#LOG} directly.
 * Thread-safe.
 *
 * <p>The caller waits briefly for its record, so that a healthy log has the record before the
 * application sees the event.
 */
final class Log {
  /** Bound: additional records are dropped and counted. */
  private static final int RECORDS_MAX = 1_024;

  /** The total time that callers wait for their records in each {@link #PERIOD_NANOS}. */
  private static final long WAIT_NANOS = TimeUnit.MILLISECONDS.toNanos(50);

  private static final long PERIOD_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** A JVM's first record can take much longer than {@link #WAIT_NANOS} to load the log library. */
  private static final long FLUSH_NANOS = TimeUnit.SECONDS.toNanos(1);

  private final ThreadPoolExecutor writer =
      new ThreadPoolExecutor(
          0,
          1,
          0,
          TimeUnit.SECONDS,
          new LinkedBlockingQueue<>(RECORDS_MAX),
          task -> Threads.daemon(task, "ticketlock-log"));

  private final AtomicLong dropped = new AtomicLong();

  /** How long callers have waited in the period that ends at {@link #periodEnd}. */
  private final AtomicLong waitedNanos = new AtomicLong();

  private volatile long periodEnd;

  /** Counted down once the newest record has been written. */
  private volatile CountDownLatch newest = new CountDownLatch(0);

  void warn(String text) {
    submit(() -> write(text));
  }

  /** Runs a task that writes a record. */
  void submit(Runnable record) {
    long started = Clock.now();
    if (started >= periodEnd) {
      periodEnd = started + PERIOD_NANOS;
      waitedNanos.set(0);
    }

    CountDownLatch written = new CountDownLatch(1);
    try {
      writer.execute(() -> run(record, written));
      newest = written;
      Waits.awaitUninterruptibly(written, started + WAIT_NANOS - waitedNanos.get());
    } catch (RejectedExecutionException full) {
      dropped.incrementAndGet();
    } catch (OutOfMemoryError noThread) {
      // The executor has queued the record before it tried to start the thread.
      newest = written;
      SpareLogThread.execute(this::writeOldest);
    }
    waitedNanos.addAndGet(Clock.now() - started);
  }

  /** Waits a limited time for the queued records, because the JVM may be about to exit. */
  void flush() {
    Waits.awaitUninterruptibly(newest, Clock.now() + FLUSH_NANOS);
  }

  private void writeOldest() {
    Runnable record = writer.getQueue().poll();
    if (record != null) {
      record.run();
    }
  }

  private void run(Runnable record, CountDownLatch written) {
    try {
      record.run();
      if (writer.getQueue().isEmpty() && dropped.get() > 0) {
        write("dropped " + dropped.getAndSet(0) + " log records because logging was blocked");
      }
    } catch (RuntimeException | Error ignored) {
      // The log handler has failed, so there is nowhere to report this.
    } finally {
      written.countDown();
    }
  }

  private static void write(String text) {
    Settings.LOG.log(System.Logger.Level.WARNING, text);
    // The shutdown hook of java.util.logging removes its handlers while other hooks still run.
    if (JvmShutdown.hasBegun() && Logger.getLogger("").getHandlers().length == 0) {
      System.err.println("WARNING: io.ticketlock: " + text);
    }
  }
}
