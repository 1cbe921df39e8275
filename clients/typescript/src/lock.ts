// A lock, from the request until it is released or lost.

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { status, type ServiceError } from "@grpc/grpc-js";

import {
  toDuration,
  toMilliseconds,
  type LockRequest,
  type LockResponse,
  type LockStream,
  type Refused,
  type RenewResponse,
  type UnlockResponse,
} from "./api.js";
import { CALL_MS, clock, CONNECT_MS, RETRY_MS, type Client } from "./client.js";
import { closed, endedEarly, fromGrpc, isTransient, LockLost, NotAcquired, TicketlockError, Unavailable } from "./errors.js";

/** The time in which the reason of a loss can still arrive after a refused renewal. */
const REASON_MS = 1_000;
/** The minimum time between two renewals. */
const RENEW_MS = 50;
/** The clocks of client and server may differ by 1 %, so the client counts on a shorter lease. */
const LEASE_PART = 0.98;
/** The maximum time for releases in the background, because `close` waits for them. */
const LEAVE_MS = 5_000;
/** Without a server, a request with a wait timeout fails this long after its timeout. */
const EXTRA_MS = 3_000;
/** The resolution of the clock. */
const CLOCK_MS = 10;

export interface LockOptions {
  /** Limits the time in the queue. 0 means that the request never waits. Default: no limit. */
  waitTimeoutMs?: number;
  /** The length of the lease. If this process dies or becomes unreachable, the lock ends after at most this time. Default: 30 s. */
  ttlMs?: number;
  /** Information for everybody who can see the lock. */
  metadata?: Record<string, string>;
  /** Cancels the request while it waits. */
  signal?: AbortSignal;
  /** Called with the number of requests ahead, whenever it changes. */
  onQueued?: (ahead: number) => void;
}

/** A lock that this client holds. */
export class Lock {
  /** Higher than all earlier tokens of this key. Resources should refuse writes with a smaller token than the highest one that they have seen. */
  fencingToken = 0;
  private readonly ended = new AbortController();
  private isReleased = false;
  /** True if the lock is not renewed any more, and its events are ignored. */
  private isStopped = false;
  /**
   * The stream has ended without an error or a last event. Either another program has released the lock, or a proxy has ended the stream.
   * The next stream tells which.
   */
  private mayBeUnlocked = false;
  private deadline = 0;
  private storeId = "";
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
    private readonly onQueued: ((ahead: number) => void) | undefined,
  ) {}

  get key(): string {
    return this.request.key;
  }

  /** True if nobody else can hold the lock at this moment. */
  get isHeld(): boolean {
    return !this.isStopped && clock() < this.deadline;
  }

  /** Aborted with a `LockLost` error if the lock is lost. Pass it to everything that must end then, such as `fetch`. */
  get signal(): AbortSignal {
    return this.ended.signal;
  }

  /** Releases the lock, and tells the next holder whether the work was successful. Throws `LockLost` if it was lost before. */
  unlock({ success = true, note = "" } = {}): Promise<void> {
    return this.finish({ status: success ? "OUTCOME_STATUS_SUCCESS" : "OUTCOME_STATUS_FAILURE", note });
  }

  private async finish(outcome: object | undefined): Promise<void> {
    if (!this.isReleased && !this.signal.aborted) {
      const wasHeld = clock() < this.deadline;
      const { result, ended_by: endedBy } = await this.release(outcome, this.client.timeoutMs);
      const reason = withoutPrefix(endedBy ?? "").replace("UNSPECIFIED", "");
      // The result of a repeated unlock is ALREADY_RELEASED if the first response was lost.
      const isRepeated = result === "UNLOCK_RESULT_ALREADY_RELEASED" && wasHeld && !reason;
      const isReleased = result === "UNLOCK_RESULT_RELEASED" || isRepeated;
      this.end(isReleased ? undefined : new LockLost(reason || "EXPIRED", `the lock ${this.key} was lost`));
    }
    this.signal.throwIfAborted();
  }

  /** Releases the lock at the end of an `await using` block. If no server responds, it ends with its lease. */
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
    if (this.isReleased || this.signal.aborted) {
      return;
    }
    this.grant(closed());
    this.isReleased = true;
    this.client.locks.delete(this);
    const release: Promise<void> = this.release(undefined, this.storeId ? LEAVE_MS : REASON_MS)
      // The lock ends with its lease, or the request with its connection.
      .catch(() => undefined)
      .then(() => void this.client.releases.delete(release));
    this.client.releases.add(release);
  }

  /** Reads the events of the request until it has ended. After a lost connection, the same request continues. */
  async follow(): Promise<void> {
    let unavailableAt = clock() + Math.min(CONNECT_MS, this.client.timeoutMs);
    const { wait_timeout: waitTimeout } = this.request;
    const giveUpAt = waitTimeout ? clock() + toMilliseconds(waitTimeout) + EXTRA_MS : Infinity;
    while (!this.isStopped) {
      this.request.attach.number += 1;
      const [current, channel] = this.client.channel();
      const stream = this.client.stream(channel, this.request);
      // A server that works responds at once.
      const timer = setTimeout(() => stream.cancel(), CALL_MS);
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
        unavailableAt = Math.min(unavailableAt, clock() + this.client.timeoutMs);
        // A lock that is already held only depends on its renewals.
        if (!isTransient(error) && !this.fencingToken) {
          return this.grant(fromGrpc(error));
        }
        // If a proxy ends a stream that has worked, the address is probably still the right one.
        const isReset = hasEvents && [status.CANCELLED, status.INTERNAL, status.UNKNOWN].includes(error.code);
        await this.client.failOver(current, error, isReset);
        if (clock() > Math.min(unavailableAt, giveUpAt) && !this.fencingToken) {
          return this.grant(fromGrpc(error));
        }
      }
      await sleep(Math.max(0, retryAt - clock()));
    }
  }

  /** Extends the lease, and determines until when the lock is held. */
  async renew(): Promise<void> {
    const sent = clock();
    const request = { items: [{ key: this.key, fencing_token: this.fencingToken }] };
    const deadline = this.deadline || sent + this.client.timeoutMs;
    const { results } = await this.client.call<RenewResponse>("Renew", request, deadline);
    if (results[0]?.status !== "RENEW_STATUS_RENEWED") {
      throw new LockLost("EXPIRED", `the lock ${this.key} has ended`);
    }
    this.deadline = sent + toMilliseconds(results[0].ttl) * LEASE_PART - CLOCK_MS;
    if (this.isStopped) {
      throw this.signal.reason ?? closed();
    }
    this.timer = setTimeout(() => void this.renewAgain(), Math.max(RENEW_MS, (this.deadline - clock()) / 3));
  }

  private async renewAgain(): Promise<void> {
    try {
      await this.renew();
    } catch (error) {
      const isRefused = error instanceof LockLost;
      this.deadline = isRefused ? 0 : this.deadline;
      // The stream tells the reason, if there is one.
      await sleep(isRefused ? REASON_MS : Math.max(0, this.deadline - clock()));
      if (this.isStopped) {
        return;
      }
      this.end(isRefused ? error : new LockLost("EXPIRED", `the lock ${this.key} could not be renewed: ${error}`));
    }
  }

  /**
   * Releases the lock or leaves the queue. From now on, only the response tells whether the lock was lost. Without one, it ends with its
   * lease.
   */
  private async release(outcome: object | undefined, milliseconds: number): Promise<UnlockResponse> {
    this.stop();
    // Order: an unlock that overtakes its request has no effect.
    await this.responded;
    const { key, owner, request_id } = this.request;
    const request = { key, owner, request_id, fencing_token: this.fencingToken, outcome };
    try {
      return await this.client.call("Unlock", request, clock() + milliseconds);
    } finally {
      this.stream?.cancel();
    }
  }

  private onResponse({ store_id: storeId, queued, granted, lost, refused }: LockResponse): void {
    const store = storeId?.toString("hex") ?? "";
    if (store && this.storeId && store !== this.storeId && this.fencingToken) {
      this.end(new LockLost("STORE_CHANGED", `the server does not know the lock ${this.key} any more`));
    }
    this.storeId = store || this.storeId;
    if (queued) {
      this.onQueued?.(queued.position ?? 0);
    } else if (granted && !this.fencingToken) {
      this.fencingToken = granted.fencing_token;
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

  private stop(): void {
    this.isStopped = true;
    clearTimeout(this.timer);
  }

  private end(error?: LockLost): void {
    if (this.isReleased || this.signal.aborted) {
      return;
    }
    this.stop();
    this.stream?.cancel();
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
  const ttlMs = options.ttlMs ?? 30_000;
  const request: LockRequest = {
    key,
    owner: client.owner,
    request_id: randomBytes(16),
    attach: { number: 0, mode: "ATTACH_MODE_OR_CREATE" },
    on_disconnect: "ON_DISCONNECT_GRACE",
    client_renews: true,
    ttl: toDuration(ttlMs),
    metadata: Object.entries(options.metadata ?? {}).map(([key, value]) => ({ key, value })),
    events: { queue_updates: options.onQueued !== undefined },
  };
  if (options.waitTimeoutMs !== undefined) {
    request.wait_timeout = toDuration(options.waitTimeoutMs);
  }
  const lock = new Lock(client, request, options.onQueued);
  let cancel = () => {};
  const cancelled = new Promise<never>((_, reject) => {
    cancel = () => reject(options.signal?.reason);
    options.signal?.addEventListener("abort", cancel);
  });
  client.locks.add(lock);
  try {
    void lock.follow();
    await Promise.race([lock.granted, cancelled]);
    // Only the response to a renewal tells for how long the lock is held.
    await Promise.race([lock.renew(), cancelled]);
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
