// The signal that tells a run to stop: it ends the wait for a lock, and later reaches the work and the runs within that work.
//
// Its causes are the loss of a lock, an operator's request to a leader, and all that cancellation.ts reports.

import { clearTimeout, setTimeout } from "node:timers";

import { LockLost, messageWithKey, TicketlockError } from "../errors.js";
import type { Guard } from "../lock.js";
import { inScope, outsideOfScopes, Scope } from "../tasks.js";
import type { ReleaseRequest } from "../ticket.js";
import type { Plan, Wait } from "./plan.js";

/** Work that still runs this long after a loss gets a warning. */
const OVERRUN_MS = 5_000;

export class Stop implements Guard, Wait {
  /** The first loss of one of the locks. */
  loss: LockLost | undefined;
  revocation: TicketlockError | undefined;
  requested: Wait["requested"];
  /** Has the signal while the work runs, so that nested runs find it. */
  readonly scope: Scope;
  private readonly controller = new AbortController();
  /** The same as `signal.aborted`. In Node.js 20, each signal has a hidden class of its own, so reading its fields is slow. */
  private isTold = false;
  private overrunTimer: NodeJS.Timeout | undefined;

  constructor(private readonly plan: Plan<unknown>) {
    this.scope = new Scope(plan.client);
  }

  get signal(): AbortSignal {
    return this.controller.signal;
  }

  /** Only the first reason counts. */
  tell(reason: unknown): void {
    this.isTold = true;
    outsideOfScopes(() => this.controller.abort(reason));
    this.requested?.giveUp(this.signal.reason);
  }

  throwIfTold(): void {
    if (this.isTold) {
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
    this.tell(loss);
  }

  onReleaseRequested({ by, message }: ReleaseRequest): void {
    if (this.plan.isLeader) {
      const text = `${by} requested release of the lock: ${message}`;
      this.revocation ??= new TicketlockError("REVOKED", text);
      this.tell(this.revocation);
    }
  }
}

function warnOfOverrun(key: string): void {
  process.emitWarning(
    `callback still running ${OVERRUN_MS / 1000}s after losing lock ${key}; the callback should return when its signal is aborted`,
    { code: "TICKETLOCK_WORK_GOES_ON" },
  );
}
