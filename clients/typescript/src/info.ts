// Public types for what the server reports about a key, and their conversion from protocol messages.

import {
  toRecord,
  type GetLockResponse,
  type HolderMessage,
  type SessionEvent,
} from "./api.js";

interface Ticket {
  owner: string;
  mode: "EXCLUSIVE" | "SHARED" | "PERMITS";
  metadata: Record<string, string>;
}

export interface Holder extends Ticket {
  fencingToken: number;
  /** The time since the grant. */
  heldMs: number;
  leaseLeftMs: number;
}

export interface Waiter extends Ticket {
  waitedMs: number;
}

/** A key's current holders and its first 100 waiters, in queue order. */
export interface LockInfo {
  holders: Holder[];
  waiters: Waiter[];
  waitersTotal: number;
}

/**
 * An operator's temporary block on acquiring locks, such as a deployment freeze. Current holders keep their locks.
 *
 * It covers all keys that start with `prefix`. If `isExact` is true, it covers only the key that equals `prefix`.
 */
export interface Freeze {
  prefix: string;
  isExact: boolean;
  by: string;
  reason: string;
  /** When the freeze expires, according to the server's clock. */
  until: Date;
}

/** A notice that an operator moved a request to the front of the queue. `ticket` is the number that the server assigned to that request. */
export interface Promotion {
  ticket: number;
  /**
   * The owner of the request that an operator moved to the front of the queue. Empty if this client lacks permission to inspect the key.
   */
  owner: string;
  by: string;
  reason: string;
}

/** Tells a waiting request whether an operator has frozen or reordered its queue. Passed to the `onWaitDetails` callback. */
export interface WaitDetails {
  /** Set while the request is blocked by a freeze (an operator's temporary block on new grants). */
  freeze: Freeze | undefined;
  /** Set if an operator moved a request (yours or another) to the front of the queue while you were waiting. Describes the latest move. */
  promotion: Promotion | undefined;
}

export function toWaitDetails({
  freeze,
  promotion,
}: SessionEvent["waitDetails"] = {}): WaitDetails {
  return {
    freeze: freeze && {
      prefix: "",
      isExact: false,
      by: "",
      reason: "",
      ...freeze,
      until: new Date(freeze.until ?? 0),
    },
    promotion: promotion && {
      ticket: 0,
      owner: "",
      by: "",
      reason: "",
      ...promotion,
    },
  };
}

export function toLockInfo({
  lock: { holders = [], waiters = [], waitersTotal = 0 } = {},
}: GetLockResponse): LockInfo {
  return {
    holders: holders.map(toHolder),
    waiters: waiters.map((waiter) => ({
      ...toTicket(waiter),
      waitedMs: waiter.waited ?? 0,
    })),
    waitersTotal,
  };
}

export function toHolder(holder: HolderMessage): Holder {
  return {
    ...toTicket(holder),
    fencingToken: holder.fencingToken ?? 0,
    heldMs: holder.held ?? 0,
    leaseLeftMs: holder.leaseLeft ?? 0,
  };
}

function toTicket({
  owner = "",
  mode,
  metadata,
}: Pick<HolderMessage, "owner" | "mode" | "metadata">): Ticket {
  return { owner, mode: mode as Ticket["mode"], metadata: toRecord(metadata) };
}
