package io.ticketlock.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import io.ticketlock.Client;
import java.time.Duration;
import java.time.Instant;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.task.TaskSchedulingAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;

/**
 * Goal: the shutdown waits for running tasks, but only for a limited time, and never releases their
 * locks. Needs a server in TICKETLOCK_ENDPOINT.
 */
class ShutdownIT {
  /** Runs its work once, as a scheduled task. */
  @EnableScheduling
  static class Schedule {
    final CompletableFuture<Runnable> work = new CompletableFuture<>();

    /**
     * Creates the scheduler before the client, so that Spring would destroy it after the client.
     */
    Schedule(TaskScheduler scheduler) {}

    @Scheduled(initialDelay = 0)
    void run() {
      work.join().run();
    }
  }

  private final String key = UUID.randomUUID().toString();
  private final CompletableFuture<Void> started = new CompletableFuture<>();
  private final CompletableFuture<Void> mayFinish = new CompletableFuture<>();
  private final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withConfiguration(
              AutoConfigurations.of(
                  TicketlockAutoConfiguration.class, TaskSchedulingAutoConfiguration.class))
          .withPropertyValues(
              "spring.threads.virtual.enabled=true", "ticketlock.shutdown-timeout=10m");

  @AutoClose private final Client other = new Client();

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void aScheduledShedLockTaskFinishes(boolean isVirtual) {
    runner
        .withPropertyValues("spring.threads.virtual.enabled=" + isVirtual)
        .withBean(Schedule.class)
        .run(context -> {
          context.getBean(Schedule.class).work.complete(shedLockTask(context));
          checkThatClosingWaits(context);
        });
  }

  @Test
  void aShedLockTaskOnAnyThreadFinishes() {
    runner.run(context -> {
      Thread.startVirtualThread(shedLockTask(context));
      checkThatClosingWaits(context);
    });
  }

  @Test
  void aScheduledTaskThatUsesTheClientFinishes() {
    runner
        .withBean(Schedule.class)
        .run(context -> {
          Client client = context.getBean(Client.class);
          var task =
              new FutureTask<>(() ->
                  client.run(
                      key,
                      lock -> {
                        work();
                        return lock.isStopRequested();
                      }));
          context.getBean(Schedule.class).work.complete(task);
          checkThatClosingWaits(context);
          assertThat(task.get()).isFalse();
        });
  }

  @Test
  void theClientOutlivesASchedulerThatWaitsLonger() {
    runner
        .withPropertyValues(
            "ticketlock.shutdown-timeout=0",
            "spring.task.scheduling.shutdown.await-termination=true",
            "spring.task.scheduling.shutdown.await-termination-period=10m")
        .withBean(Schedule.class)
        .run(context -> {
          context.getBean(Schedule.class).work.complete(shedLockTask(context));
          checkThatClosingWaits(context);
        });
  }

  @Test
  void aTaskThatOutlastsTheTimeoutKeepsItsLock() {
    runner
        .withPropertyValues("ticketlock.shutdown-timeout=200ms")
        .withBean(Schedule.class)
        .run(context -> {
          context.getBean(Schedule.class).work.complete(shedLockTask(context));
          started.join();
          context.close();
          assertThat(other.tryLock(key)).isNull();
          mayFinish.complete(null);
        });
  }

  @Test
  void closingAChildContextDoesNotStopTasks() {
    runner.run(context -> {
      try (var child = new AnnotationConfigApplicationContext()) {
        child.setParent(context.getSourceApplicationContext());
        child.refresh();
      }
      context.stop();
      context.start();

      mayFinish.complete(null);
      shedLockTask(context).run();
      assertThat(started).isDone();
    });
  }

  private void checkThatClosingWaits(ConfigurableApplicationContext context) throws Exception {
    started.join();
    Future<Void> closed = closeInBackground(context);
    assertThat(closed).isNotDone();
    assertThat(other.tryLock(key)).isNull();

    mayFinish.complete(null);
    closed.get();
    assertThat(other.get(key).getHoldersList()).isEmpty();
  }

  /** Returns once the closing thread has either finished or begun a timed wait. */
  private static Future<Void> closeInBackground(ConfigurableApplicationContext context) {
    FutureTask<Void> closed = new FutureTask<>(context::close, null);
    Thread thread = Thread.ofPlatform().daemon().start(closed);
    await()
        .atMost(Duration.ofMinutes(1))
        .until(() -> closed.isDone() || thread.getState() == Thread.State.TIMED_WAITING);
    return closed;
  }

  private Runnable shedLockTask(ApplicationContext context) {
    var executor = new DefaultLockingTaskExecutor(context.getBean(LockProvider.class));
    var task = new LockConfiguration(Instant.now(), key, Duration.ofMinutes(10), Duration.ZERO);
    return () -> executor.executeWithLock((Runnable) this::work, task);
  }

  private void work() {
    started.complete(null);
    mayFinish.join();
  }
}
