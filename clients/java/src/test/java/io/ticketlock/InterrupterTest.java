package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.CountDownLatch;
import org.junit.jupiter.api.Test;

/** Goal: an interrupt counts even if the callback exits before {@code Thread.interrupt} returns. */
class InterrupterTest {
  /** The race needs the callback to be faster than the interrupting thread. */
  private static final int ATTEMPTS = 300;

  @Test
  void aSwallowedInterruptIsNoticed() {
    for (int attempt = 0; attempt < ATTEMPTS; attempt++) {
      Interrupter interrupter = new Interrupter();
      interrupter.beginWork();
      awaitInterrupt();
      interrupter.endWork(null, true);
      assertTrue(interrupter.wasInterrupted());
    }
  }

  @Test
  void aWrappedInterruptCancelsTheCall() {
    for (int attempt = 0; attempt < ATTEMPTS; attempt++) {
      Interrupter interrupter = new Interrupter();
      interrupter.beginWork();
      interrupter.endWork(new IllegalStateException(awaitInterrupt()), false);
      assertTrue(interrupter.isCancelled());
    }
  }

  private static InterruptedException awaitInterrupt() {
    Threads.daemon(Thread.currentThread()::interrupt, "test").start();
    try {
      new CountDownLatch(1).await();
    } catch (InterruptedException error) {
      return error;
    }
    throw new AssertionError("nobody counts down the latch");
  }
}
