// Combines all that ends a call of `run`, `runMany` or `lead` from outside: the caller's signal, the signals of enclosing work, and `close`.
//
// It does not use `AbortSignal.any`. In Node.js 20, that keeps memory for each call as long as one of its signals lives, and lets the
// garbage collector remove an `AbortSignal.timeout`, which then never fires.

import { closed } from "../errors.js";
import { enclosingSignals } from "../tasks.js";

/** Why a call has to end. */
interface Cause {
  reason: "CANCELLED" | "CLOSED";
  /** The reason of the work's signal, and the error of a call whose work has not begun. */
  error: unknown;
}

export class Cancellation {
  /** The first of the causes. */
  cause: Cause | undefined;
  /** A signal has fired, so the caller wants its result soon. */
  isUrgent = false;
  /** Called with `cause` after each cause. The current step of the call sets it. */
  onCause: ((cause: Cause) => void) | undefined;
  private readonly unsubscribes: (() => void)[] = [];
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

  /** Waits for the end of the call. Only `close` needs that, and only once. */
  disposed(): Promise<void> {
    return new Promise((resolve) => {
      this.onDisposed = resolve;
    });
  }

  /** Removes all that the signals know of this call. */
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

/** The cause can be the loss of another lock, which the caller must not take for that of its own. */
function stoppedByEnclosingWork(cause: unknown): Error {
  const error = new DOMException(
    "the enclosing callback was cancelled",
    "AbortError",
  );
  return Object.assign(error, { cause });
}

/** The calls that follow one signal. They share a listener, because Node.js warns of more than ten, and searches them for each change. */
class Subscribers {
  readonly callbacks = new Set<() => void>();
  readonly listener = (): void => {
    for (const callback of this.callbacks) {
      callback();
    }
  };
}

const subscribersBySignal = new WeakMap<AbortSignal, Subscribers>();

/** Returns a function that ends the subscription. */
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
