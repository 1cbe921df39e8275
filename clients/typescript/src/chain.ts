// Requests several keys in one message, each on the condition that the previous one is granted at once.
//
// Invariant: a call never waits for a key while it holds a later one, or has a request for one that the server may still grant. The
// condition alone does not ensure that, because a grant can fail or end after the server has relied on it. So the chain owns all tickets
// until each has an answer. It then keeps those that are safe, for a `Lock` to take over, and cancels the others.
//
// work/several.ts chooses the members, and goes on after a chain.

import { clock } from "./clock.js";
import type { Connection } from "./connection.js";
import { endsWithin } from "./liveness.js";
import { LEAVE_MS, newRequestId } from "./lock.js";
import {
  Ticket,
  type Notification,
  type Observer,
  type Request,
} from "./ticket.js";

/** A server that refuses a cancellation for one of these reasons does not grant its request either. */
const CONFIRMING_REASONS = [
  "WRONG_PARTITION",
  "PERMISSION_DENIED",
  "INVALID_KEY",
  "MESSAGE_TOO_LARGE",
];

/** One request of a chain. It keeps the notifications of its ticket from the application, which may never get this lock. */
export class Member implements Observer {
  readonly ticket: Ticket;
  private readonly notifications: Notification[] = [];

  constructor(
    readonly connection: Connection,
    request: Request,
    private readonly chain: Observer,
  ) {
    this.ticket = new Ticket(request, newRequestId(), this);
  }

  get isAnswered(): boolean {
    return this.notifications.length > 0;
  }

  get isLeftOut(): boolean {
    return this.has("leftOut") || this.has("full");
  }

  /** True if the request still waits, or has failed in the same way as a single one. */
  get canContinueAlone(): boolean {
    const { phase } = this.ticket;
    return phase === "waiting" || phase === "granted" || this.has("failed");
  }

  get isCancelling(): boolean {
    const { observer, unlock } = this.ticket;
    return observer === this && unlock !== undefined && !this.has("unlocked");
  }

  isUsable(now: number): boolean {
    return this.ticket.phase === "held" && now < this.ticket.usableUntil;
  }

  /** Gives the ticket to its lock, with all that has happened so far. */
  passTo(lock: Observer): void {
    this.ticket.observer = lock;
    for (const notification of this.notifications) {
      lock.onNotification(notification);
    }
  }

  /** Does nothing if a lock has the ticket, or if that is ending anyway. */
  cancel(): void {
    const { observer, phase } = this.ticket;
    if (observer === this && phase !== "unlocking" && phase !== "ended") {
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

export class Chain implements Observer {
  /** After `settle`: all members that the chain has not kept were left out, so there was nothing to give back. */
  isRegular = true;
  private readonly members: Member[] = [];
  /** After `settle`: the members that `takeMember` has yet to return. */
  private kept: Member[] = [];
  private failure: { error: unknown } | undefined;
  /** Ends the present `nextChange`. */
  private onChange: (() => void) | undefined;

  /** Sends the requests. The session must support chains. */
  constructor(connection: Connection, requests: Request[]) {
    for (const request of requests) {
      const member = new Member(connection, request, this);
      member.ticket.isChained = true;
      member.ticket.condition = this.members.at(-1)?.ticket;
      this.members.push(member);
      connection.session.lock(member.ticket);
    }
    connection.wake();
  }

  get hasKeptMembers(): boolean {
    return this.kept.length > 0;
  }

  /** Waits for all answers, decides which members to keep, and starts to cancel the others. */
  async settle(): Promise<void> {
    const { members } = this;
    while (!this.failure && !members.every(({ isAnswered }) => isAnswered)) {
      await this.nextChange();
    }
    this.throwIfFailed();

    this.kept = members.slice(0, countToKeep(members, clock()));
    for (const { ticket } of this.kept) {
      ticket.isChained = false;
    }

    const rest = members.slice(this.kept.length);
    this.isRegular = rest.every(({ isLeftOut }) => isLeftOut);
    // The cancellations outlast an outage if any of the requests would.
    const hasReachedServer = members.some(
      ({ ticket }) => ticket.hasReachedServer,
    );
    for (const member of rest) {
      member.ticket.hasReachedServer = hasReachedServer;
      member.cancel();
    }
  }

  /** Returns the kept members one by one. All but the last one are granted. */
  takeMember(): Member | undefined {
    this.throwIfFailed();
    return this.kept.shift();
  }

  /** Waits until no server can grant the members that were not kept. */
  async confirmCancellations(): Promise<void> {
    while (!this.failure && this.isCancelling) {
      await this.nextChange();
    }
    this.throwIfFailed();
  }

  /** Ends the present and all later waits with this error. */
  giveUp(error: unknown): void {
    this.failure ??= { error };
    this.cancelAll();
    this.onChange?.();
  }

  /** Cancels all members that no lock has taken over. Returns a promise for the end of that, unless no server has to confirm anything. */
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
    return this.members.some(({ isCancelling }) => isCancelling);
  }

  private async left(): Promise<void> {
    while (this.isCancelling) {
      await this.nextChange();
    }
  }

  private cancelAll(): void {
    for (const member of this.members) {
      member.ticket.isChained = false;
      member.cancel();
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

/** Counts the usable grants at the start. The member after them counts, too, if it can go on and no later one was executed. */
function countToKeep(members: Member[], now: number): number {
  for (const [index, member] of members.entries()) {
    if (!member.isUsable(now)) {
      const isLast = members
        .slice(index + 1)
        .every(({ isLeftOut }) => isLeftOut);
      return isLast && member.canContinueAlone ? index + 1 : index;
    }
  }
  return members.length;
}
