// The locks of one run: requests or re-enters each of them, lets it report its loss to the run's `Stop`, and releases them together.

import { clearTimeout, setTimeout } from "node:timers";

import { isJob } from "../api.js";
import { messageWithKey, TicketlockError } from "../errors.js";
import { Hold } from "../holds.js";
import { endsWithin } from "../liveness.js";
import { UNLOCK_REPORT, type Lock } from "../lock.js";
import { findHold } from "../tasks.js";
import type { Request } from "../ticket.js";
import { judgeRelease, type Release, type Result } from "./ending.js";
import type { Plan } from "./plan.js";
import { SeveralKeys } from "./several.js";
import type { Stop } from "./stop.js";

/** The longest wait for the unlocks if the caller has cancelled, or the work has not begun. They then continue in the background. */
const UNLOCK_WAIT_MS = 250;

export class LockGroup {
  /** The task holds one of the keys already, and the call is allowed to enter it again. */
  isReentry = false;
  readonly isJob: boolean;
  /** Unlike the scope, this includes the re-entries. */
  private readonly holds: Hold[] = [];
  private severalKeys: SeveralKeys | undefined;
  private waitLimit: NodeJS.Timeout | undefined;

  constructor(
    private readonly plan: Plan<unknown>,
    private readonly stop: Stop,
  ) {
    this.isJob = plan.requests.some(({ message }) => isJob(message));
  }

  get locks(): Lock[] {
    return this.holds.map(({ lock }) => lock);
  }

  /** Throws if the task has a lock for one of the keys that it cannot re-enter. */
  checkReentries(): void {
    for (const request of this.plan.requests) {
      this.holdToReenter(request)?.checkReentry(request);
    }
  }

  /** Returns false if the lock has to be requested instead. */
  reenter(request: Request): boolean {
    const hold = this.holdToReenter(request);
    if (hold) {
      hold.reenter(request);
      this.guard(hold);
    }
    return hold !== undefined;
  }

  /** Waits for the next lock of the plan, which the caller must pass to `add`. */
  request(request: Request): Promise<Lock> {
    const { client, callbacks, requests } = this.plan;
    if (requests.length === 1) {
      return client.acquire(request, callbacks, this.stop);
    }
    this.severalKeys ??= new SeveralKeys(this.plan, this.stop);
    const granted = this.severalKeys.acquire(this.holds.length);
    return granted.catch((error: unknown) => {
      throw this.withKey(error, request.key);
    });
  }

  add(request: Request, lock: Lock): void {
    const hold = new Hold(lock, request);
    this.stop.scope.add(hold);
    this.guard(hold);
  }

  /** Reports the leases that have ended during a stall, before their timer could run. */
  checkLeases(): void {
    for (const { lock } of this.holds) {
      lock.checkLease();
    }
  }

  /** Cancels what a chain has requested beyond the locks of the group. Only returns a promise if there is something to wait for. */
  leaveChain(): Promise<unknown> | undefined {
    const left = this.severalKeys?.leaveChain();
    return left && endsWithin(left, UNLOCK_WAIT_MS);
  }

  /** Starts all unlocks at once. The promises are never rejected. */
  release(result: Result<unknown>): Promise<Release>[] {
    const { loss } = this.stop;
    return this.holds.map((hold) => {
      const { key } = hold.lock;
      const unlock = this.leave(hold, result);
      hold.lock.removeGuard(this.stop);
      const judge = (error?: unknown): Release =>
        judgeRelease(key, loss, error, hold.lock[UNLOCK_REPORT]);
      return unlock.then(() => judge(), judge);
    });
  }

  /** Lets the releases end soon, as unconfirmed if no server answers. */
  limitWait(): void {
    this.waitLimit ??= setTimeout(() => {
      for (const { lock } of this.holds) {
        lock.stopAwaitingRelease();
      }
    }, UNLOCK_WAIT_MS);
  }

  clearWaitLimit(): void {
    clearTimeout(this.waitLimit);
  }

  private holdToReenter({ key }: Request): Hold | undefined {
    const { client, isReentrant } = this.plan;
    const hold = isReentrant ? findHold(client, key) : undefined;
    this.isReentry ||= hold !== undefined;
    return hold;
  }

  private guard(hold: Hold): void {
    this.holds.push(hold);
    hold.lock.addGuard(this.stop);
  }

  private leave(hold: Hold, result: Result<unknown>): Promise<void> {
    if (result.kind === "refused") {
      return hold.leaveWithoutOutcome();
    }
    // After the loss of one lock, the others must not record the interrupted work as done.
    if (result.kind === "threw" || this.stop.loss) {
      return hold.leaveWithFailure(this.isJob);
    }
    return hold.leaveWithSuccess(this.isJob);
  }

  /** The server's message does not say which of several keys it means. */
  private withKey(error: unknown, key: string): unknown {
    const isFromServer =
      error instanceof TicketlockError &&
      error.constructor === TicketlockError &&
      !this.stop.signal.aborted;
    if (!isFromServer) {
      return error;
    }
    return new TicketlockError(error.reason, messageWithKey(error, key), error);
  }
}
