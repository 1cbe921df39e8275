// Decides when the client keeps the process alive. Its sockets and timers do not, so a script that forgets a lock ends.

import { getEventListeners } from "node:events";
import { setTimeout as delay } from "node:timers/promises";

/** Listeners can be removed without notice, so they are counted at this interval. */
const CHECK_MS = 250;

/** A pause that lets the process end. */
export function sleep(milliseconds: number): Promise<void> {
  return delay(Math.max(0, milliseconds), undefined, { ref: false });
}

/** Keeps the process alive until the work has ended. */
export function keepAlive<T>(work: Promise<T>): Promise<T> {
  const timer = setInterval(() => undefined, 60_000);
  return work.finally(() => clearInterval(timer));
}

/** Keeps the process alive until the work has ended, or the time is over. Returns true in the first case. */
export function endsWithin(work: Promise<unknown>, milliseconds: number): Promise<boolean> {
  return new Promise((resolve, reject) => {
    // Node.js would replace a longer time with 1 ms.
    const timer = setTimeout(() => resolve(false), Math.min(milliseconds, 2 ** 31 - 1));
    work.finally(() => clearTimeout(timer)).then(() => resolve(true), reject);
  });
}

/** Keeps the process alive while the signal has listeners. Returns a function that ends this. */
export function keepAliveForListeners(signal: AbortSignal): () => void {
  let timer: NodeJS.Timeout | undefined;
  let isOver = false;
  const check = () => {
    clearTimeout(timer);
    timer = !isOver && getEventListeners(signal, "abort").length > 0 ? setTimeout(check, CHECK_MS) : undefined;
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
