// The locks of one attempt: acquires or re-enters each lock, forwards its loss to the attempt's `Stop`, and releases them all together.

import { clearTimeout, setTimeout } from "node:timers";

import { dependsOnRuns, isJob } from "../api.js";
import { messageWithKey, TicketlockError } from "../errors.js";
import { Hold } from "../holds.js";
import { endsWithin } from "../process-lifetime.js";
import { UNLOCK_REPORT, UNLOCK_WAIT_MS, type Lock } from "../lock.js";
import { findHold } from "../scopes.js";
import type { Request } from "../ticket.js";
import { judgeRelease, type Release, type Result } from "./ending.js";
import type { Plan } from "./plan.js";
import { MultiKeyAcquirer } from "./multi-key.js";
import type { Stop } from "./stop.js";

export class LockGroup {
  /** True if the call is reentrant and the task already holds one of the keys. */
  isReentry = false;
  readonly isJob: boolean;
  /** True if the job has `once` or `sequence`, so that a success makes others skip it. */
  readonly isSkippable: boolean;
  /** The locks acquired so far. Unlike `Scope.holds`, this includes re-entered locks. */
  private readonly holds: Hold[] = [];
  private multiKey: MultiKeyAcquirer | undefined;
  private waitLimit: NodeJS.Timeout | undefined;

  constructor(
    private readonly plan: Plan<unknown>,
    private readonly stop: Stop,
  ) {
    this.isJob = plan.requests.some(({ message }) => isJob(message));
    this.isSkippable = dependsOnRuns(plan.requests[0]!.message);
  }

  /** True if the callback itself has unlocked all its locks with `{ success: true }`. */
  get hasReportedSuccess(): boolean {
    return this.holds.every(({ lock }) => lock.hasReportedSuccess);
  }

  get locks(): Lock[] {
    return this.holds.map(({ lock }) => lock);
  }

  /** Throws if a reentrant call cannot re-enter a lock that the task has on one of the keys, because the lock is lost or incompatible. */
  checkReentries(): void {
    for (const request of this.plan.requests) {
      this.holdToReenter(request)?.checkReentry(request);
    }
  }

  /** Re-enters the task's existing lock on this key. Returns false if the lock has to be requested instead. */
  reenter(request: Request): boolean {
    const hold = this.holdToReenter(request);
    if (hold) {
      hold.reenter(request);
      this.guard(hold);
    }
    return hold !== undefined;
  }

  /** Acquires the plan's next lock, which the caller must pass to `add`. */
  request(request: Request): Promise<Lock> {
    const { client, callbacks, requests } = this.plan;
    if (requests.length === 1) {
      return client.acquire(request, callbacks, this.stop);
    }
    this.multiKey ??= new MultiKeyAcquirer(this.plan, this.stop);
    const granted = this.multiKey.acquire(this.holds.length);
    return granted.catch((error: unknown) => {
      throw this.withKey(error, request.key);
    });
  }

  add(request: Request, lock: Lock): void {
    const hold = new Hold(lock, request);
    this.stop.scope.add(hold);
    this.guard(hold);
  }

  /** Reports any lease that has expired during a stall, because its timer may not have fired yet. */
  checkLeases(): void {
    for (const { lock } of this.holds) {
      lock.checkLease();
    }
  }

  /** Cancels the chained requests whose locks are not in the group. Returns a promise only if there is something to wait for. */
  leaveChain(): Promise<unknown> | undefined {
    const left = this.multiKey?.leaveChain();
    return left && endsWithin(left, UNLOCK_WAIT_MS);
  }

  /** Starts all unlocks concurrently. The returned promises never reject. */
  release(result: Result<unknown>, isCutShort: boolean): Promise<Release>[] {
    const { loss } = this.stop;
    return this.holds.map((hold) => {
      const { key } = hold.lock;
      const unlock = this.leave(hold, result, isCutShort);
      hold.lock.removeGuard(this.stop);
      const judge = (error?: unknown): Release =>
        judgeRelease(key, loss, error, hold.lock[UNLOCK_REPORT]);
      return unlock.then(() => judge(), judge);
    });
  }

  /** Limits the wait for the unlocks to `UNLOCK_WAIT_MS`. Those that no server has answered by then count as unconfirmed. */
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

  private leave(
    hold: Hold,
    result: Result<unknown>,
    isCutShort: boolean,
  ): Promise<void> {
    if (result.kind === "refused") {
      return hold.leaveWithoutOutcome();
    }
    // If one lock was lost, the callback was interrupted, so the other locks must not record a success.
    if (result.kind === "threw" || this.stop.loss || isCutShort) {
      return hold.leaveWithFailure(this.isJob);
    }
    return hold.leaveWithSuccess(this.isJob);
  }

  /** Adds the key to a server error, whose message does not say which of the keys it refers to. */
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
