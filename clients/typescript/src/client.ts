// The API of the client. It checks arguments, and gives each request to a session of the right partition. It knows nothing of the protocol.

import { hostname } from "node:os";
import { inspect } from "node:util";

import { GET_LOCK, RENEW, UNLOCK, type Method } from "./api.js";
import { clock, sleep } from "./clock.js";
import { dependsOnArrival, type Request } from "./ticket.js";
import {
  closed,
  invalidTtl,
  LockLost,
  NotAcquired,
  TicketlockError,
  Unavailable,
} from "./errors.js";
import {
  addHeaders,
  ownTlsSource,
  ownTokenSource,
  type Hooks,
} from "./hooks.js";
import { toLockInfo, type LockInfo } from "./info.js";
import { certainUntil } from "./leases.js";
import { endsWithin, keepAlive } from "./liveness.js";
import { ignoreUnavailable, LEAVE_MS, Lock, newRequestId } from "./lock.js";
import { Metadata } from "./metadata.js";
import {
  checkCallback,
  toDuration,
  toFencingToken,
  toFlag,
  toKey,
  toLimit,
  toObject,
  toOutcome,
  toRequest,
  toText,
} from "./options.js";
import type {
  LockOptions,
  UnlockOptions,
  WaitMode,
  WithLockOptions,
} from "./options.js";
import { Partitions, type Partition } from "./partitions.js";
import { RETRY_MS } from "./servers.js";
import {
  checkCredentials,
  listEndpoints,
  parseEndpoint,
  tlsSource,
  tokenSource,
  type Credentials,
} from "./settings.js";
import { currentScope, findScope, inScope, type Scope } from "./tasks.js";

/** Bound: the partitions that one request tries. Two of them can refer to each other until both know of a move. */
const HOPS_MAX = 8;

export interface ClientOptions extends Credentials, Hooks {
  /** The name that other users see. Default: host and process id. */
  owner?: string;
  /** The time without any server after which a waiting request fails with `Unavailable`. A new one fails after at most 5 s. Default: 30 s. */
  timeoutMs?: number;
  /** After `WRONG_PARTITION`, goes to the servers that the error names, and remembers them. Default: false. */
  followPartitions?: boolean;
}

/** The work that `withLock` runs. */
export type Work<T> = (lock: Lock) => T | Promise<T>;

/** Connects to the active one of several servers, by default to those in TICKETLOCK_ENDPOINT. */
export class Client {
  readonly owner: string;
  readonly timeoutMs: number;
  /** Additional headers for all calls. An open session takes over a change within a few seconds. */
  readonly metadata = new Metadata();
  /** Locks that are held or requested. */
  readonly locks = new Set<Lock>();
  private readonly partitions: Partitions;
  private readonly followsPartitions: boolean;
  private closing: Promise<void> | undefined;

  constructor(endpoints?: string | string[] | null, options?: ClientOptions) {
    options = toObject("options", options);
    checkCredentials(options);
    const urls = listEndpoints(endpoints);
    this.owner = toText(
      "owner",
      options.owner ?? `${hostname()}/${process.pid}`,
    );
    this.timeoutMs =
      toLimit("timeoutMs", options.timeoutMs ?? 30_000, "INVALID_ARGUMENT") ??
      Infinity;
    this.followsPartitions =
      toFlag("followPartitions", options.followPartitions) ?? false;
    const token =
      ownTokenSource(options, this.timeoutMs) ??
      tokenSource(options, urls.map(parseEndpoint));
    addHeaders(this.metadata, options.headers, token);
    const identity = {
      token,
      tls: ownTlsSource(options) ?? tlsSource(options),
      metadata: this.metadata,
      hasOwnHeaders: Object.keys(this.metadata.getMap()).length > 0,
    };
    this.partitions = new Partitions(
      urls,
      identity,
      this.owner,
      this.timeoutMs,
    );
  }

  /** Waits for a lock. It is renewed until it is released or lost. */
  lock(key: string, options?: LockOptions): Promise<Lock> {
    try {
      const request = this.checkRequest(key, options, "wait");
      return this.acquire(request, options ?? {});
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /**
   * Returns the lock if it is free, and `null` otherwise. Throws `AlreadyDone` if the job `once` has succeeded, and `NotAcquired` with the
   * reason `REPLACED` if `sequence` is outdated.
   */
  async tryLock(key: string, options?: LockOptions): Promise<Lock | null> {
    try {
      const request = this.checkRequest(key, options, "try");
      return await this.acquire(request, options ?? {});
    } catch (error) {
      if (
        error instanceof NotAcquired &&
        error.reason !== "ALREADY_DONE" &&
        error.reason !== "REPLACED"
      ) {
        return null;
      }
      throw error;
    }
  }

  /**
   * Waits for a lock, runs `work`, releases the lock, and returns the result of the work. The next holder learns whether the work has
   * thrown. If it has not, but the lock was lost meanwhile or released by `close`, this throws `LockLost`. For a job, it throws
   * `Unavailable` if no server has confirmed the success.
   */
  withLock<T>(key: string, work: Work<T>): Promise<T>;
  withLock<T>(
    key: string,
    options: WithLockOptions | undefined,
    work: Work<T>,
  ): Promise<T>;
  async withLock<T>(
    key: string,
    second: WithLockOptions | Work<T> | undefined,
    third?: Work<T>,
  ): Promise<T> {
    let options: WithLockOptions;
    let work: Work<T>;
    if (typeof second === "function" && !third) {
      options = {};
      work = second;
    } else {
      options = toObject("options", second as WithLockOptions);
      work = third!;
    }
    // Unlike the other callbacks, this one is required, so a missing one is checked as a text.
    checkCallback("work", work || "nothing");
    const request = toRequest(toKey(key), options, clock(), "wait");
    const isReentrant = toFlag("reentrant", options.reentrant);
    const entered = isReentrant ? this.reenter(request) : undefined;
    const lock = entered ? entered.lock : await this.acquire(request, options);
    const scope = entered ?? newScope(this, lock, request);
    const isJob = lock.isJob && !entered;
    scope.users += 1;
    let result: T;
    try {
      const scopeOfWork = entered ? currentScope() : scope;
      result = await inScope(scopeOfWork, () => work(lock));
    } catch (error) {
      scope.users -= 1;
      if (scope.users === 0) {
        // The error of the work says more than that of the release.
        await lock.unlock({ success: false }).catch(() => undefined);
      } else if (isJob) {
        lock.failJob();
      }
      throw error;
    }
    scope.users -= 1;
    if (scope.users === 0 && isJob) {
      await lock.unlock({ success: true });
    } else if (scope.users === 0) {
      // A re-entry that outlasts a job cannot report a success for it.
      await lock.unlock({ success: !lock.isJob }).catch(ignoreUnavailable);
    } else if (!lock.isHeld) {
      // Other callbacks still run, but the lock has ended. If it was lost, this throws the reason.
      await lock.unlock(isJob ? { success: true } : undefined);
    } else if (isJob) {
      lock.failJob();
      throw new TypeError(
        `the lock ${lock.key} is still re-entered, so its job counts as failed; await the inner calls of withLock`,
      );
    }
    lock.checkNotClosed();
    return result;
  }

  /** Returns who holds the key, and who waits for it. */
  async get(key: string): Promise<LockInfo> {
    key = toKey(key);
    return toLockInfo(await this.call(key, GET_LOCK, { key }));
  }

  /** Extends the lease of a detached lock. Returns the milliseconds for which it is certainly held, or 0 if it has ended. */
  async renew(
    key: string,
    fencingToken: number,
    ttlMs?: number,
  ): Promise<number> {
    const item = {
      key: toKey(key),
      fencingToken: toFencingToken(fencingToken),
      ttl: toDuration("ttlMs", ttlMs, "INVALID_TTL"),
    };
    const sentAt = clock();
    const response = await this.call(item.key, RENEW, { items: [item] });
    const result = response.results?.[0];
    if (result?.status === "INVALID_TTL") {
      throw invalidTtl(ttlMs);
    }
    return Math.max(0, certainUntil(sentAt, result?.ttl ?? 0) - clock());
  }

  /** Releases a detached lock. Returns false if it had already ended. The default reports a success, also for a job. */
  async unlockToken(
    key: string,
    fencingToken: number,
    options?: UnlockOptions,
  ): Promise<boolean> {
    const request = {
      key: toKey(key),
      fencingToken: toFencingToken(fencingToken),
      outcome: toOutcome(options),
      // With the id, the server gives a repetition the answer to the first attempt.
      unlockId: newRequestId(),
    };
    const response = await this.call(request.key, UNLOCK, request);
    return response.result === "RELEASED";
  }

  /** Aborts the signals of all held locks, releases them, and closes the connections. Waits at most 5 s for a server. */
  close(): Promise<void> {
    // Order: a listener of a signal finds the client closed.
    this.closing ??= Promise.resolve().then(async () => {
      const connections = this.partitions.all.flatMap(
        (partition) => partition.connections,
      );
      await endsWithin(
        Promise.all(connections.map((connection) => connection.emptied())),
        LEAVE_MS,
      );
      this.partitions.all.forEach((partition) => partition.close());
    });
    this.locks.forEach((lock) => lock.leave());
    return this.closing;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** @internal The other fields lead to the token and to request ids. */
  toJSON(): object {
    return {
      owner: this.owner,
      timeoutMs: this.timeoutMs,
      endpoints: this.partitions.first.servers.endpoints,
    };
  }

  /** @internal */
  [inspect.custom](): object {
    return this.toJSON();
  }

  private checkRequest(
    key: string,
    options: WithLockOptions | undefined,
    waitMode: WaitMode,
  ): Request {
    options = toObject("options", options);
    if (options.reentrant) {
      throw new TypeError(
        "reentrant: only `withLock` knows which task holds a lock; use it for the outer and the inner call",
      );
    }
    return toRequest(toKey(key), options, clock(), waitMode);
  }

  /** Returns the scope in which the current task holds this key, if there is one. Throws if its lock does not satisfy the request. */
  private reenter({ key, message }: Request): Scope | undefined {
    const scope = findScope(this, key);
    if (!scope) {
      return undefined;
    }
    if (scope.mode && scope.mode !== message.mode) {
      throw new TypeError(
        `reentrant: this task holds ${key} in the mode ${scope.mode}; use the same mode, or an exclusive outer lock`,
      );
    }
    if (
      scope.mode === "PERMITS" &&
      (scope.permits !== message.permits || scope.capacity !== message.capacity)
    ) {
      throw new TypeError(
        `reentrant: this task holds ${key} with other values of permits or capacity; use the same ones`,
      );
    }
    scope.lock.checkHeld();
    return scope;
  }

  /** Waits for a lock. It repeats the request if a session is full, if a grant was withdrawn, or if the key is in another partition. */
  private async acquire(request: Request, options: LockOptions): Promise<Lock> {
    const { key } = request;
    warnIfHeld(findScope(this, key), request);
    let hops = 0;
    for (;;) {
      if (this.closing) {
        throw closed();
      }
      options.signal?.throwIfAborted();
      const partition = this.partitions.find(key);
      try {
        const requested = new Lock(
          this,
          partition.connection(),
          request,
          options,
        );
        const lock = await requested.granted;
        if (lock) {
          return lock;
        }
      } catch (error) {
        // If the program was too busy to acknowledge its grant, it queues again.
        const wasTooBusy =
          error instanceof LockLost && error.reason === "NOT_ACKED";
        if (wasTooBusy && !dependsOnArrival(request)) {
          continue;
        }
        await this.follow(key, partition, error, hops);
        hops += 1;
      }
    }
  }

  /** Makes a call outside of a session, in the partition of the key. */
  private async call<Request, Response>(
    key: string,
    method: Method<Request, Response>,
    request: Request,
  ): Promise<Response> {
    for (let hops = 0; ; hops++) {
      const partition = this.partitions.find(key);
      try {
        return await keepAlive(partition.calls.call(method, request));
      } catch (error) {
        await this.follow(key, partition, error, hops);
      }
    }
  }

  /** Throws the error, unless the request can continue in another partition. */
  private async follow(
    key: string,
    from: Partition,
    error: unknown,
    hops: number,
  ): Promise<void> {
    if (
      !this.followsPartitions ||
      !(error instanceof TicketlockError) ||
      error.reason !== "WRONG_PARTITION" ||
      hops >= HOPS_MAX
    ) {
      throw error;
    }
    if (this.closing) {
      throw new Unavailable("UNAVAILABLE", "the client is closed");
    }
    this.partitions.follow(key, from, error);
    if (hops > 0) {
      await keepAlive(sleep(RETRY_MS));
    }
  }
}

/** Returns the scope for a lock that `withLock` has just acquired. */
function newScope(client: Client, lock: Lock, { message }: Request): Scope {
  return {
    client,
    lock,
    // For a re-entry, the lock of a job is an exclusive lock like any other, and those have no mode.
    mode: message.mode === "EXCLUSIVE_JOB" ? undefined : message.mode,
    permits: message.permits,
    capacity: message.capacity,
    users: 0,
    hasWarned: false,
    outer: currentScope(),
  };
}

/** Warns once if a task is going to wait for a lock that it holds itself, because that is probably a deadlock. */
function warnIfHeld(
  scope: Scope | undefined,
  { key, message, waitEnd }: Request,
): void {
  if (!scope || scope.hasWarned) {
    return;
  }
  const mayWait = waitEnd > -Infinity;
  // Shared locks and permits can be held twice.
  const canHoldTwice = scope.mode !== undefined && scope.mode === message.mode;
  if (mayWait && !canHoldTwice && scope.lock.isHeld) {
    scope.hasWarned = true;
    const text = `this task waits for the lock ${key}, which it holds itself; use withLock with { reentrant: true } to enter it again`;
    process.emitWarning(text, { code: "TICKETLOCK_OWN_LOCK" });
  }
}
