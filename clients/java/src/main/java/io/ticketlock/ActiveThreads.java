package io.ticketlock;

import java.lang.management.ManagementFactory;
import java.lang.management.ThreadInfo;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/**
 * Finds the platform threads that may be inside {@link Thread#interrupt}, so that {@link
 * InterruptWatch} has few stacks to read. It leaves out threads that wait or are blocked in I/O.
 */
final class ActiveThreads {
  /**
   * Up to this many threads are not checked for I/O. That check pauses all threads at a safepoint,
   * whereas reading a stack only pauses its own thread.
   */
  private static final int UNCHECKED_MAX = 16;

  /** A runtime built with jlink can lack this module. */
  private static final boolean HAS_MANAGEMENT =
      ModuleLayer.boot().findModule("java.management").isPresent();

  private ActiveThreads() {}

  static List<Thread> find() {
    List<Thread> active = new ArrayList<>();
    for (Thread thread : platformThreads()) {
      Thread.State state = thread.getState();
      if (state == Thread.State.RUNNABLE || state == Thread.State.BLOCKED) {
        active.add(thread);
      }
    }

    // A thread that is blocked in I/O also has the state RUNNABLE.
    if (active.size() > UNCHECKED_MAX && HAS_MANAGEMENT) {
      Set<Long> inIo = idsInIo(active);
      active.removeIf(thread -> inIo.contains(thread.threadId()));
    }
    return active;
  }

  private static Thread[] platformThreads() {
    ThreadGroup root = Thread.currentThread().getThreadGroup();
    while (root.getParent() != null) {
      root = root.getParent();
    }
    // The margin is for threads that start in the meantime.
    Thread[] threads = new Thread[2 * root.activeCount()];
    return Arrays.copyOf(threads, root.enumerate(threads));
  }

  /** Reads only the top frame of each thread. */
  private static Set<Long> idsInIo(List<Thread> threads) {
    long[] ids = threads.stream().mapToLong(Thread::threadId).toArray();
    Set<Long> inIo = new HashSet<>();
    for (ThreadInfo info : ManagementFactory.getThreadMXBean().getThreadInfo(ids, 1)) {
      // A thread that has exited has no info.
      if (info != null && Arrays.stream(info.getStackTrace()).anyMatch(ActiveThreads::isIo)) {
        inIo.add(info.getThreadId());
      }
    }
    return inIo;
  }

  /** Any native method counts as I/O, except in the packages that an interrupt passes through. */
  private static boolean isIo(StackTraceElement frame) {
    String type = frame.getClassName();
    return frame.isNativeMethod()
        && !type.startsWith("java.lang.")
        && !type.startsWith("jdk.internal.");
  }
}
