// A session's outgoing calls: batches them into messages by priority, and tracks the calls in flight.

import type { LockRequest, SessionCall } from "./api.js";
import { CLOCK_MS } from "./clock.js";
import type { TicketlockError } from "./errors.js";
import type {
  Attachment,
  Call,
  Ticket,
  Keepalive,
  Renewal,
  Request,
  Unlock,
} from "./ticket.js";
import { dependsOnArrival } from "./ticket.js";

/** Bound: calls in flight. New lock requests may use only half of this limit, so that they cannot delay renewals for long. */
export const IN_FLIGHT_MAX = 1_000;
/** The initial size limit for a message: a quarter of the server's default limit. */
const MESSAGE_BYTES = 16 * 1024;
/** An upper bound on the encoded size of an `enclosing` item, excluding its key. */
const ENCLOSING_ITEM_BYTES = 8;
/** The delay before a retry, unless the server specifies one. */
const RETRY_DELAY_MS = 200;
/** Makes a `lock` call resume an existing ticket and never create a new one. */
const ATTACH_ONLY = { mode: "ONLY" } as const;

export interface Limits {
  locksMax: number;
  waitersMax: number;
  callsMax: number;
}

export class Outbox {
  /** The queues of unsent calls, highest priority first. `resumes` has the held locks that are not yet attached to the current stream. */
  readonly unlocks = new Set<Unlock>();
  readonly resumes = new Set<Ticket>();
  readonly renewals = new Set<Renewal>();
  readonly keepalives = new Set<Keepalive>();
  requests = new Set<Ticket>();
  /** The `lock` calls that are still open on this stream, by call ID. Includes those of locks that the client has given up. */
  readonly attached = new Map<number, Ticket>();
  /** The unlocks, renewals and keepalives in flight, by call ID. */
  readonly calls = new Map<number, Call>();
  retryAt = Infinity;
  private retries: { at: number; action: () => void }[] = [];
  /** The number of attached tickets in each state. */
  private readonly counts: Record<Attachment, number> = {
    none: 0,
    unanswered: 0,
    queued: 0,
    granted: 0,
  };
  private lastId = 0;
  private messageBytes = MESSAGE_BYTES;
  /** Lowered when the server rejects a call as too large. `enclosing` is only diagnostic, so it is dropped rather than fail a request. */
  private enclosingBytesMax = Infinity;
  /** The size of the largest message sent on this stream, and the ID of its only call (0 if it had several). */
  private largest = { bytes: 0, id: 0 };
  /** The calls that `take` has chosen so far, and their size. */
  private batch: SessionCall[] = [];
  private batchBytes = 0;

  constructor(
    public limits: Limits,
    private readonly onDropped: (
      ticket: Ticket,
      kind: "full" | "leftOut",
    ) => void,
  ) {}

  get inFlight(): number {
    return this.calls.size + this.counts.unanswered;
  }

  /** Returns true if the server's limits allow one more `lock` call, in addition to `others` calls that are not sent yet. */
  hasRoom(others = 0): boolean {
    return (
      this.attached.size + others < this.limits.locksMax &&
      this.counts.queued < this.limits.waitersMax
    );
  }

  /** Returns true if this many calls, with a total size of `bytes`, fit into one message. */
  fitsMessage(calls: number, bytes: number): boolean {
    return calls <= this.limits.callsMax && bytes <= this.messageBytes;
  }

  /** Schedules the `lock` call of a ticket. */
  add(ticket: Ticket): void {
    if (ticket.phase === "held") {
      this.resumes.add(ticket);
    } else {
      this.requests.add(ticket);
    }
  }

  /** Schedules an unlock or a renewal. Ignores a keepalive, because keepalives are never retried. */
  addCall(call: Call): void {
    if (call.kind === "unlock") {
      this.unlocks.add(call);
    } else if (call.kind === "renew") {
      this.renewals.add(call);
    }
  }

  /** Schedules a retry of a failed call, after a delay. */
  retryCall(call: Call, error: TicketlockError, now: number): void {
    this.retry(now + delayMs(error), () => this.addCall(call));
  }

  retry(at: number, action: () => void): void {
    this.retries.push({ at, action });
    this.retryAt = Math.min(this.retryAt, at);
  }

  runRetries(now: number): void {
    if (now >= this.retryAt) {
      const { retries } = this;
      this.retries = [];
      this.retryAt = Infinity;
      for (const { at, action } of retries) {
        if (at <= now) {
          action();
        } else {
          this.retry(at, action);
        }
      }
      // Bound: each run scans all retries, and thousands can fall due in quick succession, so runs are at least `CLOCK_MS` apart.
      this.retryAt = Math.max(this.retryAt, now + CLOCK_MS);
    }
  }

  /** Drops the `lock` call of a ticket if it has not been sent yet. */
  remove(ticket: Ticket): void {
    if (ticket.attachment === "none") {
      this.requests.delete(ticket);
      this.resumes.delete(ticket);
    }
  }

  /** Records the state of a ticket's `lock` call. `none` also removes the call from `attached`. */
  setAttachment(ticket: Ticket, attachment: Attachment): void {
    this.counts[ticket.attachment] -= 1;
    this.counts[attachment] += 1;
    ticket.attachment = attachment;
    if (attachment === "none") {
      this.attached.delete(ticket.callId);
      ticket.confirmedAfter = Infinity;
    }
  }

  /** Dequeues the calls for the next message and marks them as sent. */
  take(now: number): SessionCall[] {
    this.batch = [];
    this.batchBytes = 0;
    // Order: resumes go before renewals, because only the response to a `lock` call says why a lock was lost.
    // A step returns false if the message is full, and the remaining steps are skipped.
    let hasRoom = this.takeUnlocks();
    if (hasRoom) {
      hasRoom = this.takeLocks(this.resumes, IN_FLIGHT_MAX, now);
    }
    if (hasRoom) {
      hasRoom = this.takeRenewals(now);
    }
    if (hasRoom) {
      this.takeKeepalives();
      this.takeLocks(this.requests, IN_FLIGHT_MAX / 2, now);
    }
    if (this.batchBytes > this.largest.bytes) {
      this.largest = {
        bytes: this.batchBytes,
        id: this.batch.length === 1 ? this.lastId : 0,
      };
    }
    return this.batch;
  }

  /**
   * Shrinks future messages after the server has rejected one as too large, and returns 0. If the largest message was a single call that
   * cannot shrink, returns that call's ID instead.
   */
  onMessageTooLarge(): number {
    const message = this.attached.get(this.largest.id)?.request.message;
    if (message?.enclosing) {
      this.enclosingBytesMax = enclosingBytes(message) / 2;
      return 0;
    }
    if (!this.largest.id) {
      this.messageBytes = this.largest.bytes / 2;
    }
    return this.largest.id;
  }

  /**
   * Requeues the calls that were open on the lost stream. Lock requests keep their order. Drops keepalives, and the `lock` calls of tickets
   * that are unlocking or have ended.
   */
  onStreamLost(): void {
    const unsent = this.requests;
    this.requests = new Set();
    for (const ticket of this.attached.values()) {
      this.setAttachment(ticket, "none");
      if (ticket.phase !== "unlocking" && ticket.phase !== "ended") {
        this.add(ticket);
      }
    }
    for (const ticket of unsent) {
      this.requests.add(ticket);
    }
    for (const call of this.calls.values()) {
      if (call.kind === "unlock") {
        call.isRetry = true;
      }
      this.addCall(call);
    }
    this.calls.clear();
    this.keepalives.clear();
    this.largest = { bytes: 0, id: 0 };
  }

  /**
   * Reserves room for a call in the current message. Returns false if the message is full or too many calls are in flight. An oversized
   * call is sent in a message of its own.
   */
  private reserve(bytes: number, inFlightMax = IN_FLIGHT_MAX): boolean {
    const { length } = this.batch;
    if (
      this.inFlight >= inFlightMax ||
      (length > 0 && !this.fitsMessage(length + 1, this.batchBytes + bytes))
    ) {
      return false;
    }
    this.batchBytes += bytes;
    return true;
  }

  /** Assigns an ID to a call and tracks the call until its response arrives. */
  private register(call: Call): number {
    this.lastId += 1;
    this.calls.set(this.lastId, call);
    return this.lastId;
  }

  /** Moves unlocks into the message. Returns false if some do not fit. */
  private takeUnlocks(): boolean {
    for (const call of this.unlocks) {
      const { ticket, outcome } = call;
      if (ticket.phase === "unlocking") {
        // A UTF-16 code unit takes at most three bytes in UTF-8.
        const noteBytes = 3 * (outcome?.note?.length ?? 0);
        if (!this.reserve(ticket.request.bytes + noteBytes)) {
          return false;
        }
        this.batch.push(toSessionCall(this.register(call), call));
      }
      this.unlocks.delete(call);
    }
    return true;
  }

  /** Moves renewals into the message, and drops those of locks that have ended. Returns false if some do not fit. */
  private takeRenewals(now: number): boolean {
    for (const call of this.renewals) {
      const { ticket } = call;
      if (ticket.phase === "held" || ticket.phase === "granted") {
        if (!this.reserve(ticket.request.bytes)) {
          return false;
        }
        call.sentAt = now;
        this.batch.push({
          id: this.register(call),
          renew: {
            key: ticket.request.key,
            fencingToken: ticket.token,
            ttl: call.ttlMs,
          },
        });
      } else {
        ticket.isRenewing = false;
      }
      this.renewals.delete(call);
    }
    return true;
  }

  /** Moves keepalives into the message, and drops those that do not fit. */
  private takeKeepalives(): void {
    for (const call of this.keepalives) {
      if (this.reserve(call.ticket.request.bytes)) {
        this.batch.push({
          id: this.register(call),
          get: { key: call.ticket.request.key, waitersLimit: 1 },
        });
      }
      this.keepalives.delete(call);
    }
  }

  /** Moves the `lock` calls of these tickets into the message. Returns false if some have to wait for a later one. */
  private takeLocks(
    tickets: Set<Ticket>,
    inFlightMax: number,
    now: number,
  ): boolean {
    const { counts } = this;
    for (const ticket of tickets) {
      const { condition } = ticket;
      if (condition && condition.callId !== this.batch.at(-1)?.id) {
        this.onDropped(ticket, "leftOut");
        continue;
      }
      if (ticket.attempts === 0 && !this.hasRoom()) {
        this.onDropped(ticket, "full");
        continue;
      }
      const { message, waitEnd } = ticket.request;
      if (enclosingBytes(message) > this.enclosingBytesMax) {
        message.enclosing = undefined;
      }
      const bytes = lockCallBytes(ticket.request);
      // The server counts every unanswered request against its waiter limit, but a whole chain counts only once.
      const mustWait =
        !condition &&
        counts.unanswered > 0 &&
        counts.unanswered + counts.queued >= this.limits.waitersMax;
      if (mustWait || !this.reserve(bytes, inFlightMax)) {
        return false;
      }
      tickets.delete(ticket);
      message.requestId = ticket.requestId;
      // Resume only: a held lock must not queue for a new grant. For the second case, see `dependsOnArrival`.
      const mustExist =
        ticket.phase === "held" ||
        (ticket.wasInQueue && dependsOnArrival(ticket.request));
      message.attach = mustExist ? ATTACH_ONLY : undefined;
      message.waitTimeout = waitTimeoutMs(waitEnd, now);
      message.ifGranted = condition?.callId;
      ticket.condition = undefined;
      this.lastId += 1;
      ticket.callId = this.lastId;
      ticket.sentAt = now;
      ticket.attempts += 1;
      ticket.overdueSince = undefined;
      this.attached.set(ticket.callId, ticket);
      this.setAttachment(ticket, "unanswered");
      this.batch.push({ id: ticket.callId, lock: message });
    }
    return true;
  }
}

/** Returns an upper bound on the encoded size of a request's `lock` call. */
export function lockCallBytes({ bytes, message }: Request): number {
  return bytes + enclosingBytes(message);
}

function enclosingBytes({ enclosing }: LockRequest): number {
  if (!enclosing?.keys) {
    return 0;
  }
  let bytes = 0;
  for (const key of enclosing.keys) {
    bytes += ENCLOSING_ITEM_BYTES + Buffer.byteLength(key);
  }
  return bytes;
}

function toSessionCall(
  id: number,
  { ticket, outcome, isAbandoned, isDetach }: Unlock,
): SessionCall {
  const { token: fencingToken, requestId } = ticket;
  const { key } = ticket.request;
  if (isDetach) {
    return { id, renew: { key, fencingToken, detach: true } };
  }
  const isStopped = !isAbandoned && outcome?.status !== "SUCCESS";
  const stoppedBy = isStopped ? ticket.margin?.nearEnd?.reason : undefined;
  const unlock = {
    key,
    fencingToken,
    requestId,
    outcome,
    abandoned: isAbandoned || undefined,
    maxHoldReached: stoppedBy === "MAX_HOLD" || undefined,
    stoppedByRevoke: stoppedBy === "REVOKED" || undefined,
  };
  return { id, unlock };
}

/**
 * Returns the remaining wait timeout as the server expects it: undefined for no timeout, and 0 only if the request must not wait at all.
 */
function waitTimeoutMs(waitEnd: number, now: number): number | undefined {
  if (waitEnd === Infinity) {
    return undefined;
  }
  if (waitEnd === -Infinity) {
    return 0;
  }
  return Math.max(1, waitEnd - now);
}

/** Returns the delay before a failed call is retried. The jitter keeps clients from all retrying at once. */
export function delayMs(error: TicketlockError): number {
  return (error.retryAfterMs ?? RETRY_DELAY_MS) * (1 + Math.random() / 2);
}
