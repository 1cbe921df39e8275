// The private part of a client. It gives each request to a session of the right partition, and ends all calls when the client closes.

import type { Method } from "./api.js";
import type { Member } from "./chain.js";
import { clock, sleep } from "./clock.js";
import { closed, LockLost, TicketlockError, Unavailable } from "./errors.js";
import { beginWork, endsWithin, endWork, keepAlive } from "./liveness.js";
import { keptOptions, LEAVE_MS, Lock, type Owner } from "./lock.js";
import {
  toFlag,
  toRequest,
  type LockOptions,
  type WithLockOptions,
} from "./options.js";
import type { Partition, Partitions } from "./partitions.js";
import { RETRY_MS } from "./servers.js";
import { currentScope, enclosingKeys, findHold, toEnclosing } from "./tasks.js";
import { dependsOnArrival, offerToQueueAgain, type Request } from "./ticket.js";
import { attempt } from "./work/attempt.js";
import { Cancellation } from "./work/cancellation.js";
import { conclude } from "./work/ending.js";
import { lead } from "./work/leader.js";
import type { Plan, Wait } from "./work/plan.js";

/** Bound: the partitions that one request tries. Two of them can refer to each other until both know of a move. */
const HOPS_MAX = 8;

export class Dispatcher {
  /** The calls of the safe form that have not ended. */
  private readonly running = new Set<Cancellation>();
  private closing: Promise<void> | undefined;

  constructor(
    private readonly owner: Owner,
    readonly partitions: Partitions,
    private readonly followsPartitions: boolean,
  ) {}

  /** Checks and copies the options of the safe form. */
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

  /** Makes a call of the safe form. Until it has its result, `close` can find it, and the process stays alive. */
  async execute<T>(plan: Plan<T>): Promise<T> {
    const cancellation = new Cancellation(plan.signal);
    this.running.add(cancellation);
    beginWork();
    try {
      const run = plan.isLeader ? lead : attempt;
      return conclude(await run(plan, cancellation));
    } finally {
      endWork();
      this.running.delete(cancellation);
      cancellation.dispose();
    }
  }

  /**
   * Waits for a lock. It repeats the request if a session is full, if a grant was withdrawn, or if the key is in another partition. With
   * `member`, a chain has already made the first request.
   */
  async acquire(
    request: Request,
    options: LockOptions,
    wait?: Wait,
    member?: Member,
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
      wait?.throwIfTold();
      if (scope && !member && request.waitEnd > -Infinity) {
        request.message.enclosing = toEnclosing(enclosingKeys(this, scope));
      }
      const partition = this.partitions.find(key);
      try {
        const requested = new Lock(
          this.owner,
          member?.connection ?? partition.connection(),
          request,
          options,
          member?.ticket,
        );
        if (wait) {
          wait.requested = requested;
        }
        member?.passTo(requested);
        member = undefined;
        const lock = await requested.granted;
        if (lock) {
          return lock;
        }
      } catch (error) {
        // If the program was too busy to take its grant in time, it queues again.
        const wasTooBusy =
          error instanceof LockLost && error.reason === "NOT_ACKED";
        if (wasTooBusy && !dependsOnArrival(request)) {
          // A slow program only loses its place once for this promise.
          request.message.queuesAgain = undefined;
          continue;
        }
        const signal = wait?.signal ?? options.signal;
        await this.follow(key, partition, error, hops, signal);
        hops += 1;
      }
    }
  }

  /** Makes a call outside of a session, in the partition of the key. */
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
    // Order: a listener of a signal finds the client closed.
    this.closing ??= Promise.resolve().then(async () => {
      const connections = this.partitions.all.flatMap(
        (partition) => partition.connections,
      );
      const emptied = connections.map((connection) => connection.emptied());
      const ended = [...this.running].map((call) => call.disposed());
      await endsWithin(Promise.all([...emptied, ...ended]), LEAVE_MS);
      this.owner.locks.forEach((lock) => lock.leaveToLease());
      this.partitions.all.forEach((partition) => partition.close());
    });
    for (const partition of this.partitions.all) {
      for (const connection of partition.connections) {
        connection.session.isClosing = true;
      }
    }
    // Order: a nested call learns of the closing before its enclosing work cancels it.
    for (const cancellation of [...this.running].reverse()) {
      cancellation.onClientClosed();
    }
    this.owner.locks.forEach((lock) => lock.onClientClosed());
    return this.closing;
  }

  /** Throws the error, unless the request can continue in another partition. */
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
