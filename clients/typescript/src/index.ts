// Client of Ticketlock, a fair distributed lock service. README.md shows how to use it.

/// <reference types="node" preserve="true" />
/// <reference lib="esnext.disposable" preserve="true" />

export { Client, type ClientOptions } from "./client.js";
export type { ReleaseRequest } from "./ticket.js";
export {
  AlreadyDone,
  LockLost,
  NotAcquired,
  TicketlockError,
  Unavailable,
  WorkInterrupted,
  WorkUnconfirmed,
} from "./errors.js";
export type {
  Freeze,
  Holder,
  LockInfo,
  Promotion,
  WaitDetails,
  Waiter,
} from "./info.js";
export type { Lock } from "./lock.js";
export type { LockOptions, UnlockOptions, WithLockOptions } from "./options.js";
