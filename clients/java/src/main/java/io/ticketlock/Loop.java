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
 * The thread that makes all changes to the locks and connections of a client. It runs the tasks
 * that have arrived, and then one step, so that their calls share a message.
 *
 * <p>The same thread does the I/O of gRPC. So if loading classes, a TLS handshake or a busy machine
 * delays the I/O, it also delays the ticks of the sessions, and that time does not count against
 * the server.
 */
final class Loop {
  /** After this many tasks, the I/O gets its turn. */
  private static final int TASKS_MAX = 1_024;

  final EventLoop events = newEventLoop();
  private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();

  /** True while a turn is scheduled or running. */
  private final AtomicBoolean isBusy = new AtomicBoolean();

  /** Returns the time of the next step. */
  private final LongSupplier step;

  private Future<?> timer;
  private long timerAt = Clock.NEVER;

  Loop(LongSupplier step) {
    this.step = step;
  }

  /**
   * Applications may choose gRPC 1.76, whose Netty lacks the successor of {@code
   * NioEventLoopGroup}. Only the interface's {@code next} has the same signature in both versions.
   */
  @SuppressWarnings("deprecation")
  private static EventLoop newEventLoop() {
    EventLoopGroup group = new NioEventLoopGroup(1, new DefaultThreadFactory("ticketlock", true));
    return group.next();
  }

  static Thread daemon(Runnable task, String name) {
    Thread thread = new Thread(task, name);
    thread.setDaemon(true);
    return thread;
  }

  /** Any thread may call this. Tasks run one after another, also after {@link #stop}. */
  void post(Runnable task) {
    tasks.add(task);
    wake();
  }

  /** Rounds the delay up to whole milliseconds. */
  Future<?> postLater(long nanos, Runnable task) {
    long millis = TimeUnit.NANOSECONDS.toMillis(nanos);
    if (TimeUnit.MILLISECONDS.toNanos(millis) < nanos) {
      millis++;
    }
    return events.schedule(() -> post(task), millis, TimeUnit.MILLISECONDS);
  }

  /**
   * The end of Netty's thread keeps the JVM alive for a second. With this delay, a program that
   * ends now does not notice that.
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
      // For example, the JVM cannot start another thread at the moment. Netty logs it, and the
      // renewals must go on.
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
