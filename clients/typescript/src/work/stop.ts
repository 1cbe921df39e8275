// An attempt's cancellation signal. It aborts the wait for a lock or, once the callback has started, cancels the callback and its nested
// calls.
//
// The signal is aborted when a lock is lost or about to end, when an operator asks a leader to release its lock, and for every cause in
// cancellation.ts.

import { clearTimeout, setTimeout } from "node:timers";

import { LockLost, messageWithKey, TicketlockError } from "../errors.js";
import type { Guard } from "../lock.js";
import { inScope, outsideOfScopes, Scope } from "../scopes.js";
import type { ReleaseRequest } from "../ticket.js";
import type { Plan, Wait } from "./plan.js";

/** Warn if the callback is still running this long after a lock was lost. */
const OVERRUN_MS = 5_000;

export class Stop implements Guard, Wait {
  /** The first loss of any of the attempt's locks. */
  loss: LockLost | undefined;
  /** The first loss by `maxHoldMs` or a revoke deadline that is at most one margin away. */
  nearEnd: LockLost | undefined;
  revocation: TicketlockError | undefined;
  requested: Wait["requested"];
  /** Exposes the signal to nested calls while the callback is running. */
  readonly scope: Scope;
  private readonly controller = new AbortController();
  /** Mirrors `signal.aborted`, so that the hot path does not have to read the signal. */
  private isAborted = false;
  private overrunTimer: NodeJS.Timeout | undefined;

  constructor(private readonly plan: Plan<unknown>) {
    this.scope = new Scope(plan.client);
  }

  get signal(): AbortSignal {
    return this.controller.signal;
  }

  /** Aborts the signal and any pending lock request. Only the first reason is kept. */
  abort(reason: unknown): void {
    this.isAborted = true;
    outsideOfScopes(() => this.controller.abort(reason));
    this.requested?.giveUp(this.signal.reason);
  }

  throwIfAborted(): void {
    if (this.isAborted) {
      throw this.signal.reason;
    }
  }

  beginWork<T>(work: (signal: AbortSignal) => T): T {
    const { scope, signal } = this;
    scope.signal = signal;
    return inScope(scope, () => work(signal));
  }

  endWork(): void {
    this.scope.signal = undefined;
    clearTimeout(this.overrunTimer);
  }

  onLost(loss: LockLost, key: string): void {
    if (this.plan.requests.length > 1) {
      loss = new LockLost(loss.reason, messageWithKey(loss, key), loss);
    }
    this.loss ??= loss;
    const isWorking = this.scope.signal !== undefined;
    if (isWorking) {
      this.overrunTimer ??= setTimeout(warnOfOverrun, OVERRUN_MS, key).unref();
    }
    this.abort(loss);
  }

  onNearEnd(loss: LockLost): void {
    this.nearEnd ??= loss;
    this.abort(loss);
  }

  onReleaseRequested({ by, message }: ReleaseRequest): void {
    if (this.plan.isLeader) {
      const text = `${by} requested release of the lock: ${message}`;
      this.revocation ??= new TicketlockError("REVOKED", text);
      this.abort(this.revocation);
    }
  }
}

function warnOfOverrun(key: string): void {
  process.emitWarning(
    `callback still running ${OVERRUN_MS / 1000}s after losing lock ${key}; the callback should return when its signal is aborted`,
    { code: "TICKETLOCK_WORK_GOES_ON" },
  );
}
