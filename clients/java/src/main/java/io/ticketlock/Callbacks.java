package io.ticketlock;

import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/**
 * Runs the callbacks of the application in their order, in a thread of their own, so that they can
 * block and use the client.
 */
final class Callbacks {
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

  void run(Runnable callback) {
    executor.execute(callback);
  }

  boolean isCurrentThread() {
    return Thread.currentThread() == thread;
  }

  /** A callback that closes the client would wait for those behind it, so it runs them itself. */
  void runPendingIfInCallback() {
    Thread current = Thread.currentThread();
    while (current == thread && !executor.getQueue().isEmpty()) {
      try {
        executor.getQueue().remove().run();
      } catch (RuntimeException error) {
        current.getUncaughtExceptionHandler().uncaughtException(current, error);
      }
    }
  }

  void stop() {
    executor.shutdown();
  }

  private Thread newThread(Runnable worker) {
    return Loop.daemon(
        () -> {
          thread = Thread.currentThread();
          worker.run();
        },
        "ticketlock-callbacks");
  }
}
