package io.ticketlock;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.DoubleSupplier;

/**
 * Measures leases, in seconds. They also end while the machine sleeps, but {@link System#nanoTime}
 * can stop then. The uptime of Linux includes this time. Reading it is slow, so that only happens
 * if the time of day has jumped. On other systems, the client notices a loss during sleep with its
 * next renewal.
 */
final class Clock {
  static final double NEVER = Double.POSITIVE_INFINITY;
  private static final double UPTIME_RESOLUTION_SECONDS = 0.01;

  /** The time of day has a resolution of 1 ms. */
  private static final double JUMP_SECONDS = 0.003;

  private static final long ORIGIN = System.nanoTime();
  private static final Clock SYSTEM =
      new Clock(
          () -> (System.nanoTime() - ORIGIN) / 1e9,
          () -> System.currentTimeMillis() / 1e3,
          Clock::readUptime);

  /**
   * How long the machine has slept, and how far the time of day was ahead of the monotonic time
   * when that was measured.
   */
  private record Offsets(double slept, double dayAhead) {}

  private final DoubleSupplier monotonic;
  private final DoubleSupplier timeOfDay;

  /** Returns NaN if there is no uptime. */
  private final DoubleSupplier uptime;

  private final double firstUptimeAhead;
  private final AtomicReference<Offsets> offsets = new AtomicReference<>(new Offsets(0, 0));

  Clock(DoubleSupplier monotonic, DoubleSupplier timeOfDay, DoubleSupplier uptime) {
    this.monotonic = monotonic;
    this.timeOfDay = timeOfDay;
    this.uptime = uptime;
    firstUptimeAhead = uptimeAhead();
  }

  static double now() {
    return SYSTEM.read();
  }

  static double seconds(Duration duration) {
    return duration.getSeconds() + duration.getNano() / 1e9;
  }

  static Duration duration(double seconds) {
    return Duration.ofNanos((long) (seconds * 1e9));
  }

  double read() {
    double awake = monotonic.getAsDouble();
    double dayAhead = timeOfDay.getAsDouble() - awake;
    Offsets known = offsets.get();
    if (Math.abs(dayAhead - known.dayAhead()) > JUMP_SECONDS) {
      double slept = uptimeAhead() - firstUptimeAhead + UPTIME_RESOLUTION_SECONDS;
      // Unlike Math.max, this ignores NaN.
      known =
          offsets.updateAndGet(
              old -> new Offsets(slept > old.slept() ? slept : old.slept(), dayAhead));
    }
    return awake + known.slept();
  }

  /**
   * Returns how far the uptime is ahead of the monotonic time. A pause of this thread makes a
   * sample too small, so there are three.
   */
  private double uptimeAhead() {
    double ahead = Double.NEGATIVE_INFINITY;
    for (int sample = 0; sample < 3; sample++) {
      ahead = Math.max(ahead, uptime.getAsDouble() - monotonic.getAsDouble());
    }
    return ahead;
  }

  private static double readUptime() {
    try (InputStream file = new FileInputStream("/proc/uptime")) {
      // Seconds with two decimals, such as "350735.47 234388.90".
      return Double.parseDouble(
          new String(file.readNBytes(64), StandardCharsets.US_ASCII).split(" ")[0]);
    } catch (IOException | NumberFormatException error) {
      return Double.NaN;
    }
  }
}
