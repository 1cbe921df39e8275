package io.ticketlock.shedlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketlock.Client;
import io.ticketlock.LockOptions;
import io.ticketlock.NotAcquiredException;
import io.ticketlock.TicketlockException;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockAssert;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.KeepAliveLockProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/**
 * Goal: with ShedLock itself, tasks keep both time limits, also after an extension. Needs a server
 * in TICKETLOCK_ENDPOINT.
 */
class TicketlockLockProviderIT {
  private static final Duration HOUR = Duration.ofHours(1);
  private static final LockOptions PATIENT = new LockOptions().waitTimeout(Duration.ofSeconds(60));

  private final Client client = new Client();
  private final Client other = new Client();
  private final TicketlockLockProvider provider = new TicketlockLockProvider(client);

  @AfterEach
  void closeClients() {
    client.close();
    other.close();
  }

  @Test
  void aTaskIsSkippedWhileItRunsElsewhere() throws Throwable {
    LockingTaskExecutor elsewhere =
        new DefaultLockingTaskExecutor(new TicketlockLockProvider(other));
    ScheduledExecutorService thread = Executors.newSingleThreadScheduledExecutor();
    run(
        "skipped",
        HOUR,
        Duration.ZERO,
        () -> {
          LockAssert.assertLocked();
          assertTrue(
              thread
                  .submit(() ->
                      new TicketlockLockProvider(other).lock(task("skipped", HOUR, Duration.ZERO)))
                  .get()
                  .isEmpty());
        });
    assertEquals(
        7, elsewhere.executeWithLock(() -> 7, task("skipped", HOUR, Duration.ZERO)).getResult());
    thread.shutdown();
  }

  @Test
  void noWaitRunsAnotherTaskOrFailsInAFullPool() throws Exception {
    ForkJoinPool oneThread =
        new ForkJoinPool(
            1,
            ForkJoinPool.defaultForkJoinWorkerThreadFactory,
            null,
            false,
            1,
            1,
            1,
            null,
            1,
            TimeUnit.MINUTES);
    Future<Boolean> hasRunNext =
        oneThread.submit(() -> {
          Future<Void> next = CompletableFuture.runAsync(() -> {}, oneThread);
          provider.lock(task("pooled", HOUR, Duration.ZERO)).orElseThrow().unlock();
          return next.isDone();
        });
    assertFalse(hasRunNext.get());
    oneThread.shutdown();
  }

  @Test
  void theMinimumOutlivesTheClient() throws Throwable {
    run("minimum", HOUR, HOUR, () -> {});
    run("extended minimum", HOUR, Duration.ZERO, () -> LockExtender.extendActiveLock(HOUR, HOUR));
    client.close();
    assertNull(other.tryLock("minimum"));
    assertTrue(leaseLeft("extended minimum").toMinutes() > 10);
  }

  @Test
  void aShortMinimumEndsBeforeTheLease() throws Throwable {
    run(
        "short minimum",
        HOUR,
        Duration.ZERO,
        () -> LockExtender.extendActiveLock(HOUR, Duration.ofMillis(500)));
    assertNotNull(
        other.lock("short minimum", new LockOptions().waitTimeout(Duration.ofSeconds(20))));
  }

  @Test
  void timesAboveTheLongestLeaseGetThatLease() throws Throwable {
    Duration month = Duration.ofDays(30);
    run("month", month, Duration.ZERO, () -> assertTrue(leaseLeft("month").toHours() >= 23));
    run("month", HOUR, Duration.ZERO, () -> LockExtender.extendActiveLock(month, month));
    assertTrue(leaseLeft("month").toHours() >= 23);
  }

  @Test
  void aTaskKeepsItsLockAndItsResultIfTheClientIsClosed() throws Throwable {
    LockingTaskExecutor.TaskWithResult<Integer> work =
        () -> {
          client.close();
          assertNull(other.tryLock("closed"));
          assertThrows(
              LockExtender.LockCanNotBeExtendedException.class,
              () -> LockExtender.extendActiveLock(HOUR, Duration.ZERO));
          return 7;
        };
    assertEquals(
        7,
        new DefaultLockingTaskExecutor(provider)
            .executeWithLock(work, task("closed", HOUR, Duration.ZERO))
            .getResult());
    assertTrue(leaseLeft("closed").toMinutes() >= 58);
  }

  @Test
  void anInterruptedTaskReleasesItsLockBeforeTheClientIsClosed() throws Throwable {
    run("interrupted", HOUR, Duration.ZERO, () -> Thread.currentThread().interrupt());
    assertTrue(Thread.interrupted());
    client.close();
    assertNotNull(other.tryLock("interrupted"));
  }

  @Test
  void aShortTtlIsRenewedAndFreesTheLockOfANodeThatIsGone() throws InterruptedException {
    assertThrows(
        IllegalArgumentException.class, () -> new TicketlockLockProvider(client, Duration.ZERO));
    new TicketlockLockProvider(client, Duration.ofSeconds(8))
        .lock(task("short ttl", HOUR, Duration.ZERO))
        .orElseThrow();
    assertThrows(
        NotAcquiredException.class,
        () -> other.lock("short ttl", new LockOptions().waitTimeout(Duration.ofSeconds(9))));
    client.close();
    assertNotNull(other.lock("short ttl", PATIENT));
  }

  @Test
  void theMinimumOfAnExtensionOutlivesAShortTtl() {
    TicketlockLockProvider quick = new TicketlockLockProvider(client, Duration.ofSeconds(30));
    SimpleLock first = quick.lock(task("long minimum", HOUR, Duration.ZERO)).orElseThrow();
    first.extend(HOUR, HOUR).orElseThrow().unlock();
    client.close();
    assertTrue(leaseLeft("long minimum").toMinutes() >= 58);
  }

  @Test
  void anExtensionOutlivesTheFirstLimit() throws Throwable {
    // The limit counts from the configuration, so the connection has to be there before.
    client.get("extended");
    run(
        "extended",
        Duration.ofSeconds(8),
        Duration.ZERO,
        () -> {
          LockExtender.extendActiveLock(HOUR, Duration.ZERO);
          assertThrows(
              TicketlockException.class,
              () -> other.lock("extended", new LockOptions().waitTimeout(Duration.ofSeconds(9))));
        });
    assertNotNull(other.tryLock("extended"));
  }

  @Test
  void aTaskThatHangsLosesItsLockAndCannotExtendIt() {
    // The limit counts from the configuration, so the connection has to be there before.
    client.get("hanging");
    assertThrows(
        LockExtender.LockCanNotBeExtendedException.class,
        () ->
            run(
                "hanging",
                Duration.ofSeconds(6),
                Duration.ZERO,
                () -> {
                  other.lock("hanging", PATIENT);
                  LockExtender.extendActiveLock(HOUR, Duration.ZERO);
                }));
    assertEquals(1, other.get("hanging").getHoldersCount());
  }

  @Test
  void aLossDoesNotHideTheErrorOfTheTask() {
    assertThrows(
        ArithmeticException.class,
        () ->
            run(
                "lost",
                HOUR,
                Duration.ZERO,
                () -> {
                  assertTrue(
                      other.unlockToken("lost", other.get("lost").getHolders(0).getFencingToken()));
                  throw new ArithmeticException();
                }));
  }

  @Test
  void anExtensionReplacesTheFirstObject() throws InterruptedException {
    SimpleLock first = provider.lock(task("replaced", HOUR, Duration.ZERO)).orElseThrow();
    SimpleLock second = first.extend(HOUR, Duration.ZERO).orElseThrow();
    assertThrows(IllegalStateException.class, first::unlock);
    assertNull(other.tryLock("replaced"));
    second.unlock();
    assertNotNull(other.tryLock("replaced"));
  }

  @Test
  void theKeepAliveProviderAcceptsThisOne() throws InterruptedException {
    ScheduledExecutorService timers = Executors.newSingleThreadScheduledExecutor();
    SimpleLock lock =
        new KeepAliveLockProvider(provider, timers)
            .lock(task("alive", HOUR, Duration.ZERO))
            .orElseThrow();
    assertFalse(other.get("alive").getHoldersList().isEmpty());
    lock.unlock();
    assertNotNull(other.tryLock("alive"));
    timers.shutdownNow();
  }

  @Test
  void thePrefixIsPartOfTheKey() throws InterruptedException {
    LockConfiguration task = task("prefixed", HOUR, Duration.ZERO);
    SimpleLock lock = new TicketlockLockProvider(client, "jobs/").lock(task).orElseThrow();
    assertNull(other.tryLock("jobs/prefixed"));
    assertNotNull(other.tryLock("prefixed"));
    lock.extend(HOUR, Duration.ZERO).orElseThrow().unlock();
    assertNotNull(other.tryLock("jobs/prefixed"));
  }

  @Test
  void aShutdownSkipsNewTasksAndWaitsForRunningOnes() throws InterruptedException {
    SimpleLock running = provider.lock(task("running", HOUR, Duration.ZERO)).orElseThrow();
    assertTrue(provider.lock(task("running", HOUR, Duration.ZERO)).isEmpty());
    assertThrows(TicketlockException.class, () -> provider.lock(task("\0", HOUR, Duration.ZERO)));

    provider.shutdown(Duration.ofMillis(10));
    assertNull(other.tryLock("running"));
    assertTrue(provider.lock(task("late", HOUR, Duration.ZERO)).isEmpty());

    Thread.startVirtualThread(running::unlock);
    provider.shutdown(HOUR);
    assertNotNull(other.tryLock("running"));
  }

  private void run(String name, Duration atMost, Duration atLeast, LockingTaskExecutor.Task work)
      throws Throwable {
    LockingTaskExecutor.TaskWithResult<Void> call =
        () -> {
          work.call();
          return null;
        };
    assertTrue(
        new DefaultLockingTaskExecutor(provider)
            .executeWithLock(call, task(name, atMost, atLeast))
            .wasExecuted());
  }

  private Duration leaseLeft(String name) {
    return Duration.ofSeconds(other.get(name).getHolders(0).getLeaseLeft().getSeconds());
  }

  private static LockConfiguration task(String name, Duration atMost, Duration atLeast) {
    return new LockConfiguration(Instant.now(), name, atMost, atLeast);
  }
}
