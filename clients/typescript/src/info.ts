// What the server reports about a key.

import { toRecord, type GetLockResponse } from "./api.js";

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

export function toLockInfo({ lock: { holders = [], waiters = [], waitersTotal = 0 } = {} }: GetLockResponse): LockInfo {
  const toTicket = ({ owner = "", mode, metadata }: (typeof holders | typeof waiters)[number]): Ticket => ({
    owner,
    mode: mode as Ticket["mode"],
    metadata: toRecord(metadata),
  });
  return {
    holders: holders.map((it) => ({ ...toTicket(it), fencingToken: it.fencingToken ?? 0, leaseLeftMs: it.leaseLeft ?? 0 })),
    waiters: waiters.map((it) => ({ ...toTicket(it), waitedMs: it.waited ?? 0 })),
    waitersTotal,
  };
}
