// Decides when work learns that its lease is not confirmed. That is a little before the lease ends, so the work has time to stop before
// the next holder begins. All times are those of `clock`.
//
// Invariant: a lock is only lost before the end of its lease if a renewal has stayed unconfirmed for the whole time of a doubt. So a
// program that has stalled renews first.

import { CLOCK_MS } from "./clock.js";

/** A shorter lease has no margin. */
const TTL_MIN_MS = 3_000;
const LEASE_PART = 1 / 6;
const MARGIN_MAX_MS = 5_000;
const DOUBT_MAX_MS = 1_000;
/** A check that is later than this shows that the program has stalled, perhaps before its renewal has left. */
const LATE_MS = 100;

/** The fields of a ticket on which its margin depends. */
interface Lease {
  readonly ttlMs: number;
  readonly heldUntil: number;
  readonly leaseEnd: number;
}

export class Margin {
  /** The time at which `maxHoldMs` or a revoke ends the lock, whatever the client does. */
  private deadline = Infinity;
  /** The server has shortened a lease because of that deadline. */
  private isLeaseCut = false;
  /** Set while the client waits for a renewal for the last time. */
  private doubt: { end: number; isRepeated: boolean } | undefined;

  constructor(private readonly lease: Lease) {}

  /** The time at which a doubt has to begin, so that it ends when the margin begins. */
  get doubtFrom(): number {
    return this.lease.heldUntil - this.marginMs - this.doubtMs;
  }

  /** A request can get several grants before its work begins, each with its own end of `maxHoldMs`. */
  onGranted(deadline: number): void {
    this.deadline = deadline;
    this.isLeaseCut = false;
  }

  onRevokeRequested(deadline: number): void {
    this.deadline = Math.min(this.deadline, deadline);
  }

  onConfirmed(leaseMs: number): void {
    this.doubt = undefined;
    if (this.deadline < Infinity && leaseMs + CLOCK_MS < this.lease.ttlMs) {
      this.isLeaseCut = true;
    }
  }

  /** Shortens the pause before a renewal, so that the margin costs no outage that the lock would survive without it. */
  shorten(pauseMs: number, heartbeatMs: number): number {
    const { marginMs } = this;
    if (marginMs === 0) {
      return pauseMs;
    }
    const usualMs = Math.min(pauseMs, heartbeatMs);
    return usualMs - Math.min(marginMs, usualMs / 2);
  }

  /** Returns the time of the next check. If that has come, the lock is lost. Otherwise, the caller must start a renewal that is due. */
  check(now: number): number {
    if (this.marginMs === 0) {
      return Infinity;
    }
    if (now < this.doubtFrom) {
      return this.doubtFrom;
    }

    if (!this.doubt) {
      this.doubt = { end: now + this.doubtMs, isRepeated: false };
    } else if (now > this.doubt.end + LATE_MS && !this.doubt.isRepeated) {
      // Only once, because work with blocking steps would otherwise lose its whole margin.
      this.doubt = { end: now + this.doubtMs, isRepeated: true };
    }
    return this.doubt.end;
  }

  private get marginMs(): number {
    const { ttlMs, leaseEnd } = this.lease;
    // No renewal could extend the last lease.
    const isLastLease = this.isLeaseCut || leaseEnd >= this.deadline;
    if (isLastLease || ttlMs < TTL_MIN_MS) {
      return 0;
    }
    return Math.min(ttlMs * LEASE_PART, MARGIN_MAX_MS);
  }

  private get doubtMs(): number {
    return Math.min(this.marginMs / 2, DOUBT_MAX_MS);
  }
}
