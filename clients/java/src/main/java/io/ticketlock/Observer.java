package io.ticketlock;

import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * Calls {@link ClientOptions#observer}, and keeps its failures from reaching the caller. Only the
 * application's threads may use it.
 */
final class Observer {
  private final Consumer<Observation> observe;
  private final AtomicBoolean hasWarned = new AtomicBoolean();

  Observer(Consumer<Observation> observe) {
    this.observe = observe;
  }

  void report(Observation observation) {
    Thread thread = Thread.currentThread();
    boolean wasInterrupted = thread.isInterrupted();
    try {
      observe.accept(observation);
    } catch (Throwable error) {
      // Other JVM languages can throw this checked exception from a Consumer.
      wasInterrupted |= error instanceof InterruptedException;
      if (!hasWarned.getAndSet(true)) {
        String text =
            "the observer failed; locks are not affected, and later failures are not logged";
        Settings.LOG.log(System.Logger.Level.WARNING, text, error);
      }
    }

    // The interrupt was meant for the caller, even if the observer has consumed it.
    if (wasInterrupted && !thread.isInterrupted()) {
      thread.interrupt();
    }
  }
}
