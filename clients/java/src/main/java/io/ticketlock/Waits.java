package io.ticketlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * Blocks the threads of the application. Deadlines are times of the {@link Clock}.
 *
 * <p>In a {@link ForkJoinPool}, the waits of {@link CompletableFuture} run other tasks of the
 * thread. If such a task wants the same key, the first one never returns to use its grant. These
 * waits run nothing, and let the pool add a thread instead.
 */
final class Waits {
  private Waits() {}

  static <T> T get(CompletableFuture<T> future) throws InterruptedException, ExecutionException {
    await(completionOf(future), Clock.NEVER);
    return future.get();
  }

  static <T> T get(CompletableFuture<T> future, long deadline)
      throws InterruptedException, ExecutionException, TimeoutException {
    if (!await(completionOf(future), deadline)) {
      throw new TimeoutException();
    }
    return future.get();
  }

  /** An interrupt does not end this wait, and stays in the status of the thread. */
  static <T> T join(CompletableFuture<T> future) {
    CountDownLatch done = completionOf(future);
    boolean wasInterrupted = false;
    while (!future.isDone()) {
      try {
        await(done, Clock.NEVER);
      } catch (InterruptedException error) {
        wasInterrupted = true;
      }
    }

    if (wasInterrupted) {
      Thread.currentThread().interrupt();
    }
    return future.join();
  }

  /** Returns false at the deadline. */
  static boolean await(CountDownLatch latch, long deadline) throws InterruptedException {
    Blocker blocker = new Blocker(latch, deadline);
    try {
      ForkJoinPool.managedBlock(blocker);
    } catch (RejectedExecutionException | InterruptedException refused) {
      // The pool adds no thread, because it has reached its limit or is stopping.
      blocker.block();
    }

    if (blocker.isReleasable()) {
      return true;
    }
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    return false;
  }

  private static CountDownLatch completionOf(CompletableFuture<?> future) {
    CountDownLatch done = new CountDownLatch(1);
    future.whenComplete((value, error) -> done.countDown());
    return done;
  }

  private record Blocker(CountDownLatch latch, long deadline)
      implements ForkJoinPool.ManagedBlocker {
    /** Leaves an interrupt in the status, to tell it from the exception of a pool that stops. */
    @Override
    public boolean block() {
      try {
        // A wait with a limit costs a timer in the kernel.
        if (deadline == Clock.NEVER) {
          latch.await();
        } else {
          latch.await(deadline - Clock.now(), TimeUnit.NANOSECONDS);
        }
      } catch (InterruptedException error) {
        Thread.currentThread().interrupt();
      }
      return true;
    }

    @Override
    public boolean isReleasable() {
      return latch.getCount() == 0;
    }
  }
}
