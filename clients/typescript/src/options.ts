// The options of a request for a lock.

import { randomBytes } from "node:crypto";

import { toDuration, type LockRequest } from "./api.js";

export interface LockOptions {
  /** Limits the time in the queue. 0 means that the request never waits. Default: no limit. */
  waitTimeoutMs?: number;
  /** The length of the lease. If this process dies or becomes unreachable, the lock ends after at most this time. Default: 30 s. */
  ttlMs?: number;
  /** Information for everybody who can see the lock. */
  metadata?: Record<string, string>;
  /** Cancels the request while it waits. */
  signal?: AbortSignal;
  /** Called with the number of requests ahead, whenever it changes. */
  onQueued?: (ahead: number) => void;
  /** If false, the lock ends with its lease unless the application calls `extend`. Default: true. */
  autoRenew?: boolean;
  /** Other shared requests can hold the key at the same time. */
  shared?: boolean;
  /** Makes the key a semaphore with this number of permits. */
  capacity?: number;
  /** The part of `capacity` to take. Default: 1. */
  permits?: number;
  /** The lock blocks others for at least this time, even if it is released earlier. */
  minHoldMs?: number;
  /** The lock is lost after this time, even if it is renewed. */
  maxHoldMs?: number;
  /** If the lock is lost, it still blocks others for this time. */
  lockDelayMs?: number;
  /** A newer request with this option replaces this one while it waits. */
  newest?: boolean;
  /** Called with the number of waiters while the lock is held. Keeps the process alive. */
  onContended?: (waiters: number) => void;
  /** Called if an operator asks for the lock. Keeps the process alive. */
  onReleaseRequested?: (request: ReleaseRequest) => void;
}

/** An operator asks for a lock. It is revoked unless it is released in time. */
export interface ReleaseRequest {
  by: string;
  message: string;
  withinMs: number;
}

export function toRequest(key: string, owner: string, options: LockOptions): LockRequest {
  const hasPermits = options.permits !== undefined || options.capacity !== undefined;
  if (options.shared && hasPermits) {
    throw new TypeError("shared: a shared lock has no permits; remove `shared`, or `permits` and `capacity`");
  }
  return {
    key,
    owner,
    request_id: randomBytes(16),
    attach: { number: 0, mode: "ATTACH_MODE_OR_CREATE" },
    on_disconnect: "ON_DISCONNECT_GRACE",
    client_renews: true,
    mode: hasPermits ? "LOCK_MODE_PERMITS" : options.shared ? "LOCK_MODE_SHARED" : "LOCK_MODE_EXCLUSIVE",
    permits: options.permits ?? Number(hasPermits),
    capacity: options.capacity,
    ttl: toDuration(options.ttlMs ?? 30_000),
    wait_timeout: toDuration(options.waitTimeoutMs),
    min_hold: toDuration(options.minHoldMs),
    max_hold: toDuration(options.maxHoldMs),
    lock_delay: toDuration(options.lockDelayMs),
    newest: options.newest,
    metadata: Object.entries(options.metadata ?? {}).map(([key, value]) => ({ key, value })),
    events: { queue_updates: options.onQueued !== undefined, contended: options.onContended !== undefined },
  };
}
