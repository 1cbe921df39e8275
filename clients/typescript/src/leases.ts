// The part of a session that keeps leases: it decides between a heartbeat and `renew` calls, and finds the leases that have ended.
//
// A heartbeat renews all locks on the stream. So none is sent while the stream has a lock that the client must not keep.

import type { SessionResponse } from "./api.js";
import { CLOCK_MS } from "./clock.js";
import type { Ticket } from "./ticket.js";
import type { Outbox } from "./outbox.js";

/** The clocks of client and server may differ by 1 %, so the client counts on a shorter lease. */
const LEASE_PART = 0.98;
/** The minimum time between two renewals of a lock. */
const RENEW_MS = 50;
/** The message number of a heartbeat that has not been sent yet. It is higher than that of any message. */
export const UNSENT = Infinity;

/** Returns the time until which a lock is certainly held, if the request for its lease was sent at `sentAt`. */
export function certainUntil(sentAt: number, leaseMs: number): number {
  return sentAt + leaseMs * LEASE_PART - CLOCK_MS;
}

export class Leases {
  /** The time of the next `check`. */
  checkAt = Infinity;
  /** The heartbeat that has no response yet. `number` is that of its message, or `UNSENT`. */
  heartbeat: { number: number; sentAt: number } | undefined;
  /** Proxies end a quiet stream, so the server asks for a message after at most this time. */
  quietMs = 0;

  constructor(private readonly outbox: Outbox) {}

  /** Records a lease that the server has confirmed, and plans its renewal. It never shortens an earlier one. */
  extend(ticket: Ticket, sentAt: number, leaseMs: number, now: number): void {
    // The server shortens the lease if the lock reaches its maximum time before the lease ends.
    if (ticket.request.message.maxHold && leaseMs < ticket.ttlMs * LEASE_PART) {
      ticket.expiryReason = "MAX_HOLD";
    }
    ticket.heldUntil = Math.max(
      ticket.heldUntil,
      certainUntil(sentAt, leaseMs),
    );
    ticket.leaseEnd = Math.max(ticket.leaseEnd, now + leaseMs + CLOCK_MS);
    ticket.margin?.onConfirmed(leaseMs);
    if (ticket.request.autoRenew) {
      // The pause also counts from the request, so a program that reads the response late renews at once.
      const pauseMs = this.pauseMs(ticket, ticket.heldUntil - sentAt);
      ticket.renewFrom = sentAt + pauseMs / 2;
      ticket.renewAt = sentAt + pauseMs;
    }
    this.checkAt = Math.min(this.checkAt, ticket.renewAt, ticket.heldUntil);
  }

  /** Returns the time from the start of a lease to its renewal. */
  pauseMs({ margin }: Ticket, leaseMs: number): number {
    const thirdMs = leaseMs / 3;
    const pauseMs = margin?.shorten(thirdMs, this.quietMs) ?? thirdMs;
    return Math.max(RENEW_MS, pauseMs);
  }

  /** Schedules a `renew` call, which also acknowledges a grant. */
  renew(ticket: Ticket): void {
    if (!ticket.isRenewing) {
      ticket.isRenewing = true;
      this.outbox.addCall({
        kind: "renew",
        ticket,
        isExtension: false,
        ttlMs: undefined,
        sentAt: 0,
      });
    }
  }

  /** Schedules a `renew` call for one lock of the stream, if there is one that may get it. */
  renewAny(): void {
    for (const ticket of this.outbox.attached.values()) {
      const isHeld = ticket.phase === "held" && ticket.attachment === "granted";
      if (isHeld && ticket.request.autoRenew && !ticket.isRenewing) {
        this.renew(ticket);
        return;
      }
    }
  }

  /** Starts the renewals that are due, and returns the locks that have to be given up. It visits each ticket once. */
  check(tickets: Iterable<Ticket>, now: number): Ticket[] {
    const expired: Ticket[] = [];
    const due: Ticket[] = [];
    let next = Infinity;
    for (const ticket of tickets) {
      if (ticket.phase !== "held") {
        continue;
      }
      const marginCheckAt = ticket.margin?.check(now) ?? Infinity;
      const endCheckAt = Math.min(ticket.heldUntil, marginCheckAt);
      if (endCheckAt <= now) {
        expired.push(ticket);
        continue;
      }
      next = Math.min(next, endCheckAt);
      if (now < ticket.renewFrom) {
        next = Math.min(next, ticket.renewAt);
      } else if (ticket.attachment === "granted" || ticket.isPaused) {
        // Other tickets are repeating their `lock` call, whose response has a new lease, too.
        due.push(ticket);
      }
    }
    // A short lease must not make the server renew thousands of long ones.
    if (
      expired.length === 0 &&
      2 * due.length > this.outbox.attached.size &&
      due.some(isKeptByHeartbeats)
    ) {
      this.startHeartbeat();
    }
    const heartbeatNumber = this.heartbeat?.number ?? 0;
    for (const ticket of due) {
      const isCovered =
        isKeptByHeartbeats(ticket) && ticket.confirmedAfter < heartbeatNumber;
      if (!isCovered) {
        this.renew(ticket);
      }
    }
    this.checkAt = expired.length > 0 ? now : Math.max(next, now + CLOCK_MS);
    return expired;
  }

  /** Schedules a heartbeat, unless one is in progress. Returns false instead if it would keep a lock that has to end with its lease. */
  startHeartbeat(): boolean {
    for (const { phase, request, unlock } of this.outbox.attached.values()) {
      if (
        !request.autoRenew ||
        phase === "ended" ||
        unlock?.isAbandoned ||
        unlock?.isDelayed
      ) {
        return false;
      }
    }
    this.heartbeat ??= { number: UNSENT, sentAt: 0 };
    return true;
  }

  /** Extends the leases that a heartbeat has renewed, and schedules `renew` calls for those that it has left out. */
  onHeartbeatDone(
    {
      notRenewed = [],
      shorter = [],
    }: NonNullable<SessionResponse["heartbeat"]>,
    now: number,
  ): void {
    const { number = 0, sentAt = 0 } = this.heartbeat ?? {};
    this.heartbeat = undefined;
    const exceptions = new Map(
      shorter.map(({ id, leaseLeft = 0 }) => [id, leaseLeft]),
    );
    for (const id of notRenewed) {
      exceptions.set(id, 0);
    }
    for (const [id, ticket] of this.outbox.attached) {
      if (
        ticket.phase === "held" &&
        ticket.confirmedAfter < number &&
        isKeptByHeartbeats(ticket)
      ) {
        const leaseMs = exceptions.get(id) ?? ticket.grantedMs;
        if (leaseMs > 0) {
          this.extend(ticket, sentAt, leaseMs, now);
        } else {
          this.renew(ticket);
        }
      }
    }
  }
}

/**
 * Returns true if heartbeats are enough to keep this lock. Their responses confirm at most the lease of the grant, which is too little
 * after `extend` with a longer one.
 */
function isKeptByHeartbeats(ticket: Ticket): boolean {
  return (
    ticket.request.autoRenew &&
    ticket.confirmedAfter < Infinity &&
    ticket.grantedMs >= ticket.ttlMs * LEASE_PART
  );
}
