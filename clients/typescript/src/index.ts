// Client of Ticketlock, a fair distributed lock service. README.md shows how to use it.

export { Client, type ClientOptions } from "./client.js";
export { LockLost, NotAcquired, TicketlockError, Unavailable } from "./errors.js";
export type { Holder, LockInfo, Waiter } from "./info.js";
export type { Lock } from "./lock.js";
export type { LockOptions, ReleaseRequest } from "./options.js";
