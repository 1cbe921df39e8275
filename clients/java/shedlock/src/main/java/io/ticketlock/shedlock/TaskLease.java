package io.ticketlock.shedlock;

import io.ticketlock.Client;
import io.ticketlock.Lock;
import io.ticketlock.LockLostException;
import io.ticketlock.LockOptions;
import io.ticketlock.TicketlockException;
import io.ticketlock.UnavailableException;
import io.ticketlock.shedlock.LeasePlan.Step;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;

/**
 * The lock of one run of a task. A task cannot learn of a loss, so the lock must not depend on this
 * process: its lease covers all of {@code lockAtMostFor} if possible, and it is detached, so that
 * closing the client does not release it.
 *
 * <p>A thread of its own renews a lease that is shorter, and releases the lock. It also does that
 * at the end of {@code lockAtMostFor}, because the lease can be longer after an extension or a
 * restart of the server.
 */
final class TaskLease {
  static final Duration TTL_MIN = Duration.ofSeconds(1);

  /** The default of the server's setting {@code ttl-max}. */
  private static final Duration USUAL_TTL_MAX = Duration.ofDays(1);

  private static final long RETRY_MS = 200;

  /** After this time, the task returns, and its release continues in the background. */
  private static final long RELEASE_WAIT_MS = 5_000;

  private enum Renewal {
    CONFIRMED,
    LOST,
    UNANSWERED
  }

  final String key;
  final TaskLog log;
  private final Client client;
  private final Duration ttlMax;

  /** Completed when the thread ends, with true if the server did not have the lock any more. */
  private final CompletableFuture<Boolean> wasLost = new CompletableFuture<>();

  /** Both are set before the thread starts. */
  private long token;

  private LeasePlan plan;

  TaskLease(Client client, String key, Duration ttlMax) {
    this.client = client;
    this.key = key;
    this.ttlMax = ttlMax;
    log = new TaskLog(key);
  }

  /** Returns false if the task must not run. Otherwise, {@link #endTask} must follow. */
  boolean acquire(LockConfiguration configuration) throws InterruptedException {
    Duration start = LeasePlan.now();
    Duration atMost = timeUntil(configuration.getLockAtMostUntil());
    LockOptions options =
        new LockOptions().autoRenew(false).minHold(timeUntil(configuration.getLockAtLeastUntil()));
    Duration ttl = ttlFor(atMost);
    while (true) {
      try (Lock lock = client.tryLock(key, options.ttl(ttl))) {
        if (lock == null) {
          return false;
        }
        token = lock.fencingToken();
        if (!detach(lock)) {
          log.warn("was skipped: its lease expired before a server responded");
          return false;
        }
        break;
      } catch (LockLostException error) {
        log.warn("was skipped: " + error.getMessage());
        return false;
      } catch (TicketlockException error) {
        if (error.reason().equals("PERMISSION_DENIED")) {
          log.warn(
              "is not allowed to acquire its lock; if your access token is limited to a prefix,"
                  + " set the provider's key prefix (ticketlock.key-prefix in Spring Boot)");
        }
        ttl = shorterOrThrow(ttl, error);
      }
    }
    plan = new LeasePlan(start, atMost);
    plan.confirm(start, ttl);
    Thread thread = new Thread(this::keep, "ticketlock-shedlock");
    thread.setDaemon(true);
    thread.start();
    return true;
  }

  /** Returns false if the lease has ended meanwhile. */
  private boolean detach(Lock lock) {
    Duration leaseEnd = LeasePlan.now().plus(lock.validFor());
    try {
      lock.detach();
    } catch (UnavailableException error) {
      // The lock blocks all other nodes for its lease, so the task has to run here.
      log.warn("acquired its lock, but no server is responding: " + error.getMessage());
    }
    return LeasePlan.now().compareTo(leaseEnd) < 0;
  }

  /**
   * Returns true if the server has confirmed the extension. It waits for a server until the
   * previous limit, because ShedLock's {@code KeepAliveLockProvider} never tries again after a
   * failure.
   */
  boolean extend(Duration atMost, Duration atLeast) {
    Duration start = LeasePlan.now();
    // The lease includes the minimum, so that the minimum outlives this process.
    Duration ttl = max(ttlFor(atMost), atLeast);
    try {
      while (plan.releaseAt().compareTo(LeasePlan.now()) > 0) {
        Renewal renewal = renew(ttl);
        if (renewal != Renewal.UNANSWERED) {
          return renewal == Renewal.CONFIRMED
              && plan.extend(start.plus(atMost), start.plus(atLeast));
        }
        Thread.sleep(RETRY_MS);
      }
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    } catch (TicketlockException | IllegalStateException error) {
      log.warn("failed to extend its lock: " + error.getMessage());
    }
    return false;
  }

  /**
   * Reports the end of the task, and waits for the release of the lock. If {@code lockAtLeastFor}
   * has not passed yet, the lock is released later, and this method returns at once.
   *
   * <p>Never throws, because that would hide the result of the task. A thread that is interrupted
   * still waits for the release.
   */
  void endTask() {
    boolean isReleaseDue = plan.endTask();
    if (!isReleaseDue) {
      return;
    }
    Boolean isLost =
        await(wasLost.copy().completeOnTimeout(null, RELEASE_WAIT_MS, TimeUnit.MILLISECONDS));
    if (isLost == null) {
      log.warn(
          "finished, but no server acknowledged the release of its lock; retrying until the client"
              + " is closed");
    } else if (isLost) {
      log.warn("finished, but its lock was no longer held");
    }
  }

  /**
   * In a ForkJoinPool, a future's own wait runs other tasks. A condition lets the pool add a thread
   * instead.
   */
  private static <T> T await(CompletableFuture<T> future) {
    ReentrantLock guard = new ReentrantLock();
    Condition done = guard.newCondition();
    future.thenRun(() -> {
      guard.lock();
      done.signal();
      guard.unlock();
    });

    guard.lock();
    try {
      while (!future.isDone()) {
        done.awaitUninterruptibly();
      }
    } finally {
      guard.unlock();
    }
    return future.join();
  }

  private void keep() {
    try {
      wasLost.complete(!(renewUntilRelease() && release()));
    } catch (TicketlockException | IllegalStateException | InterruptedException error) {
      log.warn(
          "can no longer renew or release its lock, which stays held until the lease expires: "
              + error.getMessage());
    } finally {
      wasLost.complete(false);
    }
  }

  /** Returns false if the lock is lost before its release is due. */
  private boolean renewUntilRelease() throws InterruptedException {
    boolean hasWarned = false;
    Step step = plan.awaitStep();
    while (step == Step.RENEW) {
      Renewal renewal = Renewal.UNANSWERED;
      String problem = "no server responded in time";
      try {
        renewal = renew(ttlFor(plan.releaseAt().minus(LeasePlan.now())));
      } catch (TicketlockException error) {
        // For example, a refused access token can be replaced before the lease ends.
        problem = error.getMessage();
      }
      if (renewal == Renewal.LOST) {
        log.warn("is no longer protected: its lock was lost");
        return false;
      }
      if (renewal == Renewal.UNANSWERED) {
        if (!hasWarned) {
          log.warnWithoutBlocking(
              "will lose its lock when the lease expires, unless a renewal succeeds: " + problem);
        }
        Thread.sleep(RETRY_MS);
      }
      hasWarned = renewal == Renewal.UNANSWERED;
      step = plan.awaitStep();
    }
    if (step == Step.RELEASE_OVERDUE) {
      log.warnWithoutBlocking("is no longer protected: it exceeded lockAtMostFor");
    }
    return true;
  }

  /**
   * Returns false if the lock had ended. It outlasts an outage, because a server that restarts
   * gives the lock a full new lease.
   */
  private boolean release() throws InterruptedException {
    while (true) {
      try {
        return client.unlockToken(key, token);
      } catch (TicketlockException error) {
        if (!isTransient(error)) {
          throw error;
        }
        Thread.sleep(RETRY_MS);
      }
    }
  }

  /** Asks for this lease, or for a shorter one if the server refuses it. */
  private Renewal renew(Duration wanted) {
    Duration ttl = wanted;
    while (true) {
      Duration sent = LeasePlan.now();
      try {
        if (client.renew(key, token, ttl).isZero()) {
          // The result is also zero if the response took as long as the lease.
          boolean wasQuick = LeasePlan.now().minus(sent).compareTo(ttl.dividedBy(2)) < 0;
          return wasQuick ? Renewal.LOST : Renewal.UNANSWERED;
        }
        plan.confirm(sent, ttl);
        return Renewal.CONFIRMED;
      } catch (TicketlockException error) {
        if (isTransient(error)) {
          return Renewal.UNANSWERED;
        }
        ttl = shorterOrThrow(ttl, error);
      }
    }
  }

  private Duration ttlFor(Duration timeLeft) {
    return max(TTL_MIN, timeLeft.compareTo(ttlMax) < 0 ? timeLeft : ttlMax);
  }

  /**
   * Returns the lease to try after a refusal. The error does not contain the server's limit, and an
   * operator can change it.
   */
  private static Duration shorterOrThrow(Duration ttl, TicketlockException error) {
    if (!error.reason().equals("INVALID_TTL") || ttl.compareTo(TTL_MIN) <= 0) {
      throw error;
    }
    return ttl.compareTo(USUAL_TTL_MAX) > 0 ? USUAL_TTL_MAX : max(TTL_MIN, ttl.dividedBy(2));
  }

  private static boolean isTransient(TicketlockException error) {
    return error instanceof UnavailableException || error.retryAfter().isPresent();
  }

  private static Duration timeUntil(Instant time) {
    return max(Duration.ZERO, Duration.between(ClockProvider.now(), time));
  }

  private static Duration max(Duration first, Duration second) {
    return first.compareTo(second) > 0 ? first : second;
  }
}
