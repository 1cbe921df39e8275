// Decides when to cancel a callback whose lock is about to end, so that it has time to stop before the next holder starts. All times come
// from `clock`.
//
// `maxHoldMs` and a revoke deadline are known ends. At their margin, the callback is cancelled, but the lock stays held and renewed. At the
// margin of a lease whose renewals go unconfirmed, the lock is given up.
//
// Invariant: a lock is given up before its lease expires only if a renewal has gone unconfirmed for a whole last-chance period. A process
// that has stalled therefore tries to renew first.

import { CLOCK_MS } from "./clock.js";

/** A lease with a shorter TTL has no margin. */
const TTL_MIN_MS = 3_000;
const LIMIT_PART = 1 / 6;
const MARGIN_MAX_MS = 5_000;
const LAST_CHANCE_MAX_MS = 1_000;
/** A check that is overdue by more than this means that the process stalled, possibly before its renewal was sent. */
const LATE_MS = 100;

/** The ticket fields that the margin depends on. */
interface Lease {
  readonly request: { readonly autoRenew: boolean };
  readonly ttlMs: number;
  readonly heldUntil: number;
  readonly leaseEnd: number;
}

/** The end of a lock by `maxHoldMs` or a revoke deadline, which no renewal prevents. */
export interface KnownEnd {
  readonly reason: "MAX_HOLD" | "REVOKED";
  /** Completes the sentence "lock KEY is about to". */
  readonly text: string;
  readonly at: number;
  /** The length of the limit that ends at `at`. */
  readonly limitMs: number;
}

export class Margin {
  /** Set once the callback has been cancelled because of a known end. */
  nearEnd: KnownEnd | undefined;
  /** The known end whose margin starts first. */
  private end: KnownEnd | undefined;
  /** When `maxHoldMs` or a revocation ends the lock, regardless of renewals. */
  private deadline = Infinity;
  /** True if the server has shortened the latest lease because of `deadline`. */
  private isLeaseCut = false;
  /** Set while a last-chance renewal is pending. `end` is when the client gives up the lock. */
  private lastChance: { end: number; isRestarted: boolean } | undefined;

  constructor(private readonly lease: Lease) {}

  /** When the last-chance renewal must start, so that it times out at the start of the margin. */
  get lastChanceFrom(): number {
    return this.lease.heldUntil - this.marginMs - this.lastChanceMs;
  }

  /** When the margin of the known end starts. Infinite if there is none, or if the callback has already been cancelled for it. */
  get stopAt(): number {
    const { end } = this;
    if (!end || this.nearEnd) {
      return Infinity;
    }
    // `end.at` is late if this process read the event late, or if its clock is slow. The last lease corrects that, because the server cuts
    // it off at the end.
    const at = this.isLastLease
      ? Math.min(end.at, this.lease.heldUntil)
      : end.at;
    return at - marginOf(end.limitMs);
  }

  /** Forgets the known ends. A request can be granted several times before its callback starts, each time with a new deadline. */
  onGranted(): void {
    this.end = undefined;
    this.deadline = Infinity;
    this.isLeaseCut = false;
  }

  /** The earliest stop time wins, so a request that the server repeats after a reconnect, with less time left, does not shorten the margin. */
  onKnownEnd(end: KnownEnd): void {
    this.deadline = Math.min(this.deadline, end.at);
    const startOf = ({ at, limitMs }: KnownEnd) => at - marginOf(limitMs);
    if (!this.end || startOf(end) < startOf(this.end)) {
      this.end = end;
    }
  }

  /** Returns the known end if its margin has started, but only once. */
  takeNearEnd(now: number): KnownEnd | undefined {
    if (now < this.stopAt) {
      return undefined;
    }
    this.nearEnd = this.end;
    return this.nearEnd;
  }

  onConfirmed(leaseMs: number): void {
    this.lastChance = undefined;
    this.isLeaseCut =
      this.deadline < Infinity && leaseMs + CLOCK_MS < this.lease.ttlMs;
  }

  /** Shortens the delay before a renewal to make up for the margin, which would otherwise reduce the outage that the lock can survive. */
  shorten(delayMs: number, heartbeatMs: number): number {
    const { marginMs } = this;
    if (marginMs === 0) {
      return delayMs;
    }
    const usualMs = Math.min(delayMs, heartbeatMs);
    return usualMs - Math.min(marginMs, usualMs / 2);
  }

  /**
   * Returns the time of the next check. If that time has been reached, the lock is lost. Otherwise, the caller must start any renewal that
   * is due.
   */
  check(now: number): number {
    if (this.marginMs === 0) {
      return Infinity;
    }
    if (now < this.lastChanceFrom) {
      return this.lastChanceFrom;
    }

    if (!this.lastChance) {
      this.lastChance = { end: now + this.lastChanceMs, isRestarted: false };
    } else if (
      now > this.lastChance.end + LATE_MS &&
      !this.lastChance.isRestarted
    ) {
      // Restart after a stall only once. Otherwise, a callback that repeatedly blocks the event loop would lose its whole margin.
      this.lastChance = { end: now + this.lastChanceMs, isRestarted: true };
    }
    return this.lastChance.end;
  }

  private get isLastLease(): boolean {
    return this.isLeaseCut || this.lease.leaseEnd >= this.deadline;
  }

  /** The margin of the lease. No renewal can extend the last lease, so the margin of the known end applies to it instead. */
  private get marginMs(): number {
    const { request, ttlMs } = this.lease;
    if (this.isLastLease || !request.autoRenew || ttlMs < TTL_MIN_MS) {
      return 0;
    }
    return marginOf(ttlMs);
  }

  private get lastChanceMs(): number {
    return Math.min(this.marginMs / 2, LAST_CHANCE_MAX_MS);
  }
}

function marginOf(limitMs: number): number {
  return Math.min(limitMs * LIMIT_PART, MARGIN_MAX_MS);
}
