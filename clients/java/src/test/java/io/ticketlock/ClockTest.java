package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.OptionalLong;
import org.junit.jupiter.api.Test;

/**
 * Goal: leases count the sleep of the machine, but not changes of the time of day, and long
 * durations do not overflow.
 */
class ClockTest {
  private static final long SECOND = 1_000_000_000;
  private static final long DAY_START = 1_000_000_000 * SECOND;

  private long awake = 5 * SECOND;
  private long slept;
  private long adjusted;
  private int uptimeReads;

  @Test
  void onlySleepIsAdded() {
    Clock clock =
        new Clock(
            () -> awake,
            () -> DAY_START + awake + slept + adjusted,
            () -> {
              uptimeReads++;
              return OptionalLong.of(700 * SECOND + awake + slept);
            });
    long start = clock.read();
    int reads = uptimeReads;
    awake += 10 * SECOND;
    assertEquals(10 * SECOND, clock.read() - start);
    assertEquals(reads, uptimeReads);
    slept += 100 * SECOND;
    assertEquals(110 * SECOND, clock.read() - start);
    for (long change : new long[] {3_600 * SECOND, -7_200 * SECOND}) {
      adjusted += change;
      assertEquals(110 * SECOND, clock.read() - start);
    }
  }

  @Test
  void withoutAnUptimeOnlyTheTimeAwakeCounts() {
    Clock clock = new Clock(() -> awake, () -> DAY_START + awake + slept, OptionalLong::empty);
    long start = clock.read();
    awake += 10 * SECOND;
    slept += 100 * SECOND;
    assertEquals(10 * SECOND, clock.read() - start);
  }

  @Test
  void aSumEndsAtNever() {
    assertEquals(3, Clock.after(1, 2));
    assertEquals(-1, Clock.after(1, -2));
    assertEquals(Clock.NEVER, Clock.after(2, Clock.NEVER - 1));
    assertEquals(Clock.NEVER, Clock.after(Clock.NEVER, SECOND));
  }

  @Test
  void durationsAreLimitedToTheRangeOfALong() {
    checkNanos(1_500_000_000, Duration.ofMillis(1_500));
    checkNanos(-1_500_000_000, Duration.ofMillis(-1_500));
    checkNanos(Clock.NEVER, Duration.ofNanos(Long.MAX_VALUE).plusNanos(1));
    checkNanos(Clock.NEVER, ChronoUnit.FOREVER.getDuration());
    checkNanos(Long.MIN_VALUE, Duration.ofSeconds(Long.MIN_VALUE));
  }

  private static void checkNanos(long expected, Duration duration) {
    assertEquals(expected, Clock.nanos(duration));
    assertEquals(expected, Messages.nanos(Messages.toProto(duration)));
  }
}
