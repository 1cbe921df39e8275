// Combines everything that can cancel a `run`, `runMany` or `lead` call from outside: the caller's signal, the signals of enclosing
// callbacks, and `close`.

import { closed } from "../errors.js";
import { enclosingSignals } from "../scopes.js";

/** Why a call was cancelled. */
interface Cause {
  reason: "CANCELLED" | "CLOSED";
  /** The abort reason for the callback's signal. If the callback has not started, the call throws this error. */
  error: unknown;
}

/** True if a callback that threw `error` was cancelled, by `signal` or by any other abort signal. */
export function isCancellation(
  error: unknown,
  signal: AbortSignal | undefined,
): boolean {
  const name = (error as Error | undefined)?.name;
  return (
    name === "AbortError" || name === "TimeoutError" || Boolean(signal?.aborted)
  );
}

export class Cancellation {
  /** The first cause of cancellation, if any. */
  cause: Cause | undefined;
  /** True if a signal was aborted, so the caller expects a result soon. Closing the client does not set it. */
  isUrgent = false;
  /** Called on every cancellation, always with the first cause. Each stage of the call installs its own handler. */
  onCause: ((cause: Cause) => void) | undefined;
  private readonly unsubscribes: (() => void)[] = [];
  private disposal: Promise<void> | undefined;
  private onDisposed: (() => void) | undefined;

  constructor(signal: AbortSignal | undefined) {
    if (signal) {
      this.follow(signal, () => signal.reason);
    }
    for (const enclosing of enclosingSignals()) {
      this.follow(enclosing, () => stoppedByEnclosingWork(enclosing.reason));
    }
  }

  onClientClosed(): void {
    this.cause ??= { reason: "CLOSED", error: closed() };
    this.onCause?.(this.cause);
  }

  throwIfCancelled(): void {
    if (this.cause) {
      throw this.cause.error;
    }
  }

  /** Resolves when the call has finished. */
  disposed(): Promise<void> {
    this.disposal ??= new Promise((resolve) => {
      this.onDisposed = resolve;
    });
    return this.disposal;
  }

  /** Unsubscribes from the signals and resolves `disposed`. Call this when the call has finished. */
  dispose(): void {
    for (const unsubscribe of this.unsubscribes) {
      unsubscribe();
    }
    this.onDisposed?.();
  }

  private follow(signal: AbortSignal, toError: () => unknown): void {
    const cancel = (): void => {
      this.isUrgent = true;
      this.cause ??= { reason: "CANCELLED", error: toError() };
      this.onCause?.(this.cause);
    };
    if (signal.aborted) {
      cancel();
    } else {
      this.unsubscribes.push(subscribe(signal, cancel));
    }
  }
}

/**
 * Wraps an enclosing callback's abort reason in an `AbortError`. The reason may be the loss of another lock, which the caller must not
 * mistake for the loss of its own.
 */
function stoppedByEnclosingWork(cause: unknown): Error {
  const error = new DOMException(
    "the enclosing callback was cancelled",
    "AbortError",
  );
  return Object.assign(error, { cause });
}

/**
 * The calls that are subscribed to one signal. They share a listener, because Node.js warns about more than ten listeners and scans them on
 * every add and remove.
 */
class Subscribers {
  readonly callbacks = new Set<() => void>();
  readonly listener = (): void => {
    for (const callback of this.callbacks) {
      callback();
    }
  };
}

const subscribersBySignal = new WeakMap<AbortSignal, Subscribers>();

/** Calls `callback` when `signal` is aborted. Returns a function that unsubscribes. */
function subscribe(signal: AbortSignal, callback: () => void): () => void {
  const subscribers = subscribersBySignal.get(signal) ?? new Subscribers();
  const { callbacks, listener } = subscribers;
  if (callbacks.size === 0) {
    subscribersBySignal.set(signal, subscribers);
    signal.addEventListener("abort", listener);
  }
  callbacks.add(callback);

  return () => {
    callbacks.delete(callback);
    if (callbacks.size === 0) {
      signal.removeEventListener("abort", listener);
    }
  };
}
