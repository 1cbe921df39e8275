// A lock under which callbacks run: who may enter it again, and what the end of each callback does to it.

import type { Lock } from "./lock.js";
import type { Request } from "./ticket.js";

export class Hold {
  /** The number of callbacks that run under the lock. The last one releases it. */
  users = 1;
  private readonly mode: Request["message"]["mode"];
  private readonly permits: number | undefined;
  private readonly capacity: number | undefined;
  private hasWarned = false;

  constructor(
    readonly lock: Lock,
    { message }: Request,
  ) {
    // For a re-entry, the lock of a job is an exclusive lock like any other, and those have no mode.
    this.mode = message.mode === "EXCLUSIVE_JOB" ? undefined : message.mode;
    this.permits = message.permits;
    this.capacity = message.capacity;
  }

  /** Throws if the lock does not satisfy the request. */
  checkReentry({ key, message }: Request): void {
    if (this.mode && this.mode !== message.mode) {
      throw new TypeError(
        `reentrant: lock ${key} is already held in ${this.mode} mode; use the same mode, or make the outer lock exclusive`,
      );
    }
    if (
      this.mode === "PERMITS" &&
      (this.permits !== message.permits || this.capacity !== message.capacity)
    ) {
      throw new TypeError(
        `reentrant: lock ${key} is already held with different values of permits or capacity; use the same values`,
      );
    }
    this.lock.checkHeld();
  }

  /** Adds a callback, which must later call one of the three functions that leave. */
  reenter(request: Request): void {
    this.checkReentry(request);
    this.users += 1;
  }

  /** `isJob` means that the callback is the job itself, and no re-entry. Its success then needs a confirmation. */
  leaveWithSuccess(isJob: boolean): Promise<void> {
    const { lock } = this;
    this.leave();
    if (this.users === 0) {
      // A re-entry that outlasts a job cannot report a success for it.
      return lock.unlock({ success: isJob || !lock.isJob });
    }
    if (!lock.isHeld) {
      // Other callbacks still run, but the lock has ended. If it was lost, this throws the reason.
      return lock.unlock(isJob ? { success: true } : undefined);
    }
    if (isJob) {
      lock.failJob();
      const problem = `lock ${lock.key} still has other reentrant claims, so its job is recorded as failed; await the nested withLock and run calls first`;
      return Promise.reject(new TypeError(problem));
    }
    return Promise.resolve();
  }

  async leaveWithFailure(isJob: boolean): Promise<void> {
    this.leave();
    if (this.users === 0) {
      await this.lock.unlock({ success: false });
    } else if (isJob) {
      this.lock.failJob();
    }
  }

  /** For a callback that has never begun. */
  async leaveWithoutOutcome(): Promise<void> {
    this.leave();
    if (this.users === 0) {
      await this.lock.finish(undefined);
    }
  }

  /** Warns once if a task is going to wait for the lock that it holds itself, because that is probably a deadlock. */
  warnOfWait({ key, message, waitEnd }: Request): void {
    const mayWait = waitEnd > -Infinity;
    // Shared locks and permits can be held twice.
    const canHoldTwice = this.mode !== undefined && this.mode === message.mode;
    if (!this.hasWarned && mayWait && !canHoldTwice && this.lock.isHeld) {
      this.hasWarned = true;
      const text = `this task is waiting for lock ${key}, which it already holds; use withLock with { reentrant: true }`;
      process.emitWarning(text, { code: "TICKETLOCK_OWN_LOCK" });
    }
  }

  private leave(): void {
    this.users -= 1;
    if (this.users === 0) {
      this.lock.onUnused();
    }
  }
}
