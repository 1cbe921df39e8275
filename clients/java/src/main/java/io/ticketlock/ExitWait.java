package io.ticketlock;

import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/**
 * Delays the JVM's exit for the unlocks that cancelled callbacks have left in the background, so
 * that a short outage does not block their keys for a whole lease. Thread-safe.
 *
 * <p>The shutdown hook is registered only while there are such unlocks, because it keeps the
 * application's class loader alive.
 */
final class ExitWait {
  /** How long the exit waits for all unlocks together. */
  private static final long WAIT_NANOS = TimeUnit.SECONDS.toNanos(5);

  /** One latch for each unanswered unlock. */
  private static final Set<CountDownLatch> PENDING = ConcurrentHashMap.newKeySet();

  private static Thread hook;

  /** Set by the first wait. */
  private static long deadline = Clock.NEVER;

  private ExitWait() {}

  /** If the JVM is already shutting down, it accepts no hook, so the caller itself waits. */
  static void add(CompletableFuture<?> unlock) {
    CountDownLatch answered = Waits.completionOf(unlock);
    register(answered);
    unlock.whenComplete((result, error) -> unregister(answered));
    if (JvmShutdown.hasBegun()) {
      Waits.awaitUninterruptibly(answered, deadline());
    }
  }

  private static synchronized void register(CountDownLatch answered) {
    PENDING.add(answered);
    if (hook == null) {
      hook = new Thread(ExitWait::awaitAll, "ticketlock-exit");
      try {
        Runtime.getRuntime().addShutdownHook(hook);
      } catch (IllegalStateException shutdownInProgress) {
        // The caller waits instead.
      }
    }
  }

  private static synchronized void unregister(CountDownLatch answered) {
    PENDING.remove(answered);
    if (PENDING.isEmpty()) {
      try {
        Runtime.getRuntime().removeShutdownHook(hook);
      } catch (IllegalStateException shutdownInProgress) {
        // The hook has nothing left to wait for.
      }
      hook = null;
    }
  }

  private static void awaitAll() {
    for (CountDownLatch answered : PENDING) {
      Waits.awaitUninterruptibly(answered, deadline());
    }
  }

  private static synchronized long deadline() {
    deadline = Math.min(deadline, Clock.now() + WAIT_NANOS);
    return deadline;
  }
}
