package io.ticketlock.shedlock;

import io.ticketlock.Client;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Lets ShedLock use Ticketlock. Return an object of this class as the bean of the type {@code
 * LockProvider}. The name of a task is its key.
 *
 * <p>A task keeps its lock until it ends or {@code lockAtMostFor} is over, also during an outage or
 * a pause, and after the client was closed. So a process that dies blocks its task until then. If
 * {@code lockAtMostFor} is above the server's longest lease, the provider renews a shorter lease,
 * and the lock only survives an outage within that lease.
 *
 * <p>The server keeps the lock for {@code lockAtLeastFor}, also if the process ends before. {@code
 * LockExtender} sets both times again, but cannot shorten the first {@code lockAtLeastFor}. An
 * extension waits for a server until the previous {@code lockAtMostFor} is over.
 */
public final class TicketlockLockProvider implements ExtensibleLockProvider {
  private final Client client;
  private final Duration ttlMax;

  /**
   * The application still owns the client. A task that ends after the client was closed cannot
   * release its lock.
   */
  public TicketlockLockProvider(Client client) {
    this(client, ChronoUnit.FOREVER.getDuration());
  }

  /**
   * Creates a provider whose leases last at most {@code ttl}, which must be at least 1 s. The lock
   * of a process that dies ends within this time. In return, a task can run on two nodes at once
   * after an outage or a pause of two thirds of this time.
   */
  public TicketlockLockProvider(Client client, Duration ttl) {
    this.client = Objects.requireNonNull(client, "client: expected a value, not null");
    ttlMax = Objects.requireNonNull(ttl, "ttl: expected a value, not null");
    if (ttl.compareTo(TaskLease.TTL_MIN) < 0) {
      throw new IllegalArgumentException("ttl: expected at least 1 s, not " + ttl);
    }
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    TaskLease lease = new TaskLease(client, configuration.getName(), ttlMax);
    try {
      return lease.acquire(configuration) ? Optional.of(new TaskLock(lease)) : Optional.empty();
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      return Optional.empty();
    }
  }

  /**
   * As ShedLock requires, an extension replaces this object. Unlike with {@code
   * AbstractSimpleLock}, one that fails does not, because ShedLock still unlocks this object after
   * the task, and an error there would hide that of the task.
   */
  private static final class TaskLock implements SimpleLock {
    private final TaskLease lease;
    private final AtomicBoolean isUsed = new AtomicBoolean();

    TaskLock(TaskLease lease) {
      this.lease = lease;
    }

    @Override
    public void unlock() {
      use();
      lease.endTask();
    }

    @Override
    public Optional<SimpleLock> extend(Duration lockAtMostFor, Duration lockAtLeastFor) {
      // This checks the arguments.
      new LockConfiguration(ClockProvider.now(), lease.key, lockAtMostFor, lockAtLeastFor);
      use();
      if (lease.extend(lockAtMostFor, lockAtLeastFor)) {
        return Optional.of(new TaskLock(lease));
      }
      isUsed.set(false);
      return Optional.empty();
    }

    private void use() {
      if (isUsed.getAndSet(true)) {
        throw new IllegalStateException(
            "the lock " + lease.key + " was already unlocked or extended");
      }
    }
  }
}
