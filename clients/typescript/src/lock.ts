// The public `Lock` class. It exposes one ticket of a session to the application through promises, an abort signal and callbacks.

import { AsyncResource } from "node:async_hooks";
import { randomBytes } from "node:crypto";
import { clearTimeout, setImmediate, setTimeout } from "node:timers";
import { inspect, isDeepStrictEqual } from "node:util";

import { isJob, type Outcome, type SessionEvent } from "./api.js";
import { clock } from "./clock.js";
import type { Connection } from "./connection.js";
import {
  Ticket,
  type Notification,
  type ReleaseRequest,
  type Renewal,
  type Request,
  type UnlockReport,
} from "./ticket.js";
import {
  closed,
  LockLost,
  messageOf,
  noResponse,
  Unavailable,
} from "./errors.js";
import { toWaitDetails } from "./info.js";
import {
  refProcess,
  endsWithin,
  unrefProcess,
  keepAliveForListeners,
} from "./process-lifetime.js";
import {
  toDuration,
  toOutcome,
  type LockOptions,
  type UnlockOptions,
} from "./options.js";
import type { LockReport } from "./reports.js";
import { enterUsingBlock, outsideOfScopes } from "./scopes.js";

/** How long `close` and process exit wait for background unlocks, at most. */
export const LEAVE_MS = 5_000;
/** How long to wait for an unlock after a cancellation, or if the callback never started. It then continues in the background. */
export const UNLOCK_WAIT_MS = 250;
const REQUEST_ID_BYTES = 16;
/** A symbol, so that it cannot clash with a property that an application adds to a lock. */
export const UNLOCK_REPORT = Symbol("unlockReport");

/** The state that the locks of one client share. */
export interface Owner {
  /** The locks that the client holds or is waiting for. */
  locks: Set<Lock>;
  timeoutMs: number;
}

/** A `run`, `runMany` or `lead` call that is using a lock. */
export interface Guard {
  onLost(loss: LockLost, key: string): void;
  /** The lock is still held, but will end with `loss` after one margin. */
  onNearEnd(loss: LockLost): void;
  onReleaseRequested(request: ReleaseRequest): void;
}

/** The result that the previous holder reported when it unlocked, or `LOST` if it lost the lock. */
interface PreviousOutcome {
  status: "UNSPECIFIED" | "SUCCESS" | "FAILURE" | "LOST";
  note: string;
}

/** A promise with the functions that settle it. */
class Pending<T> {
  resolve!: (value: T) => void;
  reject!: (error: unknown) => void;
  readonly promise = new Promise<T>((resolve, reject) => {
    this.resolve = resolve;
    this.reject = reject;
  });
}

/** An acquired lock. By default, it is renewed until it is released or lost. */
export class Lock {
  /**
   * The fencing token: a number greater than all earlier tokens for this key. Send it with every write, so that the protected resource can
   * reject tokens lower than the highest it has seen.
   */
  fencingToken = 0;
  /**
   * For a semaphore, an index from 0 to capacity - 1 that no other current holder has. Use it to pick a resource, such as a port or a GPU.
   */
  slot: number | undefined;
  /**
   * The name of the resource reserved for you, such as `staging-2`, if you hold a permit of a pool (a semaphore whose permits are named
   * resources). Otherwise `undefined`. If you hold several permits, this is the first name in `members`.
   */
  member: string | undefined;
  /**
   * The names of the resources reserved exclusively for you, one per permit, if you hold permits of a pool. Otherwise empty. A pool is a
   * semaphore whose permits are named resources, such as `staging-1` and `staging-2`.
   */
  members: readonly string[] = [];
  private readonly owner: Owner;
  private readonly connection: Connection;
  private readonly ticket: Ticket;
  private readonly options: LockOptions;
  private readonly grant = new Pending<Lock | undefined>();
  private state: "waiting" | "held" | "releasing" | "ended" = "waiting";
  private loss: LockLost | undefined;
  /** The details last passed to `onWaitDetails`. Used to skip duplicates, because the server resends them with every queue update. */
  private waitDetails: SessionEvent["waitDetails"];
  /** True if the client was closed while the lock was held. The signal reports this as a loss, but `unlock` does not. */
  private isClosed = false;
  private guards: Set<Guard> | undefined;
  /** True while any callback, including that of `withLock`, runs under the lock. `close` does not release it then. */
  private isUsed = false;
  /** True from the start of an `await using` block until its end. `close` treats the block like a `withLock` callback. */
  private hasOpenBlock = false;
  /** Set if the client was closed, but the lock stays held for its callbacks or its block. */
  private closeNotice: LockLost | undefined;
  /** The loss by `maxHoldMs` or a revoke deadline that is at most one margin away. */
  private nearEnd: LockLost | undefined;
  /** True if the lock was released without reporting success or failure. */
  private lacksOutcome = false;
  /** True if the first unlock explicitly reported a success. */
  private isExplicitSuccess = false;
  /** True if the job's own callback exited while a re-entry was still running. The unlock then reports a failure. */
  private hasJobFailed = false;
  /** Created lazily by the `signal` getter, because it costs more than the rest of a lock. */
  private controller: AbortController | undefined;
  /** Stops the signal's listeners from keeping the process alive. */
  private letProcessEnd: (() => void) | undefined;
  /** The abort listener on `options.signal`, which cancels the wait. */
  private cancel: (() => void) | undefined;
  /** The pending result of an `unlock` or `handOver` that a caller is waiting for. */
  private releasing: Pending<void> | undefined;
  /** The pending results of the `extend` calls in flight. */
  private extensions: Map<Renewal, Pending<void>> | undefined;
  /** Stops a background unlock from keeping the process alive. */
  private onLeft: (() => void) | undefined;

  /** @internal Sends the lock request, unless a chain has already sent it and passes its ticket as `sent`. */
  constructor(
    owner: Owner,
    connection: Connection,
    request: Request,
    options: LockOptions,
    sent?: Ticket,
  ) {
    this.owner = owner;
    this.connection = connection;
    this.options = keptOptions(options);
    this.ticket = sent ?? new Ticket(request, newRequestId(), this);
    const { signal } = options;
    if (signal !== undefined && signal !== null) {
      this.cancel = () => this.giveUp(signal.reason);
      signal.addEventListener("abort", this.cancel);
    }
    owner.locks.add(this);
    refProcess();
    if (!sent) {
      connection.session.lock(this.ticket);
      connection.wake();
    }
  }

  /** @internal Resolves once the lock is granted, or to `undefined` if the session had no room for the request. */
  get granted(): Promise<Lock | undefined> {
    return this.grant.promise;
  }

  /** @internal */
  get isJob(): boolean {
    return isJob(this.ticket.request.message);
  }

  /** @internal */
  get hasReportedSuccess(): boolean {
    return this.isExplicitSuccess;
  }

  /** @internal */
  get [UNLOCK_REPORT](): UnlockReport | undefined {
    return this.ticket.unlock;
  }

  get key(): string {
    return this.ticket.request.key;
  }

  /**
   * The threshold for rejecting stale holders of a shared lock or semaphore: the smallest fencing token still in use when you got the lock.
   *
   * For example, if the holders have tokens 7 and 9, this is 7, and your database can safely reject tokens below 7. For an exclusive lock,
   * it equals `fencingToken`.
   */
  get lowestValid(): number {
    return this.ticket.lowestValid;
  }

  /**
   * Whether the previous holder succeeded, failed or lost the lock. Use it to decide whether to clean up after that holder.
   *
   * It is known only if you were already in the queue when that holder released or lost the lock. Otherwise, the status is `UNSPECIFIED`.
   */
  get previousOutcome(): PreviousOutcome {
    return { status: "UNSPECIFIED", note: "", ...this.ticket.previousOutcome };
  }

  /** Whether the lock is guaranteed to be held right now. This is a local check that does not contact the server. */
  get isHeld(): boolean {
    return this.validForMs > 0;
  }

  /** How long the lock is guaranteed to remain held without another renewal. */
  get validForMs(): number {
    if (
      this.state !== "held" ||
      this.ticket.phase !== "held" ||
      this.closeLoss
    ) {
      return 0;
    }
    return Math.max(0, this.ticket.heldUntil - clock());
  }

  /**
   * A signal that is aborted with a `LockLost` error when the lock is lost or the client is closed. In `run`, it is also aborted one
   * margin before `maxHoldMs` or a revoke deadline. Pass it to operations that must not outlive the lock, such as `fetch`. While the lock is
   * held, a listener on this signal keeps the Node.js event loop alive.
   */
  get signal(): AbortSignal {
    if (!this.controller) {
      this.controller = new AbortController();
      const reason = this.closeNotice ?? this.loss ?? this.nearEnd;
      if (reason) {
        this.controller.abort(reason);
      } else if (this.state === "held") {
        this.letProcessEnd = keepAliveForListeners(this.controller.signal);
      }
    }
    return this.controller.signal;
  }

  /**
   * Releases the lock and reports success or failure to the next holder. Throws `LockLost` if the lock was already lost. If no server
   * responds, it throws `Unavailable`, and the client keeps trying in the background.
   *
   * If you acquired the lock with `once`, `sequence` or `recordRun`, you must pass `{ success: true }` to record your job as done.
   */
  unlock(options?: UnlockOptions): Promise<void> {
    try {
      const outcome = toOutcome(options, this.isJob);
      if (this.state === "held" && options?.success) {
        this.isExplicitSuccess = true;
      }
      return this.finish(outcome);
    } catch (error) {
      // An invalid option must not leave the lock held, so release it before throwing.
      return this.finish(undefined).then(() => Promise.reject(error));
    }
  }

  /**
   * Releases the lock, and returns whether it was still held. Use it instead of `unlock` to get false, rather than an error, for a lost
   * lock.
   *
   * It still throws `LockLost` in one case: you pass `success: true` for a lost lock that was acquired with `once`, `sequence` or
   * `recordRun`. The error warns you that your job's success may not have been recorded.
   */
  async release(options?: UnlockOptions): Promise<boolean> {
    const isFirst = this.state === "held";
    try {
      await this.unlock(options);
    } catch (error) {
      if (error instanceof LockLost && !(this.isJob && options?.success)) {
        return false;
      }
      throw error;
    }
    return isFirst;
  }

  /**
   * Renews the lease now, optionally with a new TTL. This never shortens the current lease. Throws `LockLost` if the lock is no longer
   * held.
   */
  async extend(ttlMs?: number): Promise<void> {
    this.checkHeld();
    const ttl = toDuration("ttlMs", ttlMs, "INVALID_TTL");
    const renewal = this.connection.session.extend(this.ticket, ttl);
    const result = new Pending<void>();
    this.extensions ??= new Map();
    this.extensions.set(renewal, result);
    this.connection.wake();
    let isAnswered: boolean;
    try {
      isAnswered = await endsWithin(result.promise, this.owner.timeoutMs);
    } finally {
      this.extensions.delete(renewal);
    }
    if (!isAnswered) {
      throw noResponse();
    }
    this.checkHeld();
  }

  /**
   * Lets another process take over this lock without releasing it. Returns the fencing token, which that process passes to `Client.renew`
   * to keep the lock, or to `Client.unlockToken` to release it.
   *
   * This call renews the lease one last time and waits for the server's acknowledgment, so await it before the process exits or
   * blocks. It throws `LockLost` if the lock is no longer held, and `Unavailable` if no server responds. Automatic renewal stops either way.
   */
  async handOver(): Promise<number> {
    this.checkHeld();
    this.connection.session.detach(this.ticket);
    this.end();
    this.leaveInBackground();
    this.releasing = new Pending();
    refProcess();
    await this.releasing.promise;
    return this.fencingToken;
  }

  /**
   * Releases the lock at the end of an `await using` block. If no server responds, the client keeps trying in the background.
   *
   * It cannot tell whether the block threw, so it reports neither success nor failure. If you acquired the lock with `once`, `sequence` or
   * `recordRun`, end the block with `await lock.unlock({ success: true })` to record your job as done.
   *
   * `Client.close` waits for the block as it does for a `withLock` callback. An `AsyncDisposableStack` that has the lock also counts as a
   * block.
   */
  get [Symbol.asyncDispose](): () => Promise<void> {
    // `await using` reads this property when its block starts, which is the only sign of the block.
    if (this.state === "held") {
      this.hasOpenBlock = true;
      enterUsingBlock(this);
    }
    return () => {
      this.hasOpenBlock = false;
      // The block may have failed, so the next holder gets no outcome.
      return this.finish(undefined).catch(ignoreUnavailable);
    };
  }

  /** @internal */
  get isInBlock(): boolean {
    return this.hasOpenBlock && this.state === "held";
  }

  /** @internal Omits the other fields, which would expose the access token and request IDs. */
  toJSON(): object {
    return {
      key: this.key,
      fencingToken: this.fencingToken,
      isHeld: this.isHeld,
    };
  }

  /** @internal */
  [inspect.custom](): object {
    return this.toJSON();
  }

  /**
   * Gives up the lock without waiting for the server. If the lock is held, this aborts its `signal` and then releases it in the background.
   * If it has not been granted yet, this cancels the request.
   */
  private leave(): void {
    if (this.state === "waiting") {
      this.giveUp(closed());
    } else if (this.state === "held") {
      this.isClosed = true;
      this.end(
        new LockLost(
          "CLOSED",
          `the client was closed while holding lock ${this.key}; releasing the lock`,
        ),
      );
      this.connection.session.unlock(this.ticket, undefined, clock());
      this.leaveInBackground();
    }
  }

  /** @internal Fails a waiting request with `error`, and cancels it on the server in the background. */
  giveUp(error: unknown): void {
    this.endWait(() => {
      this.grant.reject(error);
      if (this.ticket.phase !== "unlocking" && this.ticket.phase !== "ended") {
        this.connection.session.cancel(this.ticket);
        this.leaveInBackground();
      }
    });
  }

  /** @internal */
  addGuard(guard: Guard): void {
    this.guards ??= new Set();
    this.guards.add(guard);
    if (this.loss) {
      guard.onLost(this.loss, this.key);
    } else if (this.nearEnd) {
      guard.onNearEnd(this.nearEnd);
    }
  }

  /** @internal */
  removeGuard(guard: Guard): void {
    this.guards?.delete(guard);
  }

  /** @internal Call this before the first callback under the lock starts. */
  onUsed(): void {
    this.isUsed = true;
  }

  /** @internal Call this when the last callback under the lock exits. A lock given up within its margin can then be unlocked. */
  onUnused(): void {
    this.isUsed = false;
    if (this.loss) {
      this.connection.session.onWorkEnded(this.ticket);
      this.connection.wake();
    }
  }

  /** @internal Like `leave`, except that a lock with callbacks or a block stays held and only its signal is aborted. */
  onClientClosed(): void {
    if (this.state === "held" && (this.isUsed || this.hasOpenBlock)) {
      this.closeNotice ??= new LockLost(
        "CLOSED",
        `the client was closed while holding lock ${this.key}; its callback or block should exit`,
      );
      outsideOfScopes(() => this.controller?.abort(this.closeNotice));
    } else {
      this.leave();
    }
  }

  /** @internal Stops renewing a lock that is still in use when `close` times out, and lets its lease expire. */
  leaveToLease(): void {
    if (this.state === "held") {
      this.connection.session.forget(this.ticket);
      const text = `the client was closed while holding lock ${this.key}; the lock will be released when its lease expires`;
      warnOfClose(`${text}. Unlock it before you close the client`);
      this.end(new LockLost("CLOSED", text));
    }
  }

  /** @internal Fails a pending `unlock` call with `Unavailable`. The unlock itself continues in the background. */
  stopAwaitingRelease(): void {
    if (this.state === "releasing" && this.releasing) {
      const text = `no server acknowledged the release of ${this.key} yet`;
      this.settleRelease(new Unavailable("UNAVAILABLE", text));
      this.leaveInBackground();
    }
  }

  /** @internal Waits for `release`, an unlock of this lock, but fails it with `Unavailable` after `UNLOCK_WAIT_MS`. */
  awaitBriefly(release: Promise<void>): Promise<void> {
    const limit = setTimeout(() => this.stopAwaitingRelease(), UNLOCK_WAIT_MS);
    return release.finally(() => clearTimeout(limit));
  }

  /** @internal Gives up the lock if its lease has expired. After a stall, the expiry timer may not have fired yet. */
  checkLease(): void {
    if (this.ticket.phase === "held" && !this.isHeld) {
      this.onEnded(this.connection.session.expire(this.ticket, clock()));
      this.connection.wake();
    }
  }

  /** @internal */
  checkHeld(): void {
    if (this.isHeld) {
      return;
    }
    const text = `lock ${this.key} is no longer held`;
    if (this.state === "held") {
      throw (
        this.closeLoss ??
        this.withStall(new LockLost(this.ticket.expiryReason, text))
      );
    }
    throw this.loss ?? new LockLost("EXPIRED", text);
  }

  /** @internal Throws `LockLost` if the client was closed while the lock was held, which `unlock` does not report. */
  checkNotClosed(): void {
    if (this.isClosed) {
      throw this.loss;
    }
    if (this.closeLoss) {
      throw this.closeLoss;
    }
  }

  /** `withLock` callbacks and blocks have no signal of their own, so `close` reports their lock as lost, although it stays held for them. */
  private get closeLoss(): LockLost | undefined {
    const isReported = this.state === "held" && !this.guards?.size;
    return isReported ? this.closeNotice : undefined;
  }

  /** @internal Makes the unlock report a failure, regardless of the outcome that a re-entry passes. */
  failJob(): void {
    this.hasJobFailed = true;
  }

  /** @internal Releases the lock with this outcome. If an unlock is already in progress, waits for that one. */
  finish(outcome: Outcome | undefined): Promise<void> {
    const { report } = this.ticket.request;
    if (!report) {
      return this.startUnlock(outcome);
    }
    report.onHoldEnded();
    // The handler runs in the caller's async context.
    return this.startUnlock(outcome).finally(() => this.reportEnd(report));
  }

  private reportEnd(report: LockReport): void {
    const { unlock } = this.ticket;
    const loss = this.loss ?? unlock?.earlyLoss;
    // A loss is reported when the last callback under the lock exits, which calls `finish` again.
    const isEarly = loss && this.isUsed;
    if (!isEarly && !unlock?.isDetach) {
      report.reportEnd(loss, unlock?.outcome);
    }
  }

  private startUnlock(outcome: Outcome | undefined): Promise<void> {
    if (this.hasJobFailed) {
      outcome = { status: "FAILURE", note: outcome?.note };
    }
    const isJobSuccess = this.isJob && outcome?.status === "SUCCESS";
    if (isJobSuccess && this.lacksOutcome) {
      const problem = `lock ${this.key} was released without an outcome, so its job is not recorded as successful; use unlock({ success: true })`;
      return Promise.reject(new TypeError(problem));
    }
    if (this.state === "ended") {
      // After `close`, report the loss only to a caller that is trying to record a job's success.
      if (this.loss && (!this.isClosed || isJobSuccess)) {
        return Promise.reject(this.loss);
      }
      return Promise.resolve();
    }
    if (!this.releasing) {
      if (this.state === "held" && !outcome?.status) {
        this.lacksOutcome = true;
      }
      this.releasing = new Pending();
      this.state = "releasing";
      this.letProcessEnd?.();
      refProcess();
      this.connection.session.unlock(this.ticket, outcome, clock());
      this.connection.wake();
    }
    return this.releasing.promise;
  }

  /** @internal */
  onNotification(notification: Notification): void {
    switch (notification.kind) {
      case "granted":
        return this.onGranted();
      case "unlocked":
      case "lost":
        return this.onEnded(notification.error);
      case "nearEnd":
        return this.onNearEnd(notification.error);
      case "queued":
        return this.onQueued(notification.ahead, notification.details);
      case "full":
        return this.endWait(() => this.grant.resolve(undefined));
      case "failed":
        return this.endWait(() => this.grant.reject(notification.error));
      case "overdue":
        return this.settleRelease(notification.error);
      case "contended":
        return this.callLater(() =>
          this.options.onContended?.(notification.waiters),
        );
      case "releaseRequested":
        return this.callLater(() =>
          this.onReleaseRequested(notification.request),
        );
      case "extended": {
        const result = this.extensions?.get(notification.renewal);
        if (notification.error) {
          result?.reject(notification.error);
        } else {
          result?.resolve();
        }
      }
    }
  }

  /** Calls `onQueued` and `onWaitDetails`. Either may cancel the wait, and if one throws, the request fails with its error. */
  private onQueued(ahead: number, details: SessionEvent["waitDetails"]): void {
    try {
      if (this.state === "waiting") {
        this.options.onQueued?.(ahead);
      }
      if (
        this.state === "waiting" &&
        !isDeepStrictEqual(details, this.waitDetails)
      ) {
        this.waitDetails = details;
        this.options.onWaitDetails?.(toWaitDetails(details));
      }
    } catch (error) {
      this.giveUp(error);
    }
  }

  private onReleaseRequested(request: ReleaseRequest): void {
    this.guards?.forEach((guard) => guard.onReleaseRequested(request));
    this.options.onReleaseRequested?.(request);
  }

  private onNearEnd(loss: LockLost): void {
    if (this.state === "held") {
      this.nearEnd = loss;
      this.guards?.forEach((guard) => guard.onNearEnd(loss));
      outsideOfScopes(() => this.controller?.abort(loss));
    }
  }

  private onGranted(): void {
    if (this.state !== "waiting") {
      return;
    }
    this.stopWaiting();
    this.state = "held";
    this.fencingToken = this.ticket.token;
    this.slot = this.ticket.slot;
    this.member = this.ticket.members[0];
    this.members = this.ticket.members;
    if (this.options.onContended || this.options.onReleaseRequested) {
      // These callbacks need the process to stay alive, which a no-op listener on the signal achieves.
      this.signal.addEventListener("abort", () => undefined);
    }
    this.grant.resolve(this);
  }

  private onEnded(error: Error | undefined): void {
    if (error instanceof LockLost) {
      error = this.withStall(error);
    }
    this.onLeft?.();
    if (this.state !== "ended") {
      this.end(error instanceof LockLost ? error : undefined);
    }
    this.settleRelease(error);
  }

  /** Returns the loss, with a message that names the cause if a stall of this process explains it. */
  private withStall(loss: LockLost): LockLost {
    if (loss.reason !== "EXPIRED" && loss.reason !== "DISCONNECTED") {
      return loss;
    }
    const { heldUntil, ttlMs, grantedMs } = this.ticket;
    const lease = { start: heldUntil - (ttlMs || grantedMs), end: heldUntil };
    const stallMs = this.connection.stalls.during(lease, clock());
    if (stallMs === undefined) {
      return loss;
    }
    const seconds = Math.floor(stallMs / 10) / 100;
    // Drop the last connection error, which would blame the server for the stall.
    const message = messageOf(loss).replace(/(renewed in time): [^]*/, "$1");
    const text = `${message} (this process stalled for at least ${seconds} s)`;
    return new LockLost(
      loss.reason,
      `${text}; the event loop was blocked, or the process was paused or starved of CPU`,
    );
  }

  /** Settles the pending `unlock` or `handOver` promise, if any. */
  private settleRelease(error: Error | undefined): void {
    const release = this.releasing;
    if (!release) {
      return;
    }
    this.releasing = undefined;
    unrefProcess();
    if (error) {
      release.reject(error);
    } else {
      release.resolve();
    }
  }

  /** Defers a callback until the application has received the lock, because the callback probably uses it. */
  private callLater(callback: () => void): void {
    const callIfHeld = (): void => {
      if (this.state === "held") {
        callback();
      }
    };
    this.grant.promise.then(
      () => setImmediate(callIfHeld),
      () => undefined,
    );
  }

  /** Ends the wait without a lock, unless the wait is already over. `settle` resolves or rejects the caller's promise. */
  private endWait(settle: () => void): void {
    if (this.state === "waiting") {
      this.stopWaiting();
      this.end();
      settle();
    }
  }

  private stopWaiting(): void {
    unrefProcess();
    if (this.cancel) {
      this.options.signal?.removeEventListener("abort", this.cancel);
    }
  }

  /** Keeps the process alive until a server has confirmed the unlock, detach or cancellation, for at most `LEAVE_MS`. */
  private leaveInBackground(): void {
    this.connection.wake();
    const left = new Promise<void>((resolve) => {
      this.onLeft = resolve;
    });
    void endsWithin(left, LEAVE_MS);
  }

  private end(loss?: LockLost): void {
    this.state = "ended";
    this.loss = loss;
    this.owner.locks.delete(this);
    this.letProcessEnd?.();
    // Wake the pending `extend` calls, which then throw because the lock is no longer held.
    this.extensions?.forEach((result) => result.resolve());
    if (loss) {
      this.ticket.request.report?.onHoldEnded();
      this.guards?.forEach((guard) => guard.onLost(loss, this.key));
      outsideOfScopes(() => this.controller?.abort(loss));
    }
  }
}

export function ignoreUnavailable(error: unknown): void {
  if (!(error instanceof Unavailable)) {
    throw error;
  }
}

/** Unlike `process.emitWarning`, this is synchronous, because applications call `process.exit` as soon as `close` resolves. */
export function warnOfClose(text: string): void {
  const fields = { name: "Warning", code: "TICKETLOCK_CLOSE" };
  process.emit("warning", Object.assign(new Error(text), fields));
}

/**
 * Copies the options that a lock needs later, so that the caller can reuse its options object. Binds each callback to the async context of
 * the request rather than that of the connection.
 */
export function keptOptions(options: LockOptions): LockOptions {
  const bind = <T>(callback: ((value: T) => void) | undefined) => {
    if (!callback) {
      return callback;
    }
    return AsyncResource.bind((value: T) =>
      outsideOfScopes(() => callback.call(options, value)),
    );
  };
  const { signal, onQueued, onWaitDetails, onContended, onReleaseRequested } =
    options;
  return {
    signal,
    onQueued: bind(onQueued),
    onWaitDetails: bind(onWaitDetails),
    onContended: bind(onContended),
    onReleaseRequested: bind(onReleaseRequested),
  };
}

let randomPool = Buffer.alloc(0);
let randomUsed = 0;

/** Returns a random request ID. IDs are generated in bulk, because one `randomBytes` call costs about as much as a whole lock. */
export function newRequestId(): Buffer {
  if (randomUsed === randomPool.length) {
    randomPool = randomBytes(256 * REQUEST_ID_BYTES);
    randomUsed = 0;
  }
  const id = randomPool.subarray(randomUsed, randomUsed + REQUEST_ID_BYTES);
  randomUsed += REQUEST_ID_BYTES;

  // Copies of a memory snapshot start with the same pool. With the same ID, they would share one lock and one fencing token.
  const [, nanoseconds] = process.hrtime();
  id.writeInt32LE(id.readInt32LE(0) ^ Date.now(), 0);
  id.writeInt32LE(id.readInt32LE(4) ^ nanoseconds, 4);
  return id;
}
