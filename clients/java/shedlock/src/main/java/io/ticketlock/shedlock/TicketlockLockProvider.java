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
 * A ShedLock {@code LockProvider} backed by Ticketlock. Register an instance as your {@code
 * LockProvider} bean. A task's lock key is its name, after an optional prefix.
 *
 * <p>A task keeps its lock until it finishes or {@code lockAtMostFor} elapses. An outage, a process
 * pause or closing the client does not release the lock. After a crash, no other node can run the
 * task until {@code lockAtMostFor} elapses.
 *
 * <p>If {@code lockAtMostFor} exceeds the server's maximum TTL (24 h by default), the provider
 * takes a shorter lease and keeps renewing it. The lock is then lost if an outage outlasts that
 * lease.
 *
 * <p>The server enforces {@code lockAtLeastFor} even if the process exits earlier.
 *
 * <p>ShedLock's {@code LockExtender} sets a new {@code lockAtMostFor} and {@code lockAtLeastFor},
 * but cannot shorten the original {@code lockAtLeastFor}. During an outage, it waits for a server
 * until the previous {@code lockAtMostFor} elapses.
 */
public final class TicketlockLockProvider implements ExtensibleLockProvider {
  private final Client client;
  private final String keyPrefix;
  private final Duration ttlMax;
  private final RunningTasks running = new RunningTasks();

  /**
   * Creates a provider that uses the given client, which your application remains responsible for
   * closing. A task that finishes after the client is closed cannot release its lock, so call
   * {@link #shutdown} first.
   */
  public TicketlockLockProvider(Client client) {
    this(client, "");
  }

  /**
   * Creates a provider that puts {@code keyPrefix}, such as {@code jobs/}, before each task's name.
   * Providers with different prefixes do not exclude each other.
   */
  public TicketlockLockProvider(Client client, String keyPrefix) {
    this(client, keyPrefix, ChronoUnit.FOREVER.getDuration());
  }

  /**
   * Creates a provider that frees a crashed process's lock within {@code ttl}, instead of waiting
   * for {@code lockAtMostFor}. While a task runs, the provider keeps renewing a lease of at most
   * {@code ttl}, which must be at least 1 s.
   *
   * <p>The trade-off is that a running task can lose its lock, so that a second node starts it too.
   * This can happen if an outage or process pause lasts two thirds of {@code ttl}, for example 20 s
   * with a {@code ttl} of 30 s.
   */
  public TicketlockLockProvider(Client client, Duration ttl) {
    this(client, "", ttl);
  }

  /**
   * Creates a provider with both a {@linkplain #TicketlockLockProvider(Client, String) key prefix}
   * and a {@linkplain #TicketlockLockProvider(Client, Duration) renewed lease}.
   */
  public TicketlockLockProvider(Client client, String keyPrefix, Duration ttl) {
    this.client = Objects.requireNonNull(client, "client: expected a value, got null");
    this.keyPrefix = Objects.requireNonNull(keyPrefix, "keyPrefix: expected a value, got null");
    ttlMax = Objects.requireNonNull(ttl, "ttl: expected a value, got null");
    if (ttl.compareTo(TaskLease.TTL_MIN) < 0) {
      throw new IllegalArgumentException("ttl: expected at least 1 s, got " + ttl);
    }
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    TaskLease lease = new TaskLease(client, keyPrefix + configuration.getName(), ttlMax);
    if (!running.add(lease)) {
      return Optional.empty();
    }

    boolean isAcquired = false;
    try {
      isAcquired = lease.acquire(configuration);
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    } finally {
      if (!isAcquired) {
        running.remove(lease);
      }
    }
    return isAcquired ? Optional.of(new TaskLock(lease)) : Optional.empty();
  }

  /**
   * Skips all tasks from now on, and waits for the running ones to finish and release their locks.
   * Call it when your application shuts down, before it closes the client.
   *
   * <p>The wait ends at the timeout, or if the calling thread is interrupted. A task that is still
   * running then is logged and keeps its lock.
   */
  public void shutdown(Duration timeout) {
    Objects.requireNonNull(timeout, "timeout: expected a value, got null");
    for (TaskLease lease : running.closeAndAwait(timeout)) {
      lease.log.warn(
          "is still running at shutdown; if the process exits first, its lock stays held until the"
              + " lease expires");
    }
  }

  /**
   * As ShedLock requires, an extension replaces this object. Unlike with {@code
   * AbstractSimpleLock}, one that fails does not, because ShedLock still unlocks this object after
   * the task, and an error there would hide that of the task.
   */
  private final class TaskLock implements SimpleLock {
    private final TaskLease lease;
    private final AtomicBoolean isUsed = new AtomicBoolean();

    TaskLock(TaskLease lease) {
      this.lease = lease;
    }

    @Override
    public void unlock() {
      use();
      lease.endTask();
      running.remove(lease);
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
        throw new IllegalStateException("lock " + lease.key + " was already unlocked or extended");
      }
    }
  }
}
