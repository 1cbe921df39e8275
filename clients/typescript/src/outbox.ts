// The part of a session that decides which calls go into the next message, and remembers those that have no response yet.

import type { LockRequest, SessionCall } from "./api.js";
import { CLOCK_MS } from "./clock.js";
import type { TicketlockError } from "./errors.js";
import type {
  Attachment,
  Call,
  Ticket,
  Probe,
  Renewal,
  Request,
  Unlock,
} from "./ticket.js";
import { dependsOnArrival } from "./ticket.js";

/** Bound: calls without a response. New requests only get half of them, so that they cannot delay renewals for long. */
export const IN_FLIGHT_MAX = 1_000;
/** A quarter of what a server accepts by default. */
const MESSAGE_BYTES = 16 * 1024;
/** At least the size of an item of `enclosing` without its key. */
const ENCLOSING_ITEM_BYTES = 8;
/** The pause before a call is repeated, unless the server asks for another one. */
const PAUSE_MS = 200;
/** Makes a `lock` call continue an existing ticket, and never create one. */
const ATTACH_ONLY = { mode: "ONLY" } as const;

export interface Limits {
  locksMax: number;
  waitersMax: number;
  callsMax: number;
}

export class Outbox {
  /** The calls to send, in the order of their priority. `resumes` has held locks that the current stream does not know yet. */
  readonly unlocks = new Set<Unlock>();
  readonly resumes = new Set<Ticket>();
  readonly renewals = new Set<Renewal>();
  readonly probes = new Set<Probe>();
  requests = new Set<Ticket>();
  /** The `lock` calls that the server has not ended on this stream, also those of locks that the client has given up. */
  readonly attached = new Map<number, Ticket>();
  /** The other calls without a response. */
  readonly calls = new Map<number, Call>();
  /** The time of the next retry. */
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
  /** Lowered if the server refuses a call for its size. `enclosing` only explains waits, so it must not make a request fail. */
  private enclosingBytesMax = Infinity;
  /** The largest message on this stream, and the id of its call if it had only one. */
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

  /** True if the server would accept another `lock` call after `others`. */
  hasRoom(others = 0): boolean {
    return (
      this.attached.size + others < this.limits.locksMax &&
      this.counts.queued < this.limits.waitersMax
    );
  }

  /** True if one message can carry so many calls with this size in total. */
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

  /** Schedules an unlock or a renewal. A probe is dropped, because it is never repeated. */
  addCall(call: Call): void {
    if (call.kind === "unlock") {
      this.unlocks.add(call);
    } else if (call.kind === "renew") {
      this.renewals.add(call);
    }
  }

  /** Schedules a call again after a pause. */
  repeat(call: Call, error: TicketlockError, now: number): void {
    this.retry(now + pauseMs(error), () => this.addCall(call));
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
      // Bound: this visits all retries, and thousands of them can be due shortly after each other.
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

  /** Records the state of a ticket's `lock` call. With `none`, the stream forgets the call. */
  setAttachment(ticket: Ticket, attachment: Attachment): void {
    this.counts[ticket.attachment] -= 1;
    this.counts[attachment] += 1;
    ticket.attachment = attachment;
    if (attachment === "none") {
      this.attached.delete(ticket.callId);
      ticket.confirmedAfter = Infinity;
    }
  }

  /** Returns the calls for one message, which count as sent from now on. */
  take(now: number): SessionCall[] {
    this.batch = [];
    this.batchBytes = 0;
    // Order: the response to a `lock` call tells why a lock has ended, and that to a renewal does not.
    // Each step returns false if the message is full, which ends it.
    let hasRoom = this.takeUnlocks();
    if (hasRoom) {
      hasRoom = this.takeLocks(this.resumes, IN_FLIGHT_MAX, now);
    }
    if (hasRoom) {
      hasRoom = this.takeRenewals(now);
    }
    if (hasRoom) {
      this.takeProbes();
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

  /** Makes further messages smaller after the server has refused one. If it had a single call that cannot shrink, returns its id instead. */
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

  /** Schedules everything again that the stream has carried. Requests keep their order. */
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
        call.isRepeated = true;
      }
      this.addCall(call);
    }
    this.calls.clear();
    this.probes.clear();
    this.largest = { bytes: 0, id: 0 };
  }

  /** Returns true if the message has room for a call of this size, and counts it. A call that is too large goes alone. */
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

  /** Remembers a call until its response arrives, and returns its id. */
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
        // A unit of UTF-16 needs at most three bytes in UTF-8.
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

  /** Moves probes into the message, and drops those that do not fit. */
  private takeProbes(): void {
    for (const call of this.probes) {
      if (this.reserve(call.ticket.request.bytes)) {
        this.batch.push({
          id: this.register(call),
          get: { key: call.ticket.request.key, waitersLimit: 1 },
        });
      }
      this.probes.delete(call);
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
      // The server counts a request as a waiter until it has answered it, but a whole chain only as one.
      const mustWait =
        !condition &&
        counts.unanswered > 0 &&
        counts.unanswered + counts.queued >= this.limits.waitersMax;
      if (mustWait || !this.reserve(bytes, inFlightMax)) {
        return false;
      }
      tickets.delete(ticket);
      message.requestId = ticket.requestId;
      // A held lock must not wait for another grant.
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
      ticket.owedSince = undefined;
      this.attached.set(ticket.callId, ticket);
      this.setAttachment(ticket, "unanswered");
      this.batch.push({ id: ticket.callId, lock: message });
    }
    return true;
  }
}

/** Returns at least the size of the `lock` call for a request. */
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
  const abandoned = isAbandoned || undefined;
  return { id, unlock: { key, fencingToken, requestId, outcome, abandoned } };
}

/** Returns what is left of a wait, as the server expects it: nothing if there is no limit, and 0 only if the request never waits. */
function waitTimeoutMs(waitEnd: number, now: number): number | undefined {
  if (waitEnd === Infinity) {
    return undefined;
  }
  if (waitEnd === -Infinity) {
    return 0;
  }
  return Math.max(1, waitEnd - now);
}

/** Returns the pause before a failed call is repeated. The random part keeps the clients from coming back together. */
export function pauseMs(error: TicketlockError): number {
  return (error.retryAfterMs ?? PAUSE_MS) * (1 + Math.random() / 2);
}
