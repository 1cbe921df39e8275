// The public `Client` class. It validates arguments and passes each request to the dispatcher, and contains no protocol logic.

import { hostname } from "node:os";
import { inspect } from "node:util";

import { GET_LOCK, isJob, RENEW, UNLOCK } from "./api.js";
import { DEFAULT_TIMEOUT_MS } from "./calls.js";
import { clock } from "./clock.js";
import { Dispatcher } from "./dispatcher.js";
import type { Request } from "./ticket.js";
import { invalidTtl, isSkip, NotAcquired } from "./errors.js";
import { fallbackEndpoint } from "./fallback.js";
import { Hold } from "./holds.js";
import {
  hasAuthorization,
  ownTlsSource,
  ownTokenSource,
  toHeaders,
  type Hooks,
} from "./hooks.js";
import { toLockInfo, type LockInfo } from "./info.js";
import { invitationFor } from "./invitation.js";
import { certainUntil } from "./leases.js";
import { ignoreUnavailable, newRequestId, type Lock } from "./lock.js";
import { Observer, type Observation } from "./observer.js";
import { CLIENT_OPTIONS } from "./option-names.js";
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
  toWaitMs,
} from "./options.js";
import type {
  LeadOptions,
  LockOptions,
  UnlockOptions,
  WaitMode,
  WithLockOptions,
} from "./options.js";
import { Partitions } from "./partitions.js";
import {
  checkCredentials,
  listEndpoints,
  parseEndpoint,
  tlsSource,
  tokenSource,
  type Credentials,
} from "./settings.js";
import { currentScope, findHold, inScope, Scope } from "./scopes.js";
import { isCancellation } from "./work/cancellation.js";
import { toSortedKeys, type Keys } from "./work/keys.js";

/**
 * The property key of `Client`'s only private member. A named property could clash with one in an application's subclass, and a `#` field
 * would break a client that is wrapped in a `Proxy`.
 */
const DISPATCHER = Symbol("dispatcher");

/**
 * Configuration for a `Client`.
 *
 * HTTP proxies are configured through environment variables. Typically, you set `grpc_proxy=http://proxy:3128`, and list the hosts to reach
 * directly in `no_proxy`, separated by commas. Loopback endpoints never use a proxy.
 *
 * In each list below, the client reads only the first variable that is set:
 *
 * 1. Required proxy: `grpc_proxy`, `https_proxy`, `http_proxy`. The value counts only if it is an `http://` URL. If this proxy fails, the
 *    client does not try a direct connection.
 * 2. Optional proxy, used if step 1 finds none: `grpc_proxy`, `https_proxy`, `HTTPS_PROXY`, `http_proxy`. The value may omit `http://`. If
 *    this proxy fails or takes more than 1 s, the client also tries a direct connection.
 * 3. Hosts that bypass the proxy: `no_grpc_proxy`, `no_proxy`, `NO_PROXY`.
 *
 * The client may try a host both directly and through the proxy if its bypass entry:
 *
 * - comes from the uppercase `NO_PROXY`;
 * - is not a plain hostname, such as `host:port`;
 * - matches only part of a DNS label, as `ample.com` does for `example.com`.
 */
export interface ClientOptions extends Credentials, Hooks {
  /** The owner name that other users see on this client's locks. Default: the hostname and process ID. */
  owner?: string;
  /**
   * How long a request keeps retrying while no server is reachable, before it throws `Unavailable`. Default: 30 s.
   *
   * A new lock request fails sooner: it waits at most 5 s for its first response from a server (up to 15 s if DNS resolution is slow).
   *
   * To limit the wait for a lock that someone else holds, use the `waitTimeoutMs` lock option instead.
   */
  timeoutMs?: number;
  /**
   * Enables automatic routing when keys are partitioned across several servers. Default: false.
   *
   * A server rejects a key that it does not own with `WRONG_PARTITION`. With this option, the client resends the request to the servers
   * that own the key, and remembers them for later requests.
   */
  followPartitions?: boolean;
  /**
   * A function for tracing and metrics. It is called when a request starts to wait, and when its lock is granted, refused, released or
   * lost. See `Observation` for the events.
   *
   * It runs synchronously in the async context of your call, so it sees your active span. Keep it fast: blocking the event loop also blocks
   * lease renewal. The client never awaits its result, and emits its errors as process warnings with the code `TICKETLOCK_OBSERVER`.
   *
   * `runMany` reports `granted` only once it holds all its keys, and otherwise `refused` for all of them. `lead` reports each attempt to
   * become the leader as a separate request. Re-entries, `renew` and `unlockToken` report nothing.
   */
  observer?: (observation: Observation) => unknown;
}

/** The callback that `withLock` runs while holding the lock. */
export type Work<T> = (lock: Lock) => T | Promise<T>;

/** The callback of `run`, `runMany` or `lead`. It should exit promptly once `signal` is aborted, and throw if it did not complete. */
type StoppableWork<Locks, T> = (
  locks: Locks,
  signal: AbortSignal,
) => T | Promise<T>;

type LocksByKey = ReadonlyMap<string, Lock>;

/**
 * A client for acquiring distributed locks from a Ticketlock server. Start with `run`, which holds a lock while your callback runs.
 *
 * Pass the server's URL to the constructor, or set the TICKETLOCK_ENDPOINT or TICKETLOCK_INVITATION environment variable. For an
 * active/standby setup, pass all the URLs, and the client finds the active server. Without any of these, the client uses
 * http://127.0.0.1:8476, or throws if `ticketlock join` has set up this machine for another server.
 */
export class Client {
  readonly owner: string;
  readonly timeoutMs: number;
  /** @internal */
  private readonly [DISPATCHER]: Dispatcher;

  constructor(endpoints?: string | string[] | null, options?: ClientOptions) {
    options = toObject("options", options);
    CLIENT_OPTIONS.check(options);
    checkCredentials(options);
    let urls = listEndpoints(endpoints);
    const invitation = invitationFor(urls);
    if (urls.length === 0) {
      urls = invitation?.endpoints ?? [fallbackEndpoint()];
    }
    this.owner = toText(
      "owner",
      options.owner ?? `${hostname()}/${process.pid}`,
    );
    this.timeoutMs =
      toLimit(
        "timeoutMs",
        options.timeoutMs ?? DEFAULT_TIMEOUT_MS,
        "INVALID_ARGUMENT",
      ) ?? Infinity;
    const followsPartitions =
      toFlag("followPartitions", options.followPartitions) ?? false;
    const observer = options.observer
      ? new Observer(options.observer)
      : undefined;
    const token =
      ownTokenSource(options, this.timeoutMs) ??
      tokenSource(
        options,
        urls.map(parseEndpoint),
        hasAuthorization(options.headers) ? undefined : invitation,
      );
    const identity = {
      token,
      tls: ownTlsSource(options) ?? tlsSource(options, invitation),
      headers: toHeaders(options.headers, token),
    };
    const partitions = new Partitions(
      urls,
      identity,
      this.owner,
      this.timeoutMs,
    );
    this[DISPATCHER] = new Dispatcher(
      { locks: new Set(), timeoutMs: this.timeoutMs },
      partitions,
      followsPartitions,
      observer,
    );
  }

  /**
   * Acquires the lock on `key`, runs `work(lock, signal)`, releases the lock and returns the callback's result. The lock is released only
   * after the callback exits. The Node.js event loop stays alive until the call settles.
   *
   * Your callback should stop when its `signal` is aborted, which happens when:
   *
   * - the lock is lost, or is one margin away from `maxHoldMs`, a revoke deadline or, in an outage, the expiry of its lease (the margin is a
   *   sixth of that limit, at most 5 s);
   * - you abort `options.signal` or close the client;
   * - this call is nested in another `run`, `runMany` or `lead` callback, and that outer callback is cancelled.
   *
   * After that, `run` calls inside your callback fail. To take a lock during cleanup, use `Client.lock`.
   *
   * If the callback never started, the call throws the same errors as `Client.lock`, or an `AbortError` if an outer callback was cancelled.
   * Once the callback has started, the call can throw:
   *
   * - `WorkInterrupted`: the lock was lost or reached its margin, the callback threw after its signal was aborted, or the callback threw a
   *   Ticketlock error. A job with `once` or `sequence` is also interrupted if it returns after its signal was aborted, unless it has called
   *   `lock.unlock({ success: true })`.
   * - `WorkUnconfirmed`: the callback succeeded, but no server acknowledged that. Only with the `once`, `sequence` or `recordRun` option.
   * - Any other error that the callback threw, unchanged.
   */
  run<T>(key: string, work: StoppableWork<Lock, T>): Promise<T>;
  run<T>(
    key: string,
    options: WithLockOptions | undefined,
    work: StoppableWork<Lock, T>,
  ): Promise<T>;
  run<T>(
    key: string,
    second: WithLockOptions | StoppableWork<Lock, T> | undefined,
    third?: StoppableWork<Lock, T>,
  ): Promise<T> {
    try {
      const { options, work } = toArguments(second, third);
      const plan = this[DISPATCHER].plan(
        [toKey(key)],
        options,
        ([lock], signal) => work(lock!, signal),
      );
      return this[DISPATCHER].execute(plan);
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /**
   * Runs `work` with all `keys` locked, and returns its result. Behaves like `run`, but the callback receives a map from key to lock, in
   * acquisition order.
   *
   * Pass the keys in any order. They are deduplicated and acquired in UTF-8 byte order, so multi-key calls cannot deadlock each other.
   * `waitTimeoutMs` limits the total wait for all keys. Other options apply to each key separately.
   *
   * Throws `LockLost` if one lock is lost while the call is still waiting for another. An empty list is rejected with `INVALID_KEY`.
   *
   * Performance: uncontended keys are requested in batches, limited by the message size and to 100 keys. Ten keys typically take one round
   * trip. With keys that contain UUIDs, expect 5 to 19 round trips for 100 keys, and 45 or more for 500 keys. The `once`, `sequence`,
   * `recordRun`, `newest`, `minHoldMs` and `lockDelayMs` options disable batching.
   */
  runMany<T>(keys: Keys, work: StoppableWork<LocksByKey, T>): Promise<T>;
  runMany<T>(
    keys: Keys,
    options: WithLockOptions | undefined,
    work: StoppableWork<LocksByKey, T>,
  ): Promise<T>;
  async runMany<T>(
    keys: Keys,
    second: WithLockOptions | StoppableWork<LocksByKey, T> | undefined,
    third?: StoppableWork<LocksByKey, T>,
  ): Promise<T> {
    const { options, work } = toArguments(second, third);
    const plan = this[DISPATCHER].plan(
      toSortedKeys(keys),
      options,
      (locks, signal) => {
        const locksByKey = new Map(locks.map((lock) => [lock.key, lock]));
        return work(locksByKey, signal);
      },
    );
    return this[DISPATCHER].execute(plan);
  }

  /**
   * Joins a leader election, and runs `work` each time this caller becomes the leader (the holder of `key`).
   *
   * You stop being the leader if the lock is lost or about to reach `maxHoldMs`, or an operator runs `ticketlock revoke`. The client then
   * aborts the callback's signal, waits for the callback to exit and rejoins the election. It keeps retrying through server outages. Errors
   * that it recovers from are emitted as process warnings with the code `TICKETLOCK_LEADER`.
   *
   * The call leaves the election, and returns or throws like `run`, when:
   *
   * - the callback returns or throws while you are still the leader;
   * - you abort `options.signal` or close the client;
   * - a non-retryable error occurs, such as a missing permission.
   *
   * If your callback takes other locks, catch their `Unavailable` errors. Otherwise, an outage makes the callback throw, and `lead` fails.
   */
  lead<T>(key: string, work: StoppableWork<Lock, T>): Promise<T>;
  lead<T>(
    key: string,
    options: LeadOptions | undefined,
    work: StoppableWork<Lock, T>,
  ): Promise<T>;
  async lead<T>(
    key: string,
    second: LeadOptions | StoppableWork<Lock, T> | undefined,
    third?: StoppableWork<Lock, T>,
  ): Promise<T> {
    const { options, work } = toArguments<StoppableWork<Lock, T>>(
      second,
      third,
    );
    if (toWaitMs(options.waitTimeoutMs) !== Infinity) {
      throw new TypeError(
        "waitTimeoutMs: leader election waits indefinitely; remove the option, and abort `signal` to stop waiting",
      );
    }
    const plan = this[DISPATCHER].plan(
      [toKey(key)],
      options,
      ([lock], signal) => work(lock!, signal),
    );
    return this[DISPATCHER].execute({ ...plan, isLeader: true });
  }

  /** Acquires a lock, waiting in the key's queue if necessary. By default, the lease is renewed until the lock is released or lost. */
  lock(key: string, options?: LockOptions): Promise<Lock> {
    try {
      const request = checkRequest(key, options, "wait");
      return this[DISPATCHER].lock(request, options ?? {});
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /**
   * Acquires the lock if it is available right now. Returns `null` if you would have to wait for it.
   *
   * Two options make the call throw instead when your job should be skipped:
   *
   * - `once`: throws `AlreadyDone` if a job with the same ID has already succeeded.
   * - `sequence`: throws `NotAcquired` with reason `REPLACED` if a request with a higher number supersedes yours.
   */
  async tryLock(key: string, options?: LockOptions): Promise<Lock | null> {
    try {
      const request = checkRequest(key, options, "try");
      return await this[DISPATCHER].lock(request, options ?? {});
    } catch (error) {
      if (error instanceof NotAcquired && !isSkip(error)) {
        return null;
      }
      throw error;
    }
  }

  /**
   * Acquires a lock, runs `work`, releases the lock and returns the callback's result. Reports failure to the next holder if the callback
   * threw, and success otherwise.
   *
   * Even if the callback returns normally, the call can throw:
   *
   * - `LockLost`: while the callback ran, the lock was lost or the client was closed.
   * - `Unavailable`: no server acknowledged the success. Only with the `once`, `sequence` or `recordRun` option.
   *
   * If the callback throws an `AbortError` or `TimeoutError`, or throws after `options.signal` is aborted, the call waits only 250 ms for a
   * server to acknowledge the unlock. The unlock continues in the background, and keeps the process alive for up to 5 s.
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
    const { options, work } = toArguments(second, third);
    const request = toRequest(toKey(key), options, clock(), "wait");
    const isReentrant = toFlag("reentrant", options.reentrant);
    let hold = isReentrant
      ? findHold(this[DISPATCHER], request.key)
      : undefined;
    let scope = currentScope();
    if (hold) {
      hold.reenter(request);
    } else {
      hold = new Hold(await this[DISPATCHER].lock(request, options), request);
      scope = new Scope(this[DISPATCHER]);
      scope.add(hold);
    }

    const { lock } = hold;
    let result: T;
    try {
      // The client can be closed between the grant and this point.
      lock.checkNotClosed();
      result = await inScope(scope, () => work(lock));
      lock.checkNotClosed();
    } catch (error) {
      let release = hold.leaveWithFailure(isJob(request.message));
      if (isCancellation(error, options.signal)) {
        release = lock.awaitBriefly(release);
      }
      // The callback's error is more informative than an unlock error.
      await release.catch(() => undefined);
      throw error;
    }
    let release = hold.leaveWithSuccess(isJob(request.message));
    if (hold.users === 0 && !isJob(request.message)) {
      release = release.catch(ignoreUnavailable);
    }
    await release;
    return result;
  }

  /** Returns the key's current holders and its first 100 waiters. */
  async get(key: string): Promise<LockInfo> {
    key = toKey(key);
    return toLockInfo(await this[DISPATCHER].call(key, GET_LOCK, { key }));
  }

  /**
   * Renews a lock's lease, given its key and fencing token. Use it to keep a lock that another process passed to you with `Lock.handOver`.
   *
   * Returns how many milliseconds the lock is guaranteed to remain held, or 0 if it was already released or lost.
   */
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
    const response = await this[DISPATCHER].call(item.key, RENEW, {
      items: [item],
    });
    const result = response.results?.[0];
    if (result?.status === "INVALID_TTL") {
      throw invalidTtl(ttlMs);
    }
    return Math.max(0, certainUntil(sentAt, result?.ttl ?? 0) - clock());
  }

  /**
   * Releases a lock, given its key and fencing token. Use it for a lock that another process passed to you with `Lock.handOver`. Returns
   * false if the lock was already released or lost.
   *
   * Pass `success` to report whether the critical section succeeded. Without it, no outcome is recorded. A job with `once` or `sequence`
   * requires it: otherwise, the call releases the lock, records a failure and throws a `TypeError`.
   */
  async unlockToken(
    key: string,
    fencingToken: number,
    options?: UnlockOptions,
  ): Promise<boolean> {
    // The lock may belong to a job.
    const { status, note } = toOutcome(options, true);
    const request = {
      key: toKey(key),
      fencingToken: toFencingToken(fencingToken),
      outcome: { status, note },
      outcomeIsDefault: status === undefined || undefined,
      // With this ID, the server gives a retry the same response as the first attempt.
      unlockId: newRequestId(),
    };
    const response = await this[DISPATCHER].call(request.key, UNLOCK, request);
    if (response.outcomeWasRequired) {
      throw new TypeError(
        `lock ${request.key} was released, but its job is recorded as failed because unlockToken had no outcome; pass { success: true } or { success: false }`,
      );
    }
    return response.result === "RELEASED";
  }

  /**
   * Shuts down the client: releases its locks and closes its connections. Waits at most 5 s.
   *
   * It first aborts each held lock's `signal`, to tell your code to stop. A lock held by an `await using` block, or by a `run`, `runMany`,
   * `lead` or `withLock` callback, is released only when that code exits. If it is still running after 5 s, the client stops renewing its
   * lock, emits a process warning with the code `TICKETLOCK_CLOSE` and lets the lease expire. A `close` inside a block or a `withLock`
   * callback emits that warning too, and does not wait for that code.
   */
  close(): Promise<void> {
    return this[DISPATCHER].close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** @internal Omits the other fields, which would expose the access token and request IDs. */
  toJSON(): object {
    return {
      owner: this.owner,
      timeoutMs: this.timeoutMs,
      endpoints: this[DISPATCHER].partitions.first.servers.endpoints,
    };
  }

  /** @internal */
  [inspect.custom](): object {
    return this.toJSON();
  }
}

function checkRequest(
  key: string,
  options: WithLockOptions | undefined,
  waitMode: WaitMode,
): Request {
  options = toObject("options", options);
  if (options.reentrant) {
    throw new TypeError(
      "reentrant: not supported by `lock` or `tryLock`, which do not track the task that holds a lock; use `withLock` for both the outer and the inner call",
    );
  }
  return toRequest(toKey(key), options, clock(), waitMode);
}

/** Validates the arguments that follow the key: the options, which may be omitted, and the callback. */
function toArguments<Callback extends (...parameters: never[]) => unknown>(
  second: WithLockOptions | Callback | undefined,
  third: Callback | undefined,
): { options: WithLockOptions; work: Callback } {
  const hasOptions = typeof second !== "function" || Boolean(third);
  const options = hasOptions
    ? toObject("options", second as WithLockOptions)
    : {};
  const work = (hasOptions ? third : second) as Callback;
  // `checkCallback` accepts a missing callback, but this one is required. Substituting a string makes the check fail.
  checkCallback("work", work || "nothing");

  // Unlike `util.types`, the string tag also detects a bound generator function.
  if (Object.prototype.toString.call(work).includes("GeneratorFunction")) {
    throw new TypeError(
      "work: the body of a generator function would not run under the lock; pass a plain or async function",
    );
  }
  return { options, work };
}
