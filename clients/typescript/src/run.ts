// The safe form: acquires locks, runs work under them, tells it when it has to stop, and releases the locks only after it has ended.

import { clearTimeout, setTimeout } from "node:timers";

import { isJob } from "./api.js";
import type { Cancellation } from "./cancellation.js";
import { clock } from "./clock.js";
import {
  LockLost,
  messageOf,
  TicketlockError,
  WorkInterrupted,
  WorkUnconfirmed,
} from "./errors.js";
import { Hold } from "./holds.js";
import type { Guard, Lock } from "./lock.js";
import type { LockOptions } from "./options.js";
import { findHold, inScope, outsideOfScopes, Scope } from "./tasks.js";
import type { Request } from "./ticket.js";

/** The longest wait for the unlocks if the caller has cancelled, or the work has not begun. They then continue in the background. */
const UNLOCK_WAIT_MS = 250;
/** Work that runs for this long after a loss gets a warning. */
const OVERRUN_MS = 5_000;
/** A message shortens a key to this length, because an invalid one can have any. */
const KEY_LENGTH_MAX = 200;

/** The checked arguments of a call, and what it needs of its client. */
export interface Plan<T> {
  client: object;
  acquire(request: Request, options: LockOptions, scope: Scope): Promise<Lock>;
  /** In the order in which they are made. They only differ in their keys. */
  requests: Request[];
  callbacks: LockOptions;
  isReentrant: boolean;
  cancellation: Cancellation;
  work(locks: Lock[], signal: AbortSignal): T | Promise<T>;
}

/** One attempt to run the work of a plan. */
export class Run<T> implements Guard {
  /** The time that the work has taken. It has no value if the work has never begun. */
  workMs: number | undefined;
  /** The first loss that may have happened before the end of the work. */
  protected loss: LockLost | undefined;
  /** Set if the call was stopped from outside before the work ended. */
  protected stopReason: string | undefined;
  protected isReentry = false;
  /** Ends the wait, and later tells the work to stop. */
  private readonly controller = new AbortController();
  /** Unlike the scope, this includes the re-entries. */
  private readonly holds: Hold[] = [];
  private readonly scope: Scope;
  private readonly isJob: boolean;
  private overrunTimer: NodeJS.Timeout | undefined;

  constructor(private readonly plan: Plan<T>) {
    this.scope = new Scope(plan.client);
    this.isJob = plan.requests.some(({ message }) => isJob(message));
  }

  async execute(): Promise<T> {
    try {
      await this.acquireAll();
      // Order: nothing is awaited between this check and the work.
      this.checkLeases();
      this.controller.signal.throwIfAborted();
    } catch (error) {
      await this.releaseAll((hold) => hold.leaveWithoutOutcome(), {
        isUrgent: true,
      });
      throw error;
    }

    const beganAt = clock();
    const result = await this.runWork();
    this.workMs = clock() - beganAt;
    this.checkLeases();

    // After the loss of one lock, the others must not record the interrupted work as done.
    const isSuccess = result.status === "fulfilled" && !this.loss;
    const unlockErrors = await this.releaseAll(
      (hold) =>
        isSuccess
          ? hold.leaveWithSuccess(this.isJob)
          : hold.leaveWithFailure(this.isJob),
      { isUrgent: this.plan.cancellation.isUrgent },
    );
    this.loss ??= unlockErrors.find(mayPrecedeUnlock);
    return this.conclude(result, unlockErrors);
  }

  onLost(loss: LockLost, key: string): void {
    if (this.plan.requests.length > 1) {
      loss = new LockLost(loss.reason, messageWithKey(loss, key), loss);
    }
    this.loss ??= loss;
    if (this.scope.signal) {
      this.overrunTimer ??= setTimeout(warnOfOverrun, OVERRUN_MS, key).unref();
    }
    this.tell(loss);
  }

  protected tell(reason: unknown): void {
    outsideOfScopes(() => this.controller.abort(reason));
  }

  private async acquireAll(): Promise<void> {
    const { requests, callbacks, cancellation } = this.plan;
    const options = { ...callbacks, signal: this.controller.signal };
    cancellation.onStop = ({ reason, error }) => {
      this.stopReason = reason;
      this.tell(error);
    };

    // Order: a re-entry of a lost lock reports the loss, and not the cancellation that the loss has caused.
    for (const request of requests) {
      this.holdToJoin(request);
    }
    for (const request of requests) {
      let hold = this.holdToJoin(request);
      cancellation.throwIfStopped();
      if (hold) {
        hold.reenter(request);
      } else {
        const lock = await this.plan
          .acquire(request, options, this.scope)
          .catch((error: unknown) => {
            throw this.withKey(error, request.key);
          });
        hold = new Hold(lock, request);
        this.scope.add(hold);
      }
      this.holds.push(hold);
      hold.lock.addGuard(this);
    }
  }

  /** Throws if the task has a lock of this key that it cannot re-enter. */
  private holdToJoin(request: Request): Hold | undefined {
    const { client, isReentrant } = this.plan;
    const hold = isReentrant ? findHold(client, request.key) : undefined;
    this.isReentry ||= hold !== undefined;
    hold?.checkReentry(request);
    return hold;
  }

  /** The server's message does not say which of several keys it means. */
  private withKey(error: unknown, key: string): unknown {
    const isFromServer =
      error instanceof TicketlockError &&
      error.constructor === TicketlockError &&
      !this.controller.signal.aborted;
    if (!isFromServer || this.plan.requests.length === 1) {
      return error;
    }
    return new TicketlockError(error.reason, messageWithKey(error, key), error);
  }

  private checkLeases(): void {
    for (const { lock } of this.holds) {
      lock.checkLease();
    }
  }

  private async runWork(): Promise<PromiseSettledResult<T>> {
    const { signal } = this.controller;
    const locks = this.holds.map(({ lock }) => lock);
    this.scope.signal = signal;
    try {
      const value = await inScope(this.scope, () =>
        this.plan.work(locks, signal),
      );
      return { status: "fulfilled", value };
    } catch (reason) {
      return { status: "rejected", reason };
    } finally {
      this.scope.signal = undefined;
      clearTimeout(this.overrunTimer);
    }
  }

  /** Releases all locks at the same time, and returns the errors. */
  private async releaseAll(
    leave: (hold: Hold) => Promise<void>,
    { isUrgent }: { isUrgent: boolean },
  ): Promise<unknown[]> {
    const { cancellation } = this.plan;
    let timer: NodeJS.Timeout | undefined;
    const limitWait = (): void => {
      if (isUrgent || cancellation.isUrgent) {
        timer ??= setTimeout(() => this.stopAwaitingReleases(), UNLOCK_WAIT_MS);
      }
    };
    cancellation.onStop = limitWait;
    limitWait();

    const releases: Promise<void>[] = [];
    for (const hold of this.holds) {
      releases.push(leave(hold));
      hold.lock.removeGuard(this);
    }
    const results = await Promise.allSettled(releases);

    clearTimeout(timer);
    cancellation.onStop = undefined;
    return results
      .filter((result) => result.status === "rejected")
      .map(({ reason }) => reason);
  }

  private stopAwaitingReleases(): void {
    for (const { lock } of this.holds) {
      lock.stopAwaitingRelease();
    }
  }

  /** Returns or throws the result of a call whose work has begun. */
  private conclude(
    result: PromiseSettledResult<T>,
    unlockErrors: unknown[],
  ): T {
    const { loss, stopReason } = this;
    const work = `the work under the lock ${this.holds[0]!.lock.key}`;
    if (loss) {
      const cause = result.status === "rejected" ? result.reason : loss;
      throw new WorkInterrupted(
        loss.reason,
        `${work} was interrupted: ${messageOf(loss)}`,
        { cause },
      );
    }

    if (result.status === "rejected") {
      const cause: unknown = result.reason;
      if (stopReason) {
        const text = `${work} was told to stop, and has failed: ${messageOf(cause)}`;
        throw new WorkInterrupted(stopReason, text, { cause });
      }
      // The caller would take the error of a nested request for that of its own, and believe that the work has not begun.
      if (cause instanceof TicketlockError) {
        const text = `${work} has begun, but has failed: ${messageOf(cause)}`;
        throw new WorkInterrupted(cause.reason, text, { cause });
      }
      throw cause;
    }

    if (this.isJob && unlockErrors.length > 0) {
      const [cause] = unlockErrors;
      const text = `the work has finished, but its success is not confirmed, so the job may run again: ${messageOf(cause)}`;
      throw new WorkUnconfirmed("UNCONFIRMED", text, {
        cause,
        value: result.value,
      });
    }
    return result.value;
  }
}

/** The lease was certain at the end of the work, so it can only have run out later. The time of any other loss is unknown. */
function mayPrecedeUnlock(error: unknown): error is LockLost {
  return (
    error instanceof LockLost &&
    error.reason !== "EXPIRED" &&
    error.reason !== "MAX_HOLD"
  );
}

function messageWithKey(error: TicketlockError, key: string): string {
  return `${messageOf(error)} (for the key "${key.slice(0, KEY_LENGTH_MAX)}")`;
}

function warnOfOverrun(key: string): void {
  process.emitWarning(
    `the work under the lock ${key} still runs ${OVERRUN_MS / 1000} s after that lock was lost; it has to check its signal to stop`,
    { code: "TICKETLOCK_WORK_GOES_ON" },
  );
}
