// The internals of `Client`. It routes each request to a session of the right partition, and cancels all calls when the client closes.

import type { Method } from "./api.js";
import type { ChainedRequest } from "./chain.js";
import { clock, sleep } from "./clock.js";
import { closed, LockLost, TicketlockError, Unavailable } from "./errors.js";
import {
  refProcess,
  endsWithin,
  unrefProcess,
  keepAlive,
} from "./process-lifetime.js";
import {
  keptOptions,
  LEAVE_MS,
  Lock,
  warnOfClose,
  type Owner,
} from "./lock.js";
import type { Observer } from "./observer.js";
import {
  toFlag,
  toRequest,
  type LockOptions,
  type WithLockOptions,
} from "./options.js";
import type { Partition, Partitions } from "./partitions.js";
import { WaitReport } from "./reports.js";
import { RETRY_MS } from "./servers.js";
import {
  currentScope,
  enclosingBlocks,
  enclosingKeys,
  enclosingLocks,
  findHold,
  toEnclosing,
} from "./scopes.js";
import { dependsOnArrival, offerToQueueAgain, type Request } from "./ticket.js";
import { attempt } from "./work/attempt.js";
import { Cancellation } from "./work/cancellation.js";
import { conclude } from "./work/ending.js";
import { lead } from "./work/leader.js";
import type { Plan, Wait } from "./work/plan.js";

/** Bound: partition redirects per request. Two partitions can redirect to each other until both know that a prefix has moved. */
const HOPS_MAX = 8;

export class Dispatcher {
  /** The `run`, `runMany` and `lead` calls in progress. */
  private readonly running = new Set<Cancellation>();
  private closing: Promise<void> | undefined;
  /** The locks of the callbacks and blocks that have called `close`. */
  private readonly locksInClose = new Set<Lock>();

  constructor(
    private readonly owner: Owner,
    readonly partitions: Partitions,
    private readonly followsPartitions: boolean,
    readonly observer?: Observer,
  ) {}

  /** Validates and copies the options of a `run`, `runMany` or `lead` call. */
  plan<T>(
    keys: string[],
    options: WithLockOptions,
    work: Plan<T>["work"],
  ): Plan<T> {
    const now = clock();
    const requests = keys.map((key) => toRequest(key, options, now, "wait"));
    for (const request of requests) {
      request.isForWork = true;
    }
    const isReentrant = toFlag("reentrant", options.reentrant) ?? false;
    if (this.closing) {
      throw closed();
    }
    return {
      client: this,
      requests,
      signal: options.signal,
      callbacks: { ...keptOptions(options), signal: undefined },
      isReentrant,
      isLeader: false,
      work,
    };
  }

  /** Executes a `run`, `runMany` or `lead` call. Until the call settles, `close` can cancel it and the process stays alive. */
  async execute<T>(plan: Plan<T>): Promise<T> {
    const cancellation = new Cancellation(plan.signal);
    this.running.add(cancellation);
    refProcess();
    try {
      const run = plan.isLeader ? lead : attempt;
      return conclude(await run(plan, cancellation));
    } finally {
      unrefProcess();
      this.running.delete(cancellation);
      cancellation.dispose();
    }
  }

  /** Acquires the lock of a `lock`, `tryLock` or `withLock` call. */
  lock(request: Request, options: LockOptions): Promise<Lock> {
    return this.observer
      ? this.lockObserved(this.observer, request, options)
      : this.acquire(request, options);
  }

  /**
   * Acquires a lock. Retries if the session is full, the grant was withdrawn or the key is in another partition. If `chained` is set, a
   * chain has already sent the first attempt.
   */
  async acquire(
    request: Request,
    options: LockOptions,
    wait?: Wait,
    chained?: ChainedRequest,
  ): Promise<Lock> {
    const { key } = request;
    const scope = wait?.scope ?? currentScope();
    findHold(this, key)?.warnOfWait(request);
    offerToQueueAgain(request);
    let hops = 0;
    for (;;) {
      if (this.closing) {
        throw closed();
      }
      options.signal?.throwIfAborted();
      wait?.throwIfAborted();
      if (scope && !chained && request.waitEnd > -Infinity) {
        request.message.enclosing = toEnclosing(enclosingKeys(this, scope));
      }
      const partition = this.partitions.find(key);
      try {
        const requested = new Lock(
          this.owner,
          chained?.connection ?? partition.connection(),
          request,
          options,
          chained?.ticket,
        );
        if (wait) {
          wait.requested = requested;
        }
        chained?.passTo(requested);
        chained = undefined;
        const lock = await requested.granted;
        if (lock) {
          return lock;
        }
      } catch (error) {
        // Requeue if the process was too busy to acknowledge its grant in time.
        const wasTooBusy =
          error instanceof LockLost && error.reason === "NOT_ACKED";
        if (wasTooBusy && !dependsOnArrival(request)) {
          // Opt out of `queuesAgain` for the retry, so that a slow process loses its queue position to that option only once.
          request.message.queuesAgain = undefined;
          continue;
        }
        // The server's limit on metadata can be lower than the default.
        if (request.report?.dropMetadata(error)) {
          continue;
        }
        const signal = wait?.signal ?? options.signal;
        await this.follow(key, partition, error, hops, signal);
        hops += 1;
      }
    }
  }

  /** Makes a unary RPC to the partition that owns `key`. */
  async call<Request, Response>(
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

  close(): Promise<void> {
    // Order: set `closing` before aborting any signal, so that abort listeners see a closed client.
    this.closing ??= Promise.resolve().then(async () => {
      await endsWithin(this.drained(), LEAVE_MS);
      this.owner.locks.forEach((lock) => lock.leaveToLease());
      this.partitions.all.forEach((partition) => partition.close());
    });
    for (const partition of this.partitions.all) {
      for (const connection of partition.connections) {
        connection.session.isClosing = true;
      }
    }
    // Order: cancel the newest calls first, so that a nested call sees `CLOSED` before its enclosing callback's cancellation reaches it.
    for (const cancellation of [...this.running].reverse()) {
      cancellation.onClientClosed();
    }
    this.owner.locks.forEach((lock) => lock.onClientClosed());

    const blocks = enclosingBlocks().filter((lock) =>
      this.owner.locks.has(lock),
    );
    const own = [...enclosingLocks(this), ...blocks];
    if (own.length === 0) {
      return this.closing;
    }
    // A callback or block cannot wait for itself. The closing finishes in the background, once it has exited and released its lock.
    own.forEach((lock) => this.locksInClose.add(lock));
    for (const lock of this.owner.locks.intersection(new Set(own))) {
      warnOfClose(
        `the client was closed inside the block or callback of lock ${lock.key}; if the process exits before that code does, the lock stays held until its lease expires`,
      );
    }
    return Promise.race([this.closing, this.drained(this.locksInClose)]);
  }

  private async lockObserved(
    observer: Observer,
    request: Request,
    options: LockOptions,
  ): Promise<Lock> {
    const report = new WaitReport(observer, [request]);
    let lock: Lock;
    try {
      lock = await this.acquire(report.requests[0]!, options);
    } catch (error) {
      report.onRefused(error, 0, options.signal);
      report.reportRefusals();
      throw error;
    }

    report.reportGrants([lock]);
    // The observer may have blocked the event loop for longer than the lease.
    lock.checkLease();
    if (!lock.isHeld) {
      await lock.finish(undefined).catch(() => undefined);
      lock.checkHeld();
    }
    return lock;
  }

  /** Waits until the `run`, `runMany` and `lead` calls have settled, and all locks but the `ignored` ones are released. */
  private async drained(ignored?: ReadonlySet<Lock>): Promise<void> {
    const emptied = this.partitions.all
      .flatMap((partition) => partition.connections)
      .map((connection) => connection.emptied(ignored));
    const ended = [...this.running].map((call) => call.disposed());
    await Promise.all([...emptied, ...ended]);
  }

  /** Follows a `WRONG_PARTITION` redirect, so that the caller can retry. Throws if there is no redirect that the client may follow. */
  private async follow(
    key: string,
    from: Partition,
    error: unknown,
    hops: number,
    signal?: AbortSignal,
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
      await keepAlive(sleep(RETRY_MS, signal));
    }
  }
}
