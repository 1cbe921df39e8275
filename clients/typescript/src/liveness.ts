// Decides when the client keeps the process alive. Its sockets and timers do not, so a script that forgets a lock ends.

import { getEventListeners } from "node:events";
import { clearTimeout, setInterval, setTimeout } from "node:timers";

import { afterRunning } from "./clock.js";

/** Listeners can be removed without notice, so they are counted at this interval. */
const CHECK_MS = 250;

/** One timer serves all work, because a timer for each lock would be a large part of its cost. */
let anchor: NodeJS.Timeout | undefined;
let unfinished = 0;

/** Keeps the process alive until `endWork` is called. */
export function beginWork(): void {
  unfinished += 1;
  if (unfinished === 1) {
    anchor ??= setInterval(() => undefined, 3_600_000);
    anchor.ref();
  }
}

export function endWork(): void {
  unfinished -= 1;
  if (unfinished === 0) {
    anchor?.unref();
  }
}

/** Keeps the process alive until the work has ended. */
export function keepAlive<T>(work: Promise<T>): Promise<T> {
  beginWork();
  return work.finally(endWork);
}

/** Keeps the process alive until the work has ended, or the time is over. Returns true in the first case. */
export function endsWithin(
  work: Promise<unknown>,
  milliseconds: number,
): Promise<boolean> {
  const ended = new Promise<boolean>((resolve, reject) => {
    const cancelTimeout = afterRunning(milliseconds, () => resolve(false));
    work.finally(cancelTimeout).then(() => resolve(true), reject);
  });
  return keepAlive(ended);
}

/** Keeps the process alive while the signal has listeners. Returns a function that ends this. */
export function keepAliveForListeners(signal: AbortSignal): () => void {
  let timer: NodeJS.Timeout | undefined;
  let isOver = false;
  const check = () => {
    clearTimeout(timer);
    if (!isOver && getEventListeners(signal, "abort").length > 0) {
      // This timer keeps the process alive.
      timer = setTimeout(check, CHECK_MS);
    }
  };
  const add = signal.addEventListener.bind(signal);
  signal.addEventListener = (...parameters: Parameters<typeof add>) => {
    add(...parameters);
    check();
  };
  return () => {
    isOver = true;
    check();
  };
}
