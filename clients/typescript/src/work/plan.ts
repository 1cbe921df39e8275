// The checked arguments of a call of `run`, `runMany` or `lead`, and what that call needs of its client.

import type { Chain, Member } from "../chain.js";
import type { Lock } from "../lock.js";
import type { LockOptions } from "../options.js";
import type { Partitions } from "../partitions.js";
import type { Scope } from "../tasks.js";
import type { Request } from "../ticket.js";

export interface Plan<T> {
  client: {
    readonly partitions: Partitions;
    acquire(
      request: Request,
      options: LockOptions,
      wait: Wait,
      member?: Member,
    ): Promise<Lock>;
  };
  /** In the order in which they are made. They only differ in their keys. */
  requests: Request[];
  /** The caller's signal. The requests do not get it, because the signal of the work ends their wait. */
  signal: AbortSignal | undefined;
  callbacks: LockOptions;
  isReentrant: boolean;
  /** An operator's request for the lock stops the work, too. */
  isLeader: boolean;
  work(locks: Lock[], signal: AbortSignal): T | Promise<T>;
}

/** Lets a run end its wait for a lock. A listener of `signal` would cost a tenth of a whole run. */
export interface Wait {
  readonly scope: Scope;
  readonly signal: AbortSignal;
  /** The latest request or chain. The client sets this, and the run gives it up when it aborts `signal`. */
  requested: Lock | Chain | undefined;
  throwIfTold(): void;
}
