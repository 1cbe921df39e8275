package io.ticketlock;

import java.util.stream.Stream;

/**
 * Detects that the JVM is shutting down. It uses no shutdown hook, which would keep the
 * application's class loader alive and could start later than the application's own hooks.
 */
final class JvmShutdown {
  /** True once a security manager has denied the check, so that it sees only one attempt. */
  private static volatile boolean isDenied;

  private JvmShutdown() {}

  /**
   * True once the JVM has begun to run its shutdown hooks. Always false if a security manager
   * denies the {@code shutdownHooks} permission.
   */
  static boolean hasBegun() {
    if (isDenied) {
      return false;
    }
    try {
      // This removes nothing, because a hook's thread does not run before the shutdown.
      Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
      return false;
    } catch (IllegalStateException shutdownInProgress) {
      return true;
    } catch (SecurityException denied) {
      isDenied = true;
      return false;
    }
  }

  /** True if the thread is inside {@link System#exit}, from which it will not return. */
  static boolean isExiting(Thread thread) {
    if (!hasBegun()) {
      return false;
    }
    try {
      return Stream.of(thread.getStackTrace())
          .anyMatch(frame ->
              frame.getClassName().equals("java.lang.Shutdown")
                  && frame.getMethodName().equals("exit"));
    } catch (SecurityException denied) {
      return false;
    }
  }
}
