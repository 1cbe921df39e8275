package io.ticketlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * Blocking waits that are safe on application threads. Deadlines are {@link Clock} times.
 *
 * <p>In a {@link ForkJoinPool}, a thread that waits on a {@link CompletableFuture} runs its other
 * queued tasks meanwhile. If one of them requests the same key, the original task never resumes to
 * use its grant. These methods run no other tasks, and let the pool add a thread instead.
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

  /** Waits uninterruptibly, and preserves the thread's interrupt status. */
  static <T> T join(CompletableFuture<T> future) {
    awaitUninterruptibly(completionOf(future), Clock.NEVER);
    return future.join();
  }

  /** Waits for the latch. Returns false if the deadline passes first. */
  static boolean await(CountDownLatch latch, long deadline) throws InterruptedException {
    Blocker blocker = new Blocker(latch, deadline);
    try {
      ForkJoinPool.managedBlock(blocker);
    } catch (RejectedExecutionException | InterruptedException refused) {
      // The pool cannot add a thread, because it is at its limit or shutting down. Block anyway.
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

  /** Like {@link #await}, but uninterruptible. Preserves the thread's interrupt status. */
  static boolean awaitUninterruptibly(CountDownLatch latch, long deadline) {
    boolean wasInterrupted = false;
    while (latch.getCount() > 0 && (deadline == Clock.NEVER || Clock.now() < deadline)) {
      try {
        await(latch, deadline);
      } catch (InterruptedException error) {
        wasInterrupted = true;
      }
    }

    if (wasInterrupted) {
      Thread.currentThread().interrupt();
    }
    return latch.getCount() == 0;
  }

  static CountDownLatch completionOf(CompletableFuture<?> future) {
    CountDownLatch done = new CountDownLatch(1);
    future.whenComplete((value, error) -> done.countDown());
    return done;
  }

  private record Blocker(CountDownLatch latch, long deadline)
      implements ForkJoinPool.ManagedBlocker {
    /**
     * Restores the interrupt status instead of throwing, so that a real interrupt can be
     * distinguished from the {@link InterruptedException} of a pool that is shutting down.
     */
    @Override
    public boolean block() {
      try {
        // Avoid a timed wait where possible, because it costs a kernel timer.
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
