package io.ticketlock;

/** Measures for how much of the session's run time a server has owed an answer. */
final class Stopwatch {
  private long startedAt = Clock.NEVER;

  /** The first reading starts the watch. */
  long read(long runTime) {
    if (startedAt == Clock.NEVER) {
      startedAt = runTime;
    }
    return runTime - startedAt;
  }

  /** The next reading starts the watch again. */
  void reset() {
    startedAt = Clock.NEVER;
  }
}
