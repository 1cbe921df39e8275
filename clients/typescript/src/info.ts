// What the server reports about a key.

import { toMilliseconds, type GetLockResponse, type TicketMessage } from "./api.js";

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

export function toLockInfo({ lock: { holders = [], waiters = [], waiters_total: waitersTotal = 0 } }: GetLockResponse): LockInfo {
  return {
    holders: holders.map((it) => ({ ...toTicket(it), fencingToken: it.fencing_token, leaseLeftMs: toMilliseconds(it.lease_left) })),
    waiters: waiters.map((it) => ({ ...toTicket(it), waitedMs: toMilliseconds(it.waited) })),
    waitersTotal,
  };
}

function toTicket({ owner, mode, metadata = [] }: TicketMessage): Ticket {
  const entries = metadata.map(({ key = "", value = "" }) => [key, value]);
  return { owner, mode: mode.replace("LOCK_MODE_", "") as Ticket["mode"], metadata: Object.fromEntries(entries) };
}
