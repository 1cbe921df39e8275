// Requests several keys in one message. The server executes each chained request only if it granted the previous one immediately.
//
// Invariant: a call never waits for a key while it holds a later key, or has a request for a later key that the server may still grant. The
// server's check alone does not ensure this, because a grant can fail or be lost after the server has relied on it. The chain therefore
// owns all tickets until each has a response. It then keeps the safe ones, each to be taken over by a `Lock`, and cancels the rest.
//
// work/multi-key.ts chooses which requests to chain, and acquires the remaining keys afterwards.

import { clock } from "./clock.js";
import type { Connection } from "./connection.js";
import { endsWithin } from "./process-lifetime.js";
import { LEAVE_MS, newRequestId } from "./lock.js";
import {
  Ticket,
  type Notification,
  type Recipient,
  type Request,
} from "./ticket.js";

/** These errors still confirm a cancellation: a server that rejects it for one of these reasons does not grant the request either. */
const CONFIRMING_REASONS = [
  "WRONG_PARTITION",
  "PERMISSION_DENIED",
  "INVALID_KEY",
  "MESSAGE_TOO_LARGE",
];

/** One chained request. It buffers its ticket's notifications, because the application may never get this lock. */
export class ChainedRequest implements Recipient {
  readonly ticket: Ticket;
  private readonly notifications: Notification[] = [];

  constructor(
    readonly connection: Connection,
    request: Request,
    private readonly chain: Recipient,
  ) {
    this.ticket = new Ticket(request, newRequestId(), this);
  }

  get isAnswered(): boolean {
    return this.notifications.length > 0;
  }

  get isLeftOut(): boolean {
    return this.has("leftOut") || this.has("full");
  }

  /** True if the request can be treated as an unchained one: it is still waiting, or it failed as an unchained request would have. */
  get canContinueAlone(): boolean {
    const { phase } = this.ticket;
    return phase === "waiting" || phase === "granted" || this.has("failed");
  }

  get isCancelling(): boolean {
    const { recipient, unlock } = this.ticket;
    return recipient === this && unlock !== undefined && !this.has("unlocked");
  }

  isUsable(now: number): boolean {
    return this.ticket.phase === "held" && now < this.ticket.usableUntil;
  }

  /** Transfers the ticket to its `Lock`, and replays the buffered notifications. */
  passTo(lock: Recipient): void {
    this.ticket.recipient = lock;
    for (const notification of this.notifications) {
      lock.onNotification(notification);
    }
  }

  /** Cancels the request, unless a `Lock` has taken over the ticket or the ticket is already unlocking or has ended. */
  cancel(): void {
    const { recipient, phase } = this.ticket;
    if (recipient === this && phase !== "unlocking" && phase !== "ended") {
      this.connection.session.cancel(this.ticket);
      this.connection.wake();
    }
  }

  onNotification(notification: Notification): void {
    this.notifications.push(notification);
    this.chain.onNotification(notification);
  }

  private has(kind: Notification["kind"]): boolean {
    return this.notifications.some((it) => it.kind === kind);
  }
}

export class Chain implements Recipient {
  /** Set by `settle`: true if none of the discarded requests was executed, so nothing had to be released or cancelled. */
  needsNoCleanup = true;
  private readonly chainedRequests: ChainedRequest[] = [];
  /** Set by `settle`: the kept requests that `takeKept` has not returned yet. */
  private kept: ChainedRequest[] = [];
  private failure: { error: unknown } | undefined;
  /** Resolves the pending `nextChange` promise. */
  private onChange: (() => void) | undefined;

  /** Sends the requests. The session must support chains. */
  constructor(connection: Connection, requests: Request[]) {
    for (const request of requests) {
      const chained = new ChainedRequest(connection, request, this);
      chained.ticket.isChained = true;
      chained.ticket.condition = this.chainedRequests.at(-1)?.ticket;
      this.chainedRequests.push(chained);
      connection.session.lock(chained.ticket);
    }
    connection.wake();
  }

  get hasKept(): boolean {
    return this.kept.length > 0;
  }

  /** Waits for all responses, decides which requests to keep, and starts cancelling the rest. */
  async settle(): Promise<void> {
    const { chainedRequests } = this;
    while (
      !this.failure &&
      !chainedRequests.every(({ isAnswered }) => isAnswered)
    ) {
      await this.nextChange();
    }
    this.throwIfFailed();

    this.kept = chainedRequests.slice(0, countToKeep(chainedRequests, clock()));
    for (const { ticket } of this.kept) {
      ticket.isChained = false;
    }

    const rest = chainedRequests.slice(this.kept.length);
    this.needsNoCleanup = rest.every(({ isLeftOut }) => isLeftOut);
    // A request that has reached a server gets a longer timeout in an outage. If any request of the chain has, so do all the cancellations.
    const hasReachedServer = chainedRequests.some(
      ({ ticket }) => ticket.hasReachedServer,
    );
    for (const chained of rest) {
      chained.ticket.hasReachedServer = hasReachedServer;
      chained.cancel();
    }
  }

  /** Returns the next kept request. All kept requests are granted, except possibly the last. */
  takeKept(): ChainedRequest | undefined {
    this.throwIfFailed();
    return this.kept.shift();
  }

  /** Waits until no server can still grant the discarded requests. */
  async confirmCancellations(): Promise<void> {
    while (!this.failure && this.isCancelling) {
      await this.nextChange();
    }
    this.throwIfFailed();
  }

  /** Cancels the requests that the chain still owns, and fails the current and all later waits with `error`. */
  giveUp(error: unknown): void {
    this.failure ??= { error };
    this.cancelAll();
    this.onChange?.();
  }

  /**
   * Cancels all requests that no `Lock` has taken over. If a server has to confirm a cancellation, returns a promise that waits up to
   * `LEAVE_MS` for that.
   */
  leave(): Promise<unknown> | undefined {
    this.cancelAll();
    return this.isCancelling ? endsWithin(this.left(), LEAVE_MS) : undefined;
  }

  onNotification(notification: Notification): void {
    if (notification.kind === "overdue") {
      this.giveUp(notification.error);
    } else if (notification.kind === "unlocked") {
      const { error } = notification;
      if (error && !CONFIRMING_REASONS.includes(error.reason)) {
        this.giveUp(error);
      }
    }
    this.onChange?.();
  }

  private get isCancelling(): boolean {
    return this.chainedRequests.some(({ isCancelling }) => isCancelling);
  }

  private async left(): Promise<void> {
    while (this.isCancelling) {
      await this.nextChange();
    }
  }

  private cancelAll(): void {
    for (const chained of this.chainedRequests) {
      chained.ticket.isChained = false;
      chained.cancel();
    }
  }

  private nextChange(): Promise<void> {
    return new Promise((resolve) => {
      this.onChange = resolve;
    });
  }

  private throwIfFailed(): void {
    if (this.failure) {
      throw this.failure.error;
    }
  }
}

/**
 * Returns how many requests to keep: the leading run of usable grants, plus the next request if it can continue on its own and no later
 * request was executed.
 */
function countToKeep(chainedRequests: ChainedRequest[], now: number): number {
  for (const [index, chained] of chainedRequests.entries()) {
    if (!chained.isUsable(now)) {
      const isLast = chainedRequests
        .slice(index + 1)
        .every(({ isLeftOut }) => isLeftOut);
      return isLast && chained.canContinueAlone ? index + 1 : index;
    }
  }
  return chainedRequests.length;
}
