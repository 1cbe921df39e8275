package io.ticketlock.spring;

import io.ticketlock.Client;
import java.time.Duration;
import java.util.List;
import java.util.function.Supplier;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.context.ApplicationListener;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.core.task.TaskExecutor;
import org.springframework.scheduling.concurrent.ExecutorConfigurationSupport;
import org.springframework.scheduling.config.ScheduledTask;
import org.springframework.scheduling.config.ScheduledTaskHolder;
import org.springframework.scheduling.config.Task;
import org.springframework.scheduling.config.TaskExecutionOutcome;

/**
 * Delays the shutdown until scheduled tasks have finished, which Spring does not do for virtual
 * threads. It never interrupts a task or releases its lock.
 */
final class TaskShutdown implements SmartLifecycle, ApplicationListener<ContextClosedEvent> {
  /** Waits for the tasks of an optional library. */
  interface Step {
    void await(Supplier<Duration> timeLeft);
  }

  private static final System.Logger LOG = System.getLogger("io.ticketlock");
  private static final Duration POLL_INTERVAL = Duration.ofMillis(50);

  private final ConfigurableApplicationContext context;
  private final Duration timeout;
  private volatile boolean isRunning;

  /** The {@link System#nanoTime} at which the context began to close, or null before that. */
  private volatile Long closedAt;

  TaskShutdown(ConfigurableApplicationContext context, Duration timeout) {
    this.context = context;
    this.timeout = timeout;
  }

  /** Stops after the web server and the schedulers, but before the connections that tasks use. */
  @Override
  public int getPhase() {
    return ExecutorConfigurationSupport.DEFAULT_PHASE - 1;
  }

  @Override
  public void start() {
    isRunning = true;
  }

  @Override
  public boolean isRunning() {
    return isRunning;
  }

  @Override
  public void onApplicationEvent(ContextClosedEvent event) {
    // The events of child contexts arrive here too.
    if (event.getApplicationContext() == context) {
      closedAt = System.nanoTime();
    }
  }

  /** With an asynchronous multicaster, the event could otherwise arrive after {@link #stop}. */
  @Override
  public boolean supportsAsyncExecution() {
    return false;
  }

  @Override
  public void stop() {
    isRunning = false;
    // A context that is only stopped or paused can start again.
    if (closedAt == null) {
      return;
    }

    closeClientsAfterExecutors();
    for (Step step : context.getBeanProvider(Step.class)) {
      step.await(this::timeLeft);
    }
    awaitScheduledTasks();
  }

  /** An executor can be configured to wait for its tasks when it is destroyed. */
  private void closeClientsAfterExecutors() {
    ConfigurableListableBeanFactory beans = context.getBeanFactory();
    for (String client : beans.getBeanNamesForType(Client.class, false, false)) {
      for (String executor : beans.getBeanNamesForType(TaskExecutor.class, false, false)) {
        beans.registerDependentBean(client, executor);
      }
    }
  }

  private void awaitScheduledTasks() {
    try {
      while (!runningTasks().isEmpty() && timeLeft().isPositive()) {
        Thread.sleep(POLL_INTERVAL);
      }
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    }

    for (Task task : runningTasks()) {
      LOG.log(
          System.Logger.Level.WARNING,
          "stopped waiting for scheduled task "
              + task
              + "; to give it more time, raise ticketlock.shutdown-timeout");
    }
  }

  /** If the runs of a task overlap, Spring only remembers the last one that started or finished. */
  private List<Task> runningTasks() {
    return context.getBeansOfType(ScheduledTaskHolder.class, false, false).values().stream()
        .flatMap(holder -> holder.getScheduledTasks().stream())
        .map(ScheduledTask::getTask)
        .filter(
            task -> task.getLastExecutionOutcome().status() == TaskExecutionOutcome.Status.STARTED)
        .toList();
  }

  private Duration timeLeft() {
    return timeout.minusNanos(System.nanoTime() - closedAt);
  }
}
