// The Node.js client for Ticketlock, a distributed lock service with FIFO queues. Applications start with `Client` and its `run` method.
// See README.md for examples.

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
export type { Observation } from "./observer.js";
export type { LockOptions, UnlockOptions, WithLockOptions } from "./options.js";
