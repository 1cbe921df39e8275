// A lock, from the request until it is released or lost.

import { once } from "node:events";
import { inspect } from "node:util";

import { status, type ServiceError } from "@grpc/grpc-js";

import {
  toDuration,
  toMilliseconds,
  toOutcome,
  type LockRequest,
  type LockResponse,
  type LockStream,
  type Refused,
  type UnlockResponse,
} from "./api.js";
import { CALL_MS, clock, CLOCK_MS, CONNECT_MS, LEASE_PART, LEAVE_MS, RETRY_MS, type Client } from "./client.js";
import { backOffMs, closed, endedEarly, fromGrpc, isTransient, LockLost, NotAcquired, TicketlockError, Unavailable } from "./errors.js";
import { endsWithin, keepAlive, keepAliveForListeners, sleep } from "./liveness.js";
import { toRequest, type LockOptions } from "./options.js";

/** The time in which the reason of a loss can still arrive after a refused renewal. */
const REASON_MS = 1_000;
/** The minimum time between two renewals. */
const RENEW_MS = 50;
/** Without a server, a request with a wait timeout fails this long after its timeout. */
const EXTRA_MS = 3_000;

/** A lock that this client holds. */
export class Lock {
  /** Higher than all earlier tokens of this key. Resources should refuse writes with a smaller token than the highest one that they have seen. */
  fencingToken = 0;
  /** With permits: a number from 0 to capacity - 1 that no other holder has. */
  slot: number | undefined;
  private readonly ended = new AbortController();
  private readonly letProcessEnd = keepAliveForListeners(this.ended.signal);
  private releasing: Promise<void> | undefined;
  private isReleased = false;
  /** True if the lock is not renewed any more, and its events are ignored. */
  private isStopped = false;
  /**
   * The stream has ended without an error or a last event. Either another program has released the lock, or a proxy has ended the stream.
   * The next stream tells which.
   */
  private mayBeUnlocked = false;
  /** The lock is certainly held until the deadline. The server ends the lease a little later. */
  private deadline = 0;
  private leaseEnd = 0;
  private ttlMs: number;
  private expiryReason = "EXPIRED";
  private storeId = "";
  /** The number of attempts that the server has refused with a delay. They have changed nothing. */
  private refusals = 0;
  private stream: LockStream | undefined;
  /** Ends when the server knows the latest request, or does not respond. */
  private responded: Promise<unknown> = Promise.resolve();
  private timer: NodeJS.Timeout | undefined;
  private grant!: (error?: Error) => void;
  readonly granted = new Promise<void>((resolve, reject) => {
    this.grant = (error) => (error ? reject(error) : resolve());
  });

  constructor(
    private readonly client: Client,
    private readonly request: LockRequest,
    private readonly options: LockOptions,
  ) {
    this.ttlMs = toMilliseconds(request.ttl);
    if (options.onContended || options.onReleaseRequested) {
      // These callbacks count as listeners.
      this.signal.addEventListener("abort", () => undefined);
    }
  }

  get key(): string {
    return this.request.key;
  }

  /** True if the lock is certainly held at this moment. */
  get isHeld(): boolean {
    return this.validForMs > 0;
  }

  /** The time for which the lock is certainly held without another renewal. */
  get validForMs(): number {
    return this.isStopped ? 0 : Math.max(0, this.deadline - clock());
  }

  /**
   * Aborted with a `LockLost` error if the lock is lost. Pass it to everything that must end then, such as `fetch`. Its listeners keep the
   * process alive.
   */
  get signal(): AbortSignal {
    return this.ended.signal;
  }

  /**
   * Releases the lock, and tells the next holder whether the work was successful. Throws `LockLost` if it was lost before. After
   * `Unavailable`, the release continues in the background.
   */
  unlock({ success = true, note = "" } = {}): Promise<void> {
    return this.finish(toOutcome(success, note));
  }

  /** Like `unlock`, but returns false if there was nothing to release, because the lock was released or lost before. */
  async release({ success = true, note = "" } = {}): Promise<boolean> {
    const isFirst = !this.isStopped;
    try {
      await this.unlock({ success, note });
    } catch (error) {
      if (error instanceof LockLost) {
        return false;
      }
      throw error;
    }
    return isFirst;
  }

  /** Starts a new lease now, optionally with a new length. The lock never ends earlier for it. Throws `LockLost` if it has ended. */
  async extend(ttlMs?: number): Promise<void> {
    this.checkHeld();
    await keepAlive(this.renewLease(ttlMs, Math.min(this.deadline, clock() + this.client.timeoutMs)));
    this.checkHeld();
  }

  /** Leaves the lock to its lease. Returns the fencing token, with which any client can call `renew` and `unlockToken`. */
  detach(): number {
    this.checkHeld();
    this.end();
    return this.fencingToken;
  }

  /** @internal The stream contains the token and the request id. */
  [inspect.custom](): object {
    return { key: this.key, fencingToken: this.fencingToken, isHeld: this.isHeld };
  }

  private checkHeld(): void {
    if (!this.isHeld) {
      throw this.signal.reason ?? new LockLost("EXPIRED", `the lock ${this.key} has ended`);
    }
  }

  private async finish(outcome: object | undefined): Promise<void> {
    if (!this.isReleased && !this.signal.aborted && !(await endsWithin(this.startRelease(outcome), this.client.timeoutMs))) {
      throw new Unavailable("UNAVAILABLE", `no server has confirmed the release of ${this.key}; the client tries until it is closed`);
    }
    this.signal.throwIfAborted();
  }

  /** Releases the lock at the end of an `await using` block. If no server responds, that continues in the background. */
  async [Symbol.asyncDispose](): Promise<void> {
    try {
      // The block may have failed, so the next holder gets no outcome.
      await this.finish(undefined);
    } catch (error) {
      if (!(error instanceof Unavailable)) {
        throw error;
      }
    }
  }

  /** Releases the lock or leaves the queue in the background. */
  leave(): void {
    if (!this.isStopped) {
      this.grant(closed());
      if (this.request.attach.number > this.refusals) {
        // After an error, the lock ends with its lease, or the request with its connection.
        endsWithin(this.startRelease(undefined), LEAVE_MS).catch(() => undefined);
      }
      this.end();
    }
  }

  /** Reads the events of the request until it has ended. After a lost connection, the same request continues. */
  async follow(): Promise<void> {
    let unavailableAt = clock() + Math.min(CONNECT_MS, this.client.timeoutMs);
    const { wait_timeout: waitTimeout } = this.request;
    const waitEnd = waitTimeout ? clock() + toMilliseconds(waitTimeout) : Infinity;
    while (!this.isStopped) {
      this.request.attach.number += 1;
      const [current, channel] = this.client.channel();
      const stream = this.client.stream(channel, this.request);
      // A server that works responds at once.
      const timer = setTimeout(() => stream.cancel(), CALL_MS).unref();
      this.responded = Promise.race([once(stream, "metadata"), once(stream, "status")]).catch(() => undefined);
      void this.responded.then(() => clearTimeout(timer));
      this.stream = stream;
      const retryAt = clock() + RETRY_MS;
      let hasEvents = false;
      try {
        for await (const response of stream) {
          if (this.isStopped) {
            return;
          }
          unavailableAt = Infinity;
          hasEvents = true;
          this.onResponse(response as LockResponse);
          this.mayBeUnlocked = false;
        }
        this.mayBeUnlocked ||= hasEvents;
        throw endedEarly();
      } catch (cause) {
        // The request has ended, so the end of its stream is not a failure.
        if (this.isStopped) {
          return;
        }
        const error = cause as ServiceError;
        const pauseMs = backOffMs(error);
        if (pauseMs !== undefined) {
          if (!(await this.backOff(pauseMs, waitEnd))) {
            return this.grant(fromGrpc(error));
          }
          unavailableAt = Infinity;
          continue;
        }
        unavailableAt = Math.min(unavailableAt, clock() + this.client.timeoutMs);
        // A lock that is already held only depends on its renewals.
        if (!isTransient(error) && !this.fencingToken) {
          return this.grant(fromGrpc(error));
        }
        // If a proxy ends a stream that has worked, the address is probably still the right one.
        const isReset = hasEvents && [status.CANCELLED, status.INTERNAL, status.UNKNOWN].includes(error.code);
        await this.client.failOver(current, error, isReset);
        if (clock() > Math.min(unavailableAt, waitEnd + EXTRA_MS) && !this.fencingToken) {
          return this.grant(fromGrpc(error));
        }
      }
      await sleep(retryAt - clock());
    }
  }

  /** Waits until a refused request can be repeated. Returns false at once if the wait for the lock would end before. */
  private async backOff(pauseMs: number, waitEnd: number): Promise<boolean> {
    this.refusals += 1;
    if (waitEnd < Infinity && !this.fencingToken) {
      const leftMs = Math.floor(waitEnd - clock() - pauseMs);
      if (leftMs <= 0) {
        return false;
      }
      this.request.wait_timeout = toDuration(leftMs);
    }
    await sleep(pauseMs);
    return true;
  }

  /** Extends the lease, and keeps doing so unless the application does. */
  async renew(): Promise<void> {
    await this.renewLease(undefined, this.deadline || clock() + this.client.timeoutMs);
    if (this.isStopped) {
      throw this.signal.reason ?? closed();
    }
    this.keepLease();
  }

  /** Extends the lease, and determines until when the lock is held. */
  private async renewLease(ttlMs: number | undefined, deadline: number): Promise<void> {
    const sent = clock();
    const leaseMs = await this.client.sendRenewal(this.key, this.fencingToken, ttlMs, deadline);
    if (!leaseMs) {
      const error = new LockLost(this.expiryReason, `the lock ${this.key} has ended`);
      this.deadline = 0;
      // The stream tells the reason, if there is one.
      this.schedule(() => this.end(error), REASON_MS);
      throw error;
    }
    this.ttlMs = ttlMs ?? this.ttlMs;
    if (this.options.maxHoldMs && leaseMs < this.ttlMs * LEASE_PART) {
      this.expiryReason = "MAX_HOLD";
    }
    this.deadline = Math.max(this.deadline, sent + leaseMs * LEASE_PART - CLOCK_MS);
    this.leaseEnd = Math.max(this.leaseEnd, clock() + leaseMs + CLOCK_MS);
  }

  private keepLease(): void {
    if (this.options.autoRenew === false) {
      return this.scheduleExpiry("was not extended in time");
    }
    const onError = (error: unknown) => error instanceof LockLost || this.scheduleExpiry(`could not be renewed: ${error}`);
    this.schedule(() => void this.renew().catch(onError), Math.max(RENEW_MS, this.validForMs / 3));
  }

  /** Reports the end of the lease, unless it is extended before. Then tells the server, which starts the lease again if it restarts. */
  private scheduleExpiry(problem: string): void {
    const { deadline } = this;
    this.schedule(() => {
      if (this.deadline > deadline) {
        return this.keepLease();
      }
      // Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
      const outcome = this.options.lockDelayMs ? { status: "OUTCOME_STATUS_LOST" } : undefined;
      this.track(sleep(this.leaseEnd - clock()).then(() => this.sendUnlock(outcome, true)));
      this.end(new LockLost(this.expiryReason, `the lock ${this.key} ${problem}`));
    }, this.validForMs);
  }

  private schedule(task: () => void, milliseconds: number): void {
    clearTimeout(this.timer);
    this.timer = this.isStopped ? undefined : setTimeout(task, milliseconds).unref();
  }

  /** Releases the lock or leaves the queue. From now on, only the response tells whether the lock was lost. */
  private startRelease(outcome: object | undefined): Promise<void> {
    if (!this.releasing) {
      this.stop();
      this.releasing = this.runRelease(outcome, clock() < this.deadline);
      this.track(this.releasing);
    }
    return this.releasing;
  }

  private async runRelease(outcome: object | undefined, wasHeld: boolean): Promise<void> {
    // Order: an unlock that overtakes its request has no effect.
    await this.responded;
    try {
      const { result, ended_by: endedBy } = await this.sendUnlock(outcome);
      const reason = withoutPrefix(endedBy ?? "").replace("UNSPECIFIED", "");
      // The result of a repeated unlock is ALREADY_RELEASED if the first response was lost.
      const isRepeated = result === "UNLOCK_RESULT_ALREADY_RELEASED" && wasHeld && !reason;
      if (result !== "UNLOCK_RESULT_RELEASED" && !isRepeated) {
        this.end(new LockLost(reason || "EXPIRED", `the lock ${this.key} was lost`));
      }
    } catch (error) {
      if (outcome) {
        // The lock must not stay held because of a note that is too long.
        await this.sendUnlock(undefined);
      }
      throw error;
    } finally {
      this.end();
      this.stream?.cancel();
    }
  }

  private sendUnlock(outcome: object | undefined, abandoned = false): Promise<UnlockResponse> {
    const { key, owner, request_id } = this.request;
    const request = { key, owner, request_id, fencing_token: this.fencingToken, outcome, abandoned };
    // If no server has ever responded, it is unlikely that one knows the request.
    return this.storeId ? this.client.deliverUnlock(request) : this.client.call("Unlock", request, clock() + REASON_MS);
  }

  /** Lets `close` wait for a release. */
  private track(release: Promise<unknown>): void {
    const tracked: Promise<void> = release.catch(() => undefined).then(() => void this.client.releases.delete(tracked));
    this.client.releases.add(tracked);
  }

  private onResponse({ store_id: storeId, queued, granted, contended, revoke_requested: asked, lost, refused }: LockResponse): void {
    const store = storeId?.toString("hex") ?? "";
    if (store && this.storeId && store !== this.storeId && this.fencingToken) {
      this.end(new LockLost("STORE_CHANGED", `the server does not know the lock ${this.key} any more`));
    }
    this.storeId = store || this.storeId;
    if (queued) {
      this.options.onQueued?.(queued.position ?? 0);
    } else if (contended) {
      this.notify(() => this.options.onContended?.(contended.waiters ?? 0));
    } else if (asked) {
      const request = { by: asked.by ?? "", message: asked.reason ?? "", withinMs: toMilliseconds(asked.time_left) };
      this.notify(() => this.options.onReleaseRequested?.(request));
    } else if (granted && !this.fencingToken) {
      this.fencingToken = granted.fencing_token;
      this.slot = granted.slot;
      // From now on, a repeated request must not wait for another lock.
      this.request.attach.mode = "ATTACH_MODE_ONLY";
      this.grant();
    } else if (lost) {
      const text = lost.by ? `${lost.by}: ${lost.message}` : `the lock ${this.key} was lost`;
      const error = new LockLost(withoutPrefix(lost.reason), text);
      // The grant itself may have been lost with an earlier stream.
      this.grant(error);
      this.end(error);
    } else if (refused && this.fencingToken && this.mayBeUnlocked) {
      this.end(new LockLost("UNLOCKED", `another program has released the lock ${this.key}`));
    } else if (refused && this.fencingToken) {
      this.end(new LockLost("EXPIRED", `the lock ${this.key} has ended while the connection was lost`));
    } else if (refused) {
      this.grant(notAcquired(this.key, refused));
      this.end();
    }
  }

  /** Runs a callback after the application has received the lock, because it probably uses it. */
  private notify(callback: () => void): void {
    setTimeout(() => this.isStopped || (this.leaseEnd ? callback() : this.notify(callback)), CLOCK_MS);
  }

  private stop(): void {
    this.letProcessEnd();
    this.isStopped = true;
    clearTimeout(this.timer);
  }

  private end(error?: LockLost): void {
    if (this.isReleased || this.signal.aborted) {
      return;
    }
    this.stop();
    if (!this.releasing) {
      this.stream?.cancel();
    }
    this.client.locks.delete(this);
    if (error) {
      this.ended.abort(error);
    } else {
      this.isReleased = true;
    }
  }
}

/** Waits for a lock. */
export async function acquire(client: Client, key: string, options: LockOptions): Promise<Lock> {
  options.signal?.throwIfAborted();
  const lock = new Lock(client, toRequest(key, client.owner, options), { ...options });
  let cancel = () => {};
  const cancelled = new Promise<never>((_, reject) => {
    cancel = () => reject(options.signal?.reason);
    options.signal?.addEventListener("abort", cancel);
  });
  client.locks.add(lock);
  try {
    void lock.follow();
    await keepAlive(Promise.race([lock.granted, cancelled]));
    // Only the response to a renewal tells for how long the lock is held.
    await keepAlive(Promise.race([lock.renew(), cancelled]));
    return lock;
  } catch (error) {
    lock.leave();
    throw error;
  } finally {
    options.signal?.removeEventListener("abort", cancel);
  }
}

/** Returns the name of a reason, such as `WAIT_TIMEOUT`. */
function withoutPrefix(reason: string): string {
  return reason.replace(/^\w+_REASON_/, "");
}

function notAcquired(key: string, { reason, obstacle }: Refused): TicketlockError {
  let text = `the lock ${key} was not acquired`;
  if (obstacle?.holder) {
    text += `, because ${obstacle.holder.owner} holds it`;
  } else if (obstacle?.operator) {
    text += `: ${obstacle.operator.by}: ${obstacle.operator.message}`;
  }
  return new NotAcquired(withoutPrefix(reason), text);
}
