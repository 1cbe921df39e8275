// Measures the times in which this program could not run, such as a blocked event loop or a stopped process, by how late a timer is.
// A stall can begin before the timer is due, so the results are lower bounds. All times are those of `clock`.

/** A timer that is less late shows no stall. */
const STALL_MIN_MS = 30;
/** Bound: remembered stalls. */
const STALLS_MAX = 16;
/** The part of a lease that a stall must cover to explain its end. A shorter one leaves enough time for a renewal. */
const LEASE_PART = 1 / 3;

interface Period {
  start: number;
  end: number;
}

export class Stalls {
  private readonly recent: Period[] = [];
  private dueAt = Infinity;

  /** Call this when the timer is set, and with `Infinity` when it has run. */
  expectTimer(dueAt: number, now: number): void {
    if (now - this.dueAt >= STALL_MIN_MS) {
      this.recent.push({ start: this.dueAt, end: now });
      if (this.recent.length > STALLS_MAX) {
        this.recent.shift();
      }
    }
    this.dueAt = dueAt;
  }

  /** Returns the length of a stall that explains the end of this lease, if there is one. */
  during(lease: Period, now: number): number | undefined {
    // Directly after a stall, other code can run before the timer.
    const current = { start: this.dueAt, end: now };
    for (const { start, end } of [current, ...this.recent]) {
      const overlapMs = Math.min(end, lease.end) - Math.max(start, lease.start);
      if (overlapMs >= (lease.end - lease.start) * LEASE_PART) {
        return end - start;
      }
    }
    return undefined;
  }
}
