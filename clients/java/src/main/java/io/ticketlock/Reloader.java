package io.ticketlock;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/**
 * The latest contents of a credentials file. Rereads run on a separate thread, one at a time,
 * because a file on a network file system can hang. After the client's construction, only the
 * {@link Loop} thread calls the methods.
 */
final class Reloader<T> {
  /** If a read takes longer, the caller continues with the previous contents. */
  private static final long WAIT_NANOS = TimeUnit.MILLISECONDS.toNanos(50);

  /** Has either contents or an error. */
  private record Result<T>(T contents, RuntimeException error) {}

  /** The option that names the file. */
  private final String setting;

  private final Supplier<T> reader;
  private final Log log;

  /** Null before the first read. */
  private volatile Result<T> latest;

  /** Counted down when the last read finishes. */
  private CountDownLatch lastRead = new CountDownLatch(0);

  /** The last reload could not start its thread. */
  private boolean lacksThread;

  Reloader(String setting, Supplier<T> reader, Log log) {
    this.setting = setting;
    this.log = log;
    this.reader = reader;
  }

  /** Reads the file. Only the first read, which has nothing to fall back on, can block for long. */
  void reload() {
    if (latest == null) {
      read();
      return;
    }
    if (isReading()) {
      return;
    }

    CountDownLatch done = new CountDownLatch(1);
    Runnable task =
        () -> {
          try {
            read();
          } finally {
            done.countDown();
          }
        };
    boolean hasStarted = Threads.tryStart(task, "ticketlock-file");
    if (hasStarted) {
      lastRead = done;
      Waits.awaitUninterruptibly(done, Clock.now() + WAIT_NANOS);
    } else if (!lacksThread) {
      log.warn(
          "failed to reread "
              + setting
              + "; keeping the current contents: "
              + Threads.LIMIT_REACHED);
    }
    lacksThread = !hasStarted;
  }

  /** Returns the contents from the last read that finished, or throws that read's error. */
  T contents() {
    Result<T> result = latest;
    if (result.error() != null) {
      throw result.error();
    }
    return result.contents();
  }

  /** True if the last {@link #reload} has produced no result so far. */
  boolean isBehind() {
    return lacksThread || isReading();
  }

  private boolean isReading() {
    return lastRead.getCount() > 0;
  }

  private void read() {
    try {
      latest = new Result<>(reader.get(), null);
    } catch (RuntimeException error) {
      latest = new Result<>(null, error);
    }
  }
}
