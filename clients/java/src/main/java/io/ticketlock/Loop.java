package io.ticketlock;

import io.grpc.netty.shaded.io.netty.channel.EventLoop;
import io.grpc.netty.shaded.io.netty.channel.EventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.nio.NioEventLoopGroup;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Future;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.LongSupplier;

/**
 * The client's event loop: the single thread that changes its locks and connections. Each turn runs
 * the queued tasks and then one step of the connections, so that the tasks' calls are batched into
 * one message.
 *
 * <p>The same thread does gRPC's I/O. If class loading, a TLS handshake or a busy machine delays
 * the I/O, it also delays the sessions' ticks, so that time does not count against the server.
 *
 * <p>This thread renews the leases, so the client's own code never blocks it: it logs through
 * {@link Log}, and rereads files through {@link Reloader}. gRPC and Netty can still block it, for
 * example by logging, so the {@link Alarm} signals an expired lease without it.
 */
final class Loop {
  /** The maximum number of tasks per turn, so that I/O is not starved. */
  private static final int TASKS_MAX = 1_024;

  final EventLoop events = newEventLoop();
  private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();

  /** True while a turn is scheduled or running. */
  private final AtomicBoolean isBusy = new AtomicBoolean();

  /** Runs one step, and returns when the next one is due. */
  private final LongSupplier step;

  private Future<?> timer;
  private long timerAt = Clock.NEVER;

  Loop(LongSupplier step) {
    this.step = step;
  }

  /**
   * Uses the deprecated {@code NioEventLoopGroup} because applications may use gRPC 1.76, whose
   * Netty lacks the replacement. {@code next} is called through the interface, because only there
   * does it have the same signature in both versions.
   */
  @SuppressWarnings("deprecation")
  private static EventLoop newEventLoop() {
    EventLoopGroup group = new NioEventLoopGroup(1, new DefaultThreadFactory("ticketlock", true));
    return group.next();
  }

  /** Queues a task from any thread. Tasks run sequentially, even after {@link #stop}. */
  void post(Runnable task) {
    tasks.add(task);
    wake();
  }

  /** Posts a task after a delay, which is rounded up to whole milliseconds. */
  Future<?> postLater(long nanos, Runnable task) {
    long millis = TimeUnit.NANOSECONDS.toMillis(nanos);
    if (TimeUnit.MILLISECONDS.toNanos(millis) < nanos) {
      millis++;
    }
    return events.schedule(() -> post(task), millis, TimeUnit.MILLISECONDS);
  }

  /**
   * Stops Netty's thread after a delay. Stopping it keeps the JVM alive for a second, and the delay
   * spares an application that exits right away from that wait.
   */
  void stop() {
    postLater(
        TimeUnit.SECONDS.toNanos(1),
        () -> events.parent().shutdownGracefully(0, 1, TimeUnit.SECONDS));
  }

  private void wake() {
    while (!isBusy.get() && !tasks.isEmpty() && isBusy.compareAndSet(false, true)) {
      try {
        events.execute(this::turn);
        return;
      } catch (RejectedExecutionException stopped) {
        runTasks();
        isBusy.set(false);
      }
    }
  }

  private void turn() {
    try {
      runTasks();
      setTimer(step.getAsLong());
    } catch (RuntimeException | Error error) {
      // For example, the JVM is temporarily out of memory. Netty logs the error. Schedule another
      // turn, because renewals must continue.
      setTimer(Clock.now() + Requests.RETRY_NANOS);
      throw error;
    } finally {
      isBusy.set(false);
      wake();
    }
  }

  private void runTasks() {
    for (int count = 0; count < TASKS_MAX && !tasks.isEmpty(); count++) {
      tasks.remove().run();
    }
  }

  private void setTimer(long deadline) {
    if (deadline < timerAt) {
      if (timer != null) {
        timer.cancel(false);
      }
      timerAt = deadline;
      timer = postLater(deadline - Clock.now(), () -> timerAt = Clock.NEVER);
    }
  }
}
