// A session's state for one lock, from the request until its release or loss.

import type {
  HolderMessage,
  LockRequest,
  Outcome,
  SessionEvent,
} from "./api.js";
import type { LockLost, TicketlockError } from "./errors.js";
import { Margin } from "./margin.js";
import type { LockReport } from "./reports.js";

/** A lock request with validated options. The same object is reused if the request is retried in another session. */
export interface Request {
  key: string;
  /** The session sets `requestId`, `attach`, `waitTimeout` and `ifGranted` each time it sends this message. */
  message: LockRequest;
  /** An upper bound on the encoded size of any call for this lock, excluding an outcome's note and `enclosing`. */
  bytes: number;
  /** The wait deadline: `Infinity` if there is no wait timeout, and `-Infinity` if the request must not wait at all. */
  waitEnd: number;
  autoRenew: boolean;
  /** True if the request comes from `run`, `runMany` or `lead`. */
  isForWork: boolean;
  /** The holder in the refusal, or else in the last queue update. Set by the session. */
  blocker?: HolderMessage;
  /** Only set if the client has an observer. */
  report?: LockReport;
}

/** An operator's request that the holder release its lock. The lock is revoked if it is still held after `withinMs`. */
export interface ReleaseRequest {
  by: string;
  message: string;
  withinMs: number;
}

/** An event that a session reports to a ticket's recipient. */
export type Notification =
  | { kind: "queued"; ahead: number; details: SessionEvent["waitDetails"] }
  | { kind: "granted" }
  /** The request ended without acquiring the lock. */
  | { kind: "failed"; error: TicketlockError }
  /** The session has no room for the request, and has not sent it. */
  | { kind: "full" }
  /**
   * Chained requests only: the request had no effect, because the previous one was not sent in the same message or not granted immediately.
   */
  | { kind: "leftOut" }
  /** Chained requests only: the session is cancelling the request, where it would have retried an unchained one. */
  | { kind: "interrupted" }
  | { kind: "contended"; waiters: number }
  | { kind: "releaseRequested"; request: ReleaseRequest }
  | { kind: "extended"; renewal: Renewal; error?: TicketlockError }
  /** The lock is still held, but will end with `error` after one margin. */
  | { kind: "nearEnd"; error: LockLost }
  | { kind: "lost"; error: LockLost }
  /** The unlock, detach or cancellation has finished. A `LockLost` error means that the lock was already lost. */
  | { kind: "unlocked"; error?: TicketlockError }
  /** No server has answered the unlock or chained request in time. The call is still pending. */
  | { kind: "overdue"; error: TicketlockError };

export interface Recipient {
  onNotification(notification: Notification): void;
}

/** A notification that has not been delivered to its ticket's recipient yet. */
export interface Delivery {
  ticket: Ticket;
  notification: Notification;
}

/** A ticket is `granted` until its lease is confirmed, and `held` once the lock is handed to the caller. */
export type Phase = "waiting" | "granted" | "held" | "unlocking" | "ended";
/** The state of a `lock` call on the current stream. */
export type Attachment = "none" | "unanswered" | "queued" | "granted";

/**
 * Returns true for a `newest` request without a sequence number, which the server orders by arrival time. If it loses its queue position,
 * it must not be requeued, because it could supersede a request that is actually newer.
 */
export function dependsOnArrival({ message }: Request): boolean {
  return Boolean(message.newest) && message.sequence === undefined;
}

/** Lets the server drop a semaphore request while this process is unresponsive, provided that the client can requeue it. */
export function offerToQueueAgain(request: Request): void {
  if (request.message.mode === "PERMITS" && !dependsOnArrival(request)) {
    request.message.queuesAgain = true;
  }
}

/**
 * Returns true if a loss only means that the lease expired before the caller received the lock. The dispatcher then
 * requeues the request, unless it is `newest` without a sequence number (`dependsOnArrival`).
 */
export function hasMissedGrant(
  ticket: Ticket,
  reason: string,
  now: number,
): boolean {
  if (ticket.phase === "held") {
    return false;
  }
  // Limit the retries for a lock that was free: with a TTL or `maxHold` below the round-trip time, every grant would be missed.
  if (reason === "EXPIRED" || reason === "DISCONNECTED") {
    return !ticket.wasFree || now < ticket.request.waitEnd;
  }
  return reason === "MAX_HOLD" && !ticket.wasFree;
}

export class Ticket {
  phase: Phase = "waiting";
  attachment: Attachment = "none";
  /** The ID of the latest `lock` call, and when it was sent. */
  callId = 0;
  sentAt = 0;
  /** The number of `lock` calls that a server may have executed. */
  attempts = 0;
  /** True if a server has queued or granted the request, asked for a retry, or rejected a message as too large. */
  hasReachedServer = false;
  /** True if a server has queued or granted the request. */
  wasInQueue = false;
  /** True if the lock was granted without waiting. */
  wasFree = false;
  /** True while the `lock` call is waiting for its retry delay. */
  isAwaitingRetry = false;
  /**
   * True while a chain is waiting for the response to this request or its cancellation. Meanwhile, the session never retries the request.
   */
  isChained = false;
  /** The previous request of the chain, which must be sent in the same message and granted. Cleared once this request is sent. */
  condition: Ticket | undefined;
  /** When the request was made, and since when no server has answered it. Both are on the session's `runMs`. */
  createdAt = 0;
  failingSince: number | undefined;
  /** Since when the response has been overdue on the current stream, because the wait deadline has passed. On the session's `runMs`. */
  overdueSince: number | undefined;
  token = 0;
  lowestValid = 0;
  previousOutcome: Outcome | undefined;
  slot: number | undefined;
  members: readonly string[] = [];
  /** The lock is guaranteed to be held until `heldUntil`. On the server, the lease expires no later than `leaseEnd`. */
  heldUntil = 0;
  leaseEnd = 0;
  /** The next renewal is due at `renewAt`. From `renewFrom` on, it can be sent early, batched with the renewals of other locks. */
  renewFrom = Infinity;
  renewAt = Infinity;
  isRenewing = false;
  /** `ttlMs` is the lease duration that a renewal requests. `grantedMs` is the duration in the grant, which each heartbeat restarts. */
  ttlMs: number;
  grantedMs = 0;
  /** The number of the last message sent before the lease was first confirmed on this stream. Only later heartbeats count as renewals. */
  confirmedAfter = Infinity;
  expiryReason = "EXPIRED";
  unlock: Unlock | undefined;
  /** Only set for a `run`, `runMany` or `lead` lock. */
  readonly margin: Margin | undefined;

  constructor(
    readonly request: Request,
    readonly requestId: Buffer,
    public recipient: Recipient,
  ) {
    this.ttlMs = request.message.ttl ?? 0;
    if (request.isForWork) {
      this.margin = new Margin(this);
    }
  }

  /** From this time on, too little of the lease is left to hand the lock to a caller. */
  get usableUntil(): number {
    return this.margin?.lastChanceFrom ?? this.heldUntil;
  }
}

export interface Renewal {
  kind: "renew";
  ticket: Ticket;
  /** True if the application requested this renewal and is waiting for the result. */
  isExtension: boolean;
  ttlMs: number | undefined;
  sentAt: number;
}

/** What the server has reported about a loss of the lock since its unlock began. */
export interface UnlockReport {
  /** The loss reason in the unlock response, if any. Unlike the reason in the caller's error, it is never a client-side default. */
  endedBy?: string;
  /** A loss that an event reported during the unlock. It may have happened while the lease was still valid. */
  earlyLoss?: LockLost;
}

/**
 * Returns true if a loss with this reason can only happen after the lease has expired. That includes `DISCONNECTED`, because this client
 * always uses the `GRACE` disconnect policy.
 */
export function comesAfterLease(reason: string | undefined): boolean {
  return (
    reason === "EXPIRED" || reason === "MAX_HOLD" || reason === "DISCONNECTED"
  );
}

export interface Unlock extends UnlockReport {
  kind: "unlock";
  ticket: Ticket;
  outcome: Outcome | undefined;
  /** True if the client has given up the lock, so the server must record it as lost. */
  isAbandoned: boolean;
  /** True if the lock was given up within its margin, and this call is deferred until the callback exits or the lease expires. */
  awaitsWork: boolean;
  /** True if the lock is handed over instead of released. The call is then sent as a last renewal. */
  isDetach: boolean;
  /** True if the lease was still valid when the unlock began. */
  wasHeld: boolean;
  /** True if a server may have executed an earlier attempt. */
  isRetry: boolean;
  /** True if an attempt has failed, so the lock may stay attached to the stream for a while. */
  isDelayed: boolean;
  /** When the caller stops waiting for the result, on the session's `runMs`. */
  overdueAt: number;
  /** The error with which the server rejected the outcome. It is reported to the caller after the retry without an outcome. */
  error: TicketlockError | undefined;
}

/** A keepalive: a `get` call on an idle stream, whose only purpose is to make the server respond. */
export interface Keepalive {
  kind: "keepalive";
  ticket: Ticket;
}

export type Call = Renewal | Unlock | Keepalive;
