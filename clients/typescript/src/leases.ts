// Lease renewal for a session: chooses between a heartbeat and individual `renew` calls, and detects expired leases.
//
// A heartbeat renews every lock on the stream, so none is sent while the stream has a lock that must be allowed to expire.

import type { SessionResponse } from "./api.js";
import { CLOCK_MS } from "./clock.js";
import type { Ticket } from "./ticket.js";
import type { Outbox } from "./outbox.js";

/** The fraction of a lease that the client relies on, because the client's and server's clocks may drift apart by 1%. */
const LEASE_PART = 0.98;
/** The minimum interval between two renewals of a lock. */
const RENEW_MS = 50;
/** The placeholder message number of a heartbeat that has not been sent yet. It is higher than any real message number. */
export const UNSENT = Infinity;

/** Returns the time until which a lock is guaranteed to be held, if its lease was requested at `sentAt`. */
export function certainUntil(sentAt: number, leaseMs: number): number {
  return sentAt + leaseMs * LEASE_PART - CLOCK_MS;
}

export class Leases {
  checkAt = Infinity;
  /** The pending heartbeat, if any. `number` is its message number, or `UNSENT`. */
  heartbeat: { number: number; sentAt: number } | undefined;
  /** The maximum interval between messages. The server asks for it because proxies close idle streams. */
  quietMs = 0;

  constructor(private readonly outbox: Outbox) {}

  /** Records a lease that the server has confirmed, and schedules its renewal. Never shortens the current lease. */
  extend(ticket: Ticket, sentAt: number, leaseMs: number, now: number): void {
    // The server shortens a lease that would outlast the maximum hold time.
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
      // The delay, like the lease, counts from when the request was sent, so a process that reads the response late renews immediately.
      const delayMs = this.delayMs(ticket, ticket.heldUntil - sentAt);
      ticket.renewFrom = sentAt + delayMs / 2;
      ticket.renewAt = sentAt + delayMs;
    }
    this.checkAt = Math.min(this.checkAt, ticket.renewAt, ticket.heldUntil);
    this.watchKnownEnd(ticket);
  }

  /** Schedules a check for the margin of the lock's known end. */
  watchKnownEnd({ margin }: Ticket): void {
    this.checkAt = Math.min(this.checkAt, margin?.stopAt ?? Infinity);
  }

  /** Returns the delay from the start of a lease until its renewal. */
  delayMs({ margin }: Ticket, leaseMs: number): number {
    const thirdMs = leaseMs / 3;
    const delayMs = margin?.shorten(thirdMs, this.quietMs) ?? thirdMs;
    return Math.max(RENEW_MS, delayMs);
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

  /** Schedules a `renew` call for any one eligible lock on the stream, to probe the server. */
  renewAny(): void {
    for (const ticket of this.outbox.attached.values()) {
      const isHeld = ticket.phase === "held" && ticket.attachment === "granted";
      if (isHeld && ticket.request.autoRenew && !ticket.isRenewing) {
        this.renew(ticket);
        return;
      }
    }
  }

  /** Starts the renewals that are due, and returns the locks that must be given up. Visits each ticket once. */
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
      next = Math.min(next, endCheckAt, ticket.margin?.stopAt ?? Infinity);
      if (now < ticket.renewFrom) {
        next = Math.min(next, ticket.renewAt);
      } else if (ticket.attachment === "granted" || ticket.isAwaitingRetry) {
        // A ticket that fails this condition needs no renewal: it is resending its `lock` call, whose response also renews the lease.
        due.push(ticket);
      }
    }
    // Use a heartbeat only if more than half of the stream's requests are due, so that one short lease does not make the server renew
    // thousands of long ones.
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

  /**
   * Schedules a heartbeat, unless one is pending. Returns false instead if a heartbeat would renew a lock that must be allowed to expire.
   */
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

  /** Extends the leases that a heartbeat renewed, and schedules `renew` calls for those that it did not. */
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
 * Returns true if heartbeats alone can keep this lock. A heartbeat confirms at most the TTL of the grant, which is not enough after an
 * `extend` with a longer TTL.
 */
function isKeptByHeartbeats(ticket: Ticket): boolean {
  return (
    ticket.request.autoRenew &&
    ticket.confirmedAfter < Infinity &&
    ticket.grantedMs >= ticket.ttlMs * LEASE_PART
  );
}
