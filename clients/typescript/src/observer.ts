// The `observer` option: the public `Observation` type, and the wrapper that keeps the observer's errors away from the locks.
//
// reports.ts decides when to call it.

import { inspect } from "node:util";

import { clock } from "./clock.js";
import type { Holder } from "./info.js";
import { wrongType } from "./options.js";

/** The minimum interval between warnings about a failing observer. */
const WARNING_INTERVAL_MS = 60_000;

/**
 * One event in the life of a lock request, as passed to the client's `observer`.
 *
 * Each request reports `waiting`, then either `granted` or `refused`. A granted lock later reports `released` or `lost`, once your code
 * unlocks it or its callback exits. A lock that you hand over reports neither.
 */
export interface Observation {
  readonly kind: "waiting" | "granted" | "refused" | "released" | "lost";
  readonly key: string;
  /** 0 if the lock has not been granted. */
  readonly fencingToken: number;
  /** The time from the start of the call until the grant or refusal. 0 for `waiting`. */
  readonly waitedMs: number;
  /** For `released` and `lost`: the time from the grant until the unlock call or the loss. Otherwise 0. */
  readonly heldMs: number;
  /**
   * A short constant that is suitable as a metric label. Empty for `waiting` and `granted`.
   *
   * - `refused`: the error's `reason`, such as `WAIT_TIMEOUT`. An aborted signal gives `CANCELLED`, or `WAIT_TIMEOUT` if it comes from
   *   `AbortSignal.timeout`.
   * - `released`: `SUCCESS`, `FAILURE`, or `UNSPECIFIED` for an unlock without an outcome.
   * - `lost`: the reason for the loss, such as `EXPIRED`.
   */
  readonly result: string;
  /**
   * For `granted` and `refused`: the holder that the request waited for, if any, as last reported by the server. Its owner and metadata
   * are empty if this client lacks permission to inspect the key.
   */
  readonly blocker: Holder | undefined;
  /**
   * Initially empty. For `waiting`, the entries that you add before returning become part of the request's metadata, so you can use this
   * as an OpenTelemetry carrier. The call's own `metadata` takes precedence. The client drops all your entries if one is not a string, or
   * if the total exceeds 1 KiB or the server's limit.
   */
  readonly metadata: Record<string, string>;
}

export class Observer {
  private readonly observe: (observation: Observation) => unknown;
  private warnedAt = -Infinity;

  constructor(observe: (observation: Observation) => unknown) {
    if (typeof observe !== "function") {
      throw wrongType("observer", observe, "a function");
    }
    this.observe = observe;
  }

  /** Calls the application's function. Never throws, and never waits for a promise that the function returns. */
  notify(observation: Observation): void {
    const { observe } = this;
    try {
      const result = observe(observation);
      if (result !== undefined) {
        Promise.resolve(result).catch((error: unknown) => this.warn(error));
      }
    } catch (error) {
      this.warn(error);
    }
  }

  private warn(error: unknown): void {
    const now = clock();
    if (now >= this.warnedAt + WARNING_INTERVAL_MS) {
      this.warnedAt = now;
      process.emitWarning(
        "the observer failed; locks are not affected, and this warning appears at most once a minute",
        { code: "TICKETLOCK_OBSERVER", detail: inspect(error) },
      );
    }
  }
}
