package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;

import org.junit.jupiter.api.Test;

/** Goal: leases count the sleep of the machine, but not changes of the time of day. */
class ClockTest {
  private double awake = 5;
  private double slept;
  private double adjusted;
  private int uptimeReads;

  @Test
  void onlySleepIsAdded() {
    Clock clock =
        new Clock(
            () -> awake,
            () -> 1e9 + awake + slept + adjusted,
            () -> {
              uptimeReads++;
              return 700 + awake + slept;
            });
    double start = clock.read();
    int reads = uptimeReads;
    awake += 10;
    assertEquals(10, clock.read() - start, 1e-6);
    assertEquals(reads, uptimeReads);
    slept += 100;
    assertEquals(110, clock.read() - start, 1e-6);
    for (double change : new double[] {3_600, -7_200}) {
      adjusted += change;
      assertEquals(110, clock.read() - start, 1e-6);
    }
  }

  @Test
  void withoutAnUptimeOnlyTheTimeAwakeCounts() {
    Clock clock = new Clock(() -> awake, () -> 1e9 + awake + slept, () -> Double.NaN);
    double start = clock.read();
    awake += 10;
    slept += 100;
    assertEquals(10, clock.read() - start, 1e-6);
  }
}
