// The validated arguments of a `run`, `runMany` or `lead` call, and the parts of the client that the call uses.

import type { Chain, ChainedRequest } from "../chain.js";
import type { Lock } from "../lock.js";
import type { Observer } from "../observer.js";
import type { LockOptions } from "../options.js";
import type { Partitions } from "../partitions.js";
import type { Scope } from "../scopes.js";
import type { Request } from "../ticket.js";

export interface Plan<T> {
  client: {
    readonly partitions: Partitions;
    readonly observer?: Observer;
    acquire(
      request: Request,
      options: LockOptions,
      wait: Wait,
      chained?: ChainedRequest,
    ): Promise<Lock>;
  };
  /** One request per key, in acquisition order. They differ only in their keys. */
  requests: Request[];
  /** The caller's signal. It is not passed to the requests, because `Stop` aborts their wait. */
  signal: AbortSignal | undefined;
  callbacks: LockOptions;
  isReentrant: boolean;
  /** True for `lead`, where an operator's release request also cancels the callback. */
  isLeader: boolean;
  work(locks: Lock[], signal: AbortSignal): T | Promise<T>;
}

/** Lets an attempt abort its wait for a lock without a listener on `signal`, which would cost a tenth of the whole attempt. */
export interface Wait {
  readonly scope: Scope;
  readonly signal: AbortSignal;
  /** The latest request or chain, stored here by the code that sends it. Aborting the wait cancels this request or chain. */
  requested: Lock | Chain | undefined;
  throwIfAborted(): void;
}
