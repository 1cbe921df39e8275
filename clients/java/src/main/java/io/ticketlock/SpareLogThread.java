package io.ticketlock;

import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;

/**
 * The one thread per process that writes log records at the thread limit, when a {@link Log} cannot
 * start its own. It exits with the last client, so that it does not keep the application's class
 * loader alive. Thread-safe.
 */
final class SpareLogThread {
  /** Guards {@link #USERS}, and the writes to {@link #executor}. */
  private static final ReentrantLock GUARD = new ReentrantLock();

  private static final Set<Log> USERS = new HashSet<>();

  /** Null unless the thread is running. */
  private static volatile ThreadPoolExecutor executor;

  private SpareLogThread() {}

  /** Keeps the thread running until {@link #release}. Returns false if it did not start. */
  static boolean retain(Log user) {
    GUARD.lock();
    try {
      if (executor == null) {
        ThreadPoolExecutor started = newExecutor();
        if (!Threads.tryStart(started)) {
          return false;
        }
        executor = started;
      }
      USERS.add(user);
      return true;
    } finally {
      GUARD.unlock();
    }
  }

  /** After the last user, the thread exits once it has run its tasks. */
  static void release(Log user) {
    GUARD.lock();
    try {
      if (USERS.remove(user) && USERS.isEmpty()) {
        executor.shutdown();
        executor = null;
      }
    } finally {
      GUARD.unlock();
    }
  }

  /** Does nothing if the thread is not running. */
  static void execute(Runnable task) {
    ThreadPoolExecutor running = executor;
    if (running != null) {
      running.execute(task);
    }
  }

  private static ThreadPoolExecutor newExecutor() {
    return new ThreadPoolExecutor(
        1,
        1,
        0,
        TimeUnit.SECONDS,
        new LinkedBlockingQueue<>(),
        task -> Threads.daemon(task, "ticketlock-log"),
        new ThreadPoolExecutor.DiscardPolicy());
  }
}
