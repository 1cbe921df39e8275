// The two kinds of time. Leases count in real time. The patience with a server only counts the time in which this program could run.

import { uptime } from "node:os";
import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";

/** Time in which the program could run is measured in steps of this length. A step that takes longer counts no more. */
export const STEP_MS = 200;
/** The maximum error of `clock` after a sleep of the machine. */
export const CLOCK_MS = 10;

const bootOffset = uptime() * 1000 - performance.now();
let wallOffset = Date.now() - performance.now();
let sleptMs = 0;

/** Returns the real time in milliseconds. Leases also end while the machine sleeps, so this clock does not stop then. */
export function clock(): number {
  const now = performance.now();
  // The uptime includes sleep, but is slow to read. It is only needed if the time of day has jumped, as it does after each sleep.
  const offset = Date.now() - now;
  if (Math.abs(offset - wallOffset) > CLOCK_MS / 2) {
    wallOffset = offset;
    sleptMs = Math.max(
      sleptMs,
      uptime() * 1000 - performance.now() - bootOffset,
    );
  }
  return now + sleptMs;
}

/** Calls `action` when the program has been able to run for this time, and lets the process end. Returns a function that cancels it. */
export function afterRunning(
  milliseconds: number,
  action: () => void,
): () => void {
  let timer: NodeJS.Timeout;
  const step = (leftMs: number): void => {
    if (leftMs > STEP_MS) {
      timer = setTimeout(() => step(leftMs - STEP_MS), STEP_MS);
    } else {
      timer = setTimeout(action, leftMs);
    }
    timer.unref();
  };
  step(milliseconds);
  return () => clearTimeout(timer);
}

/** A pause that lets the process end. The signal ends it early, without an error. */
export function sleep(
  milliseconds: number,
  signal?: AbortSignal,
): Promise<void> {
  if (signal?.aborted) {
    return Promise.resolve();
  }
  return new Promise((resolve) => {
    const end = (): void => {
      cancelTimeout();
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const cancelTimeout = afterRunning(milliseconds, end);
    signal?.addEventListener("abort", end);
  });
}
