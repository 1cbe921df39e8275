package io.ticketlock;

import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * Runs the application's listeners, such as {@code onLost}, in order on a dedicated thread, so that
 * they can block and call the client.
 */
final class Callbacks {
  private static final String THREAD_NAME = "ticketlock-callbacks";

  private final Log log;
  private final ThreadPoolExecutor executor =
      new ThreadPoolExecutor(
          1,
          1,
          0,
          TimeUnit.SECONDS,
          new LinkedBlockingQueue<>(),
          this::newThread,
          new ThreadPoolExecutor.DiscardPolicy());
  private volatile Thread thread;

  Callbacks(Log log) {
    this.log = log;
  }

  /** Starts the thread unless it is running. Returns false if it did not start. */
  boolean start() {
    return Threads.tryStart(executor);
  }

  void run(Runnable callback) {
    executor.execute(() -> {
      try {
        callback.run();
      } catch (Throwable error) {
        // Keep this thread, because the process may be unable to start a replacement.
        report(error);
      }
    });
  }

  boolean isCurrentThread() {
    return Thread.currentThread() == thread;
  }

  /**
   * If called from a listener, runs the queued listeners inline. A listener that closes the client
   * would otherwise wait for listeners that are queued behind it.
   */
  void runPendingIfInCallback() {
    while (isCurrentThread() && !executor.getQueue().isEmpty()) {
      executor.getQueue().remove().run();
    }
  }

  void stop() {
    executor.shutdown();
  }

  /**
   * Calls the uncaught exception handler on another thread. The handler can block on stderr or in
   * {@link System#exit}, which must not delay the next listener.
   */
  private void report(Throwable error) {
    Thread source = Thread.currentThread();
    Thread.UncaughtExceptionHandler handler = source.getUncaughtExceptionHandler();
    Runnable report = () -> handler.uncaughtException(source, error);
    if (!Threads.tryStart(report, THREAD_NAME)) {
      log.submit(report);
    }
  }

  private Thread newThread(Runnable worker) {
    return Threads.daemon(
        () -> {
          thread = Thread.currentThread();
          worker.run();
        },
        THREAD_NAME);
  }
}
