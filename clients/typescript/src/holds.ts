// Tracks the callbacks that run under one lock: checks re-entries, and decides what happens to the lock when each callback exits.

import type { Lock } from "./lock.js";
import type { Request } from "./ticket.js";

export class Hold {
  /** The number of callbacks running under the lock. The last one to exit releases it. */
  users = 1;
  private readonly mode: Request["message"]["mode"];
  private readonly permits: number | undefined;
  private readonly capacity: number | undefined;
  private hasWarned = false;

  constructor(
    readonly lock: Lock,
    { message }: Request,
  ) {
    this.mode = message.mode;
    this.permits = message.permits;
    this.capacity = message.capacity;
    lock.onUsed();
  }

  /** Throws if the request cannot re-enter the lock, because its mode or permits conflict or the lock is no longer held. */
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

  /** Adds a reentrant callback. When it exits, the caller must call one of the three `leaveWith...` methods. */
  reenter(request: Request): void {
    this.checkReentry(request);
    this.users += 1;
  }

  /**
   * Removes a callback that succeeded. `isJob` is true for the job's own callback, as opposed to a re-entry. A server must then confirm the
   * success.
   */
  leaveWithSuccess(isJob: boolean): Promise<void> {
    const { lock } = this;
    this.leave();
    if (this.users === 0) {
      // A re-entry that outlives a job's callback must not report that job as successful.
      return lock.unlock({ success: isJob || !lock.isJob });
    }
    if (!lock.isHeld) {
      // Other callbacks are still running, but the lock is no longer held. If it was lost, `unlock` throws the reason.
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

  /** Removes a callback that never started. */
  async leaveWithoutOutcome(): Promise<void> {
    this.leave();
    if (this.users === 0) {
      await this.lock.finish(undefined);
    }
  }

  /** Warns once if a task is about to wait for a lock that it already holds, which is probably a deadlock. */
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
