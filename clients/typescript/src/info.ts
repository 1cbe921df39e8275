// What the server reports about a key.

import { toRecord, type GetLockResponse, type SessionEvent } from "./api.js";

interface Ticket {
  owner: string;
  mode: "EXCLUSIVE" | "SHARED" | "PERMITS";
  metadata: Record<string, string>;
}

export interface Holder extends Ticket {
  fencingToken: number;
  leaseLeftMs: number;
}

export interface Waiter extends Ticket {
  waitedMs: number;
}

/** The holders of a key, and its first 100 waiters in the order of the queue. */
export interface LockInfo {
  holders: Holder[];
  waiters: Waiter[];
  waitersTotal: number;
}

/** An operator has stopped all grants for the keys with `prefix`, or only for that key if `isExact`. */
export interface Freeze {
  prefix: string;
  isExact: boolean;
  by: string;
  reason: string;
  /** The end, according to the clock of the server. */
  until: Date;
}

/** An operator has moved a ticket to the front of the queue. */
export interface Promotion {
  ticket: number;
  /** The owner of that ticket. Empty if this client may not inspect the key. */
  owner: string;
  by: string;
  reason: string;
}

/** What operators have done that affects a waiting request. */
export interface WaitDetails {
  /** Set while a freeze keeps the request waiting. */
  freeze: Freeze | undefined;
  /** The latest promotion in the queue since the request has joined it. It can be that of the request itself. */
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
  const toTicket = ({
    owner = "",
    mode,
    metadata,
  }: (typeof holders | typeof waiters)[number]): Ticket => ({
    owner,
    mode: mode as Ticket["mode"],
    metadata: toRecord(metadata),
  });
  return {
    holders: holders.map((holder) => ({
      ...toTicket(holder),
      fencingToken: holder.fencingToken ?? 0,
      leaseLeftMs: holder.leaseLeft ?? 0,
    })),
    waiters: waiters.map((waiter) => ({
      ...toTicket(waiter),
      waitedMs: waiter.waited ?? 0,
    })),
    waitersTotal,
  };
}
