package io.ticketlock.shedlock;

import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** The tasks of a provider that are acquiring, holding or releasing their lock. Thread-safe. */
final class RunningTasks {
  private final Set<TaskLease> leases = new HashSet<>();
  private boolean isClosed;

  /** Returns false if the task must not start, because the application is shutting down. */
  synchronized boolean add(TaskLease lease) {
    return !isClosed && leases.add(lease);
  }

  synchronized void remove(TaskLease lease) {
    leases.remove(lease);
    notifyAll();
  }

  /** Returns the tasks that are still running at the timeout or at an interrupt. */
  synchronized List<TaskLease> closeAndAwait(Duration timeout) {
    isClosed = true;
    Duration start = LeasePlan.now();
    Duration left = timeout;
    try {
      while (!leases.isEmpty() && left.isPositive()) {
        TimeUnit.NANOSECONDS.timedWait(this, TimeUnit.NANOSECONDS.convert(left));
        left = timeout.minus(LeasePlan.now().minus(start));
      }
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    }
    return List.copyOf(leases);
  }
}
