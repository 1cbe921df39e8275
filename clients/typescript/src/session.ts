// The state machine of one `Session` stream: requests, locks, leases and unlocks. It has no I/O, clock, timer or promise.
//
// Calls go in with `lock`, `cancel`, `unlock`, `extend` and `detach`. Events go in with `onStreamOpened`, `onMessage`, `onStreamLost` and
// `tick`. After each of them, take `nextMessage` until it has none, deliver the `notifications`, and call `tick` by `nextDeadline`.

import type {
  Outcome,
  RenewResult,
  SessionEvent,
  SessionRequest,
  SessionResponse,
} from "./api.js";
import { STEP_MS } from "./clock.js";
import type {
  Delivery,
  Notification,
  Renewal,
  Ticket,
  Unlock,
} from "./ticket.js";
import {
  fromStatus,
  invalidTtl,
  isTemporary,
  LockLost,
  lossText,
  noResponse,
  notAcquired,
  refusalText,
  TicketlockError,
  Unavailable,
} from "./errors.js";
import { Leases, UNSENT } from "./leases.js";
import { Outbox, pauseMs, type Limits } from "./outbox.js";
import { hasMissedGrant } from "./ticket.js";
import { Unlocks } from "./unlocks.js";

/** The maximum time until the first server responds to a request. */
const CONNECT_MS = 5_000;
/** A request whose wait has ended fails after this time without a server. */
const EXTRA_MS = 3_000;
/** The same for a server that keeps its stream alive. */
const OWED_MS = 5_000;
/**
 * Slow lookups extend `CONNECT_MS` and `EXTRA_MS` up to this time. It allows 5 s each for a standby and for the server that it names.
 * With the attempt that runs at its end, it stays below 15 s.
 */
export const LOOKUPS_MS = 12_000;
/** The minimum time between two searches for such requests. */
const SEARCH_MS = 500;
/** On `runMs`: the time before each renewal that tests a silent server. */
const TEST_MS = 500;
/** The time for which the server keeps a grant while this program is too busy to acknowledge it. The lease limits it, too. */
const ACK_PATIENCE_MS = 15_000;
/** The number of messages whose times are kept. It is enough for one message for each call in flight. */
const SENT_TIMES_MAX = 1_024;
/** Applies until a server has sent its own limits. */
const DEFAULT_LIMITS = {
  locksMax: 10_000,
  waitersMax: 10_000,
  callsMax: 1_000,
};

export class Session {
  notifications: Delivery[] = [];
  /** The time in which the program could run. Only `tick` advances it, by at most one step. */
  runMs = 0;
  /** The server has answered the first message of the current stream. */
  isWelcomed = false;
  /** The server of the current stream understands `ifGranted`. Others would ignore it. */
  supportsChains = false;
  /** Set by the layer above when the client begins to close. */
  isClosing = false;
  /** All tickets that have not ended. */
  private readonly tickets = new Set<Ticket>();
  private readonly outbox: Outbox;
  private readonly leases: Leases;
  private readonly unlocks: Unlocks;
  private tickedAt = 0;
  /** On `runMs`: the time of the last event. */
  private answeredAt = 0;
  /** On `runMs`: the time of the last test of a silent server. */
  private testedAt = 0;
  /** On `runMs`: the last time at which the session had no server, and a lookup was slow. */
  private slowLookupAt = -Infinity;
  /** The time of the next `failOverdue`. */
  private searchAt = 0;
  /** A `lock` call has had an event since the last `failOverdue`. */
  private hasProgress = false;
  /** That has found a request whose wait is over. */
  private hasLateRequest = false;
  /** The latest reason why a renewal may have failed. */
  private lastError: TicketlockError | undefined;
  private storeId = "";
  /** The number of streams that this session has opened. */
  private streams = 0;
  private isOpen = false;
  /** The numbers of the latest messages on the current stream. */
  private lastSent = 0;
  private lastReceived = 0;
  /** The times of the latest messages, by their numbers modulo the length. */
  private readonly sentTimes = new Float64Array(SENT_TIMES_MAX);
  /** The time at which a quiet stream gets a message. */
  private quietEnd = Infinity;
  private isMessageDue = false;
  /** The server has sent a turn notice since the last message of the client. */
  private hasTurnNotice = false;
  /** False after the server has refused a probe for good. */
  private mayProbe = true;

  constructor(
    private readonly owner: string,
    private readonly timeoutMs: number,
    limits: Limits = DEFAULT_LIMITS,
  ) {
    this.outbox = new Outbox(limits, (ticket, kind) =>
      this.end(ticket, { kind }),
    );
    this.leases = new Leases(this.outbox);
    this.unlocks = new Unlocks(this.outbox, (ticket, error) =>
      this.end(ticket, { kind: "unlocked", error }),
    );
  }

  get limits(): Limits {
    return this.outbox.limits;
  }

  get hasRoom(): boolean {
    return this.outbox.hasRoom(
      this.outbox.requests.size + this.outbox.resumes.size,
    );
  }

  get isEmpty(): boolean {
    return this.tickets.size === 0;
  }

  /** The number of calls on the stream that have no response yet. */
  get inFlight(): number {
    return this.outbox.inFlight;
  }

  /** True if a server that works would send something now. */
  get isAwaiting(): boolean {
    return (
      !this.isWelcomed ||
      this.outbox.inFlight > 0 ||
      this.leases.heartbeat !== undefined
    );
  }

  /** Returns true if the session and one message have room for so many requests with this size in total. */
  fitsChain(length: number, bytes: number): boolean {
    const { outbox } = this;
    const others = outbox.requests.size + outbox.resumes.size + length - 1;
    return outbox.hasRoom(others) && outbox.fitsMessage(length, bytes);
  }

  /** Returns true if this is the id of a `lock` call that was granted on the current stream. */
  isGranted(id: number): boolean {
    return this.outbox.attached.get(id)?.attachment === "granted";
  }

  /** Returns an object that stands for the call with this id, and stays the same if another stream repeats the call. */
  requestOf(id: number): object | undefined {
    return this.outbox.attached.get(id) ?? this.outbox.calls.get(id);
  }

  lock(ticket: Ticket): void {
    ticket.createdAt = this.runMs;
    this.tickets.add(ticket);
    this.outbox.add(ticket);
  }

  /** Leaves the queue, or releases a grant that the caller has not received. */
  cancel(ticket: Ticket): void {
    if (ticket.attempts === 0) {
      this.end(ticket, { kind: "unlocked" });
      return;
    }
    // Without a token, the server finds the ticket by its request id, which also covers a later grant.
    ticket.token = 0;
    ticket.owedSince = undefined;
    this.unlocks.start(ticket, { wasHeld: false });
  }

  /** Releases a held lock. If that has begun already, its timeout starts again. */
  unlock(ticket: Ticket, outcome: Outcome | undefined, now: number): void {
    if (ticket.phase === "held") {
      this.unlocks.start(ticket, { outcome, wasHeld: now < ticket.heldUntil });
    }
    this.startTimeout(ticket);
  }

  /** Schedules a renewal for the application. The notification `extended` has its result. */
  extend(ticket: Ticket, ttlMs: number | undefined): Renewal {
    const call: Renewal = {
      kind: "renew",
      ticket,
      isExtension: true,
      ttlMs,
      sentAt: 0,
    };
    this.outbox.addCall(call);
    return call;
  }

  /** Leaves a held lock to its lease, and tells the server. The notification `unlocked` has the result. */
  detach(ticket: Ticket): void {
    this.unlocks.start(ticket, { wasHeld: true, isDetach: true });
    this.startTimeout(ticket);
  }

  /** Leaves a held lock to its lease, without telling the server. */
  forget(ticket: Ticket): void {
    this.end(ticket);
  }

  /** Call this when nothing runs under a lost lock any more. If it was given up within its margin, the next holder need not wait. */
  onWorkEnded(ticket: Ticket): void {
    this.unlocks.stopAwaitingWork(ticket);
  }

  /** Gives up all unlocks that are left. */
  close(): void {
    this.unlocks.fail(new Unavailable("UNAVAILABLE", "the client is closed"));
  }

  /** Gives the present requests more time to reach a server, as far as the timeout of the client allows. */
  onSlowLookup(): void {
    this.slowLookupAt = this.runMs;
  }

  onStreamOpened(): void {
    this.isOpen = true;
    this.streams += 1;
    this.lastSent = 0;
    this.lastReceived = 0;
    this.hasTurnNotice = false;
  }

  onMessage(
    { number = 0, welcome, events, heartbeat, turnNotice }: SessionResponse,
    now: number,
  ): void {
    this.lastReceived = number;
    if (turnNotice) {
      this.hasTurnNotice = true;
    }
    if (welcome) {
      this.onWelcome(welcome, now);
    }
    this.onEvents(events ?? [], now);
    if (heartbeat) {
      this.leases.onHeartbeatDone(heartbeat, now);
    }
  }

  /** Handles the events of a message, or those that the caller has taken out of an earlier message on this stream. */
  onEvents(events: SessionEvent[], now: number): void {
    for (const event of events) {
      this.answeredAt = this.runMs;
      const id = event.id ?? 0;
      const ticket = this.outbox.attached.get(id);
      if (ticket) {
        this.hasProgress = true;
        this.onLockEvent(ticket, event, now);
      } else {
        const error = event.error ? fromStatus(event.error) : undefined;
        this.onResponse(id, event, error, now);
      }
    }
  }

  /** Call this also if a stream could not be opened. Requests fail if no server can be expected in time; held locks keep their leases. */
  onStreamLost(error: TicketlockError, now: number): void {
    if (error.reason === "MESSAGE_TOO_LARGE") {
      this.onMessageTooLarge(error, now);
    }
    const isRefused = !this.isWelcomed && !isTemporary(error);
    this.lastError = error;
    this.isOpen = false;
    this.isWelcomed = false;
    this.supportsChains = false;
    this.quietEnd = Infinity;
    this.leases.heartbeat = undefined;
    for (const ticket of this.tickets) {
      // The server can withdraw a grant that is not acknowledged. The next stream reports whether it has done so.
      if (ticket.phase === "granted") {
        ticket.phase = "waiting";
      }
      if (
        keepsCallerWaiting(ticket) &&
        (isRefused || this.hasFailedTooLong(ticket, now))
      ) {
        this.onUnanswered(ticket, error);
      }
      if (ticket.isChained && ticket.phase === "waiting") {
        this.interrupt(ticket);
      }
    }
    this.outbox.onStreamLost();
    if (isRefused) {
      this.unlocks.fail(error);
    }
  }

  /** Does the work that is due. */
  tick(now: number): void {
    this.runMs += Math.min(now - this.tickedAt, STEP_MS);
    this.tickedAt = now;
    this.outbox.runRetries(now);
    if (now >= this.leases.checkAt) {
      const expired = this.leases.check(this.tickets, now);
      for (const ticket of expired) {
        this.expire(ticket, now);
      }
    }
    this.unlocks.reportOverdue(this.runMs, (ticket, error) =>
      this.notify(ticket, { kind: "overdue", error }),
    );
    if (now >= this.searchAt) {
      this.searchAt = now + SEARCH_MS;
      this.failOverdue(now);
    }
    if (now >= this.quietEnd) {
      this.keepStreamAlive();
    }
  }

  /**
   * Renews a lock early. A server whose disk hangs answers that, and so keeps the stream. On a new one, the locks would
   * need the disk.
   */
  testServer(silentSince: number): void {
    if (this.runMs - Math.max(silentSince, this.testedAt) >= TEST_MS) {
      this.testedAt = this.runMs;
      this.leases.renewAny();
    }
  }

  /** Returns a message with all that is pending, as far as it fits. The caller must send it at once. */
  nextMessage(now: number): SessionRequest | undefined {
    if (this.isOpen && this.lastSent === 0) {
      this.lastSent += 1;
      this.sentTimes[this.lastSent] = now;
      return {
        number: this.lastSent,
        hello: {
          owner: this.owner,
          attach: this.streams,
          ackPatience: ACK_PATIENCE_MS,
          acceptsFinalGrants: true,
          acceptsTurnNotices: true,
        },
      };
    }
    if (!this.isWelcomed) {
      return undefined;
    }
    if (now >= this.leases.checkAt) {
      // Renewals need not wait for `tick`, which alone gives up locks.
      this.leases.check(this.tickets, now);
    }
    const calls = this.outbox.take(now);
    const hasHeartbeat = this.leases.heartbeat?.number === UNSENT;
    // A turn notice needs a message, even an empty one. A closing client does not answer, because a final grant would block the key if
    // the process exits.
    const needsAnswer = this.hasTurnNotice && !this.isClosing;
    if (
      calls.length === 0 &&
      !hasHeartbeat &&
      !this.isMessageDue &&
      !needsAnswer
    ) {
      return undefined;
    }
    this.lastSent += 1;
    const number = this.lastSent;
    this.sentTimes[number % SENT_TIMES_MAX] = now;
    if (hasHeartbeat) {
      this.leases.heartbeat = { number, sentAt: now };
    }
    this.isMessageDue = false;
    this.hasTurnNotice = false;
    this.quietEnd = now + this.leases.quietMs;
    const heartbeat = hasHeartbeat ? true : undefined;
    return { number, seen: this.lastReceived, heartbeat, calls };
  }

  /** Returns the time by which the caller must call `tick`. */
  nextDeadline(now: number): number {
    // Timeouts count on `runMs`, which needs a `tick` for each step.
    const hasTimeout =
      this.unlocks.pending.size > 0 || (this.isAwaiting && !this.isEmpty);
    const step = hasTimeout || this.hasLateRequest ? now + STEP_MS : Infinity;
    return Math.min(
      step,
      this.outbox.retryAt,
      this.leases.checkAt,
      this.quietEnd,
    );
  }

  /**
   * Keeps the time limits of requests while the disk of the server hangs. It still answers renewals then, so the stream
   * does not fail. The time before a request is sent does not count while the server answers others.
   */
  private failOverdue(now: number): void {
    this.hasLateRequest = false;
    if (!this.isWelcomed) {
      return;
    }

    for (const ticket of this.tickets) {
      if (!keepsCallerWaiting(ticket) || now < ticket.request.waitEnd) {
        continue;
      }
      this.hasLateRequest = true;
      const isBehindOthers =
        this.hasProgress && ticket.attachment === "none" && !ticket.unlock;
      if (ticket.owedSince === undefined || isBehindOthers) {
        ticket.owedSince = this.runMs;
      } else if (this.runMs - ticket.owedSince >= OWED_MS) {
        this.onUnanswered(ticket, noResponse());
      }
    }
    this.hasProgress = false;
  }

  private startTimeout({ unlock }: Ticket): void {
    if (unlock) {
      // The next `tick` also counts time from before this call, so the timeout gets one more step.
      unlock.overdueAt = this.runMs + this.timeoutMs + STEP_MS;
    }
  }

  /** Schedules a message for a quiet stream. It gets a heartbeat or a probe if possible, so that the server has to respond. */
  private keepStreamAlive(): void {
    this.isMessageDue = true;
    this.quietEnd = Infinity;
    const hasHeartbeat = this.leases.startHeartbeat();
    const [ticket] = this.outbox.attached.values();
    if (!hasHeartbeat && ticket && this.mayProbe) {
      this.outbox.probes.add({ kind: "probe", ticket });
    }
  }

  /** Fails the call that was too large for a message of its own. If the message had several calls, the outbox sends smaller ones. */
  private onMessageTooLarge(error: TicketlockError, now: number): void {
    // The server responds, but finding its limit takes several streams.
    for (const ticket of this.tickets) {
      ticket.hasReachedServer = true;
    }

    // If the message can become smaller, the id is 0, which belongs to no call, so nothing fails.
    const id = this.outbox.onMessageTooLarge();
    const ticket = this.outbox.attached.get(id);
    if (ticket) {
      this.onLockError(ticket, error, now);
    }
    this.onResponse(id, {}, error, now);
  }

  private onWelcome(
    {
      storeId,
      heartbeat = 10_000,
      locksMax = 1,
      waitersMax = 1,
      callsMax = 1,
      supportsIfGranted = false,
    }: NonNullable<SessionResponse["welcome"]>,
    now: number,
  ): void {
    const store = storeId?.toString("hex") ?? "";
    if (store !== this.storeId) {
      this.onStoreChanged();
    }
    this.storeId = store;
    this.outbox.limits = { locksMax, waitersMax, callsMax };
    this.isWelcomed = true;
    this.supportsChains = supportsIfGranted;
    this.lastError = undefined;
    this.leases.quietMs = heartbeat;
    this.quietEnd = now + heartbeat;
  }

  /** Ends all locks that were granted with another store, because the present one does not know them. */
  private onStoreChanged(): void {
    for (const ticket of this.tickets) {
      if (
        ticket.phase === "held" ||
        (ticket.phase === "unlocking" && ticket.token)
      ) {
        const error = new LockLost(
          "STORE_CHANGED",
          lossText(ticket.request.key, "STORE_CHANGED"),
        );
        this.end(ticket, {
          kind: ticket.phase === "held" ? "lost" : "unlocked",
          error,
        });
      }
    }
  }

  /** Handles an event of a ticket's `lock` call. */
  private onLockEvent(
    ticket: Ticket,
    {
      queued,
      waitDetails,
      granted,
      asOf = 0,
      isFinalGrant,
      contended,
      revokeRequested,
      lost,
      refused,
      unlocked,
      error,
    }: SessionEvent,
    now: number,
  ): void {
    const { key } = ticket.request;
    const isImmediate =
      ticket.attachment === "unanswered" && ticket.attempts === 1;
    if (error?.reason === "LEFT_OUT" && ticket.phase === "waiting") {
      this.outbox.setAttachment(ticket, "none");
      this.end(ticket, { kind: "leftOut" });
      return;
    }
    if (error) {
      this.onLockError(ticket, fromStatus(error), now);
      return;
    }
    if (queued || granted) {
      this.outbox.setAttachment(ticket, queued ? "queued" : "granted");
      ticket.wasInQueue = true;
      ticket.hasReachedServer = true;
      ticket.failingSince = undefined;
    } else if (lost || refused || unlocked) {
      this.outbox.setAttachment(ticket, "none");
    }
    if (ticket.phase === "unlocking" || ticket.phase === "ended") {
      // Only the response to the unlock tells its caller whether the lock was lost.
      this.unlocks.onLockEvent(ticket, lost, refused);
      return;
    }
    if (granted) {
      const finalAsOf = isFinalGrant ? asOf : undefined;
      this.onGranted(ticket, granted, isImmediate, finalAsOf, now);
    } else if (queued) {
      ticket.phase = "waiting";
      this.notify(ticket, {
        kind: "queued",
        ahead: queued.position ?? 0,
        details: waitDetails,
      });
    } else if (contended) {
      this.notify(ticket, {
        kind: "contended",
        waiters: contended.waiters ?? 0,
      });
    } else if (revokeRequested) {
      const { by = "", reason = "", timeLeft = 0 } = revokeRequested;
      ticket.margin?.onRevokeRequested(now + timeLeft);
      this.notify(ticket, {
        kind: "releaseRequested",
        request: { by, message: reason, withinMs: timeLeft },
      });
    } else if (lost) {
      const { reason = "UNSPECIFIED" } = lost;
      const text = lost.by
        ? lossText(key, reason, `revoked by ${lost.by}: ${lost.message ?? ""}`)
        : lossText(key, reason);
      const isMissed = hasMissedGrant(ticket, reason, now);
      this.lose(ticket, isMissed ? "NOT_ACKED" : reason, text);
    } else if (unlocked) {
      this.lose(ticket, "UNLOCKED", lossText(key, "UNLOCKED"));
    } else if (refused && ticket.phase === "held") {
      this.lose(
        ticket,
        ticket.expiryReason,
        `lock ${key} was lost: the lock was no longer held when the client reconnected`,
      );
    } else if (
      refused?.reason === "DISCONNECTED" &&
      ticket.request.message.queuesAgain
    ) {
      this.lose(ticket, "NOT_ACKED", refusalText(key, "DISCONNECTED"));
    } else if (refused) {
      this.end(ticket, { kind: "failed", error: notAcquired(key, refused) });
    }
  }

  /**
   * Records a grant. `isImmediate` means that it is the first response to the first `lock` call, so its lease counts from that call.
   * A final grant counts from the message `finalAsOf`.
   */
  private onGranted(
    ticket: Ticket,
    {
      fencingToken = 0,
      lowestValid = 0,
      previousOutcome,
      ttl = 0,
      maxHoldLeft = Infinity,
      slot,
      member,
      members,
    }: NonNullable<SessionEvent["granted"]>,
    isImmediate: boolean,
    finalAsOf: number | undefined,
    now: number,
  ): void {
    ticket.grantedMs = ttl;
    if (ticket.phase !== "held") {
      ticket.phase = "granted";
      ticket.token = fencingToken;
      ticket.lowestValid = lowestValid;
      ticket.previousOutcome = previousOutcome;
      ticket.slot = slot;
      // An older server only names one member.
      ticket.members = members ?? (member ? [member] : []);
      ticket.heldUntil = 0;
      ticket.margin?.onGranted(now + maxHoldLeft);
      if (finalAsOf !== undefined) {
        this.onFinalGrant(ticket, finalAsOf, now);
        return;
      }
      ticket.wasFree = isImmediate;
    }
    // If the request has waited, or the program has read the grant late, too little of the lease may be left.
    const isLate = !isImmediate || now > ticket.sentAt + ttl / 2;
    if (ticket.phase === "granted" && isLate) {
      this.leases.renew(ticket);
    } else if (ticket.phase === "granted" || ticket.request.autoRenew) {
      this.confirm(ticket, ticket.sentAt, ttl, now);
    }
  }

  /** Renews first if the work would begin with too little of the lease: if its renewal is already due, or if the lock gets no renewals. */
  private onFinalGrant(ticket: Ticket, asOf: number, now: number): void {
    const sentAt = this.sentAt(asOf);
    const freshMs = this.leases.pauseMs(ticket, ticket.grantedMs);
    const isFresh = sentAt !== undefined && now < sentAt + freshMs;
    if (isFresh && ticket.request.autoRenew) {
      this.confirm(ticket, sentAt, ticket.grantedMs, now);
    } else {
      this.leases.renew(ticket);
    }
  }

  /** Returns the time at which a message of the current stream was sent, if that is still known. */
  private sentAt(number: number): number | undefined {
    const age = this.lastSent - number;
    const isKnown = number > 0 && age >= 0 && age < SENT_TIMES_MAX;
    return isKnown ? this.sentTimes[number % SENT_TIMES_MAX] : undefined;
  }

  /** Records a lease. The caller gets a new lock as soon as it is certainly held, but work does not begin within a doubt. */
  private confirm(
    ticket: Ticket,
    sentAt: number,
    leaseMs: number,
    now: number,
  ): void {
    this.leases.extend(ticket, sentAt, leaseMs, now);
    if (ticket.attachment === "granted") {
      ticket.confirmedAfter = Math.min(ticket.confirmedAfter, this.lastSent);
    }
    if (ticket.phase === "granted" && now < ticket.usableUntil) {
      ticket.phase = "held";
      this.notify(ticket, { kind: "granted" });
    } else if (ticket.phase === "granted") {
      this.leases.renew(ticket);
    }
  }

  /** Handles a failed `lock` call: repeats it after a pause, or gives up a request that cannot succeed in time. */
  private onLockError(
    ticket: Ticket,
    error: TicketlockError,
    now: number,
  ): void {
    if (
      error.reason === "INVALID_MODE" &&
      ticket.request.message.mode === "EXCLUSIVE_JOB"
    ) {
      error = new TicketlockError(
        "UNIMPLEMENTED",
        "the server is too old for the once and sequence options; upgrade the server",
      );
    }
    const isRefusal = !(error instanceof Unavailable);
    // A refused call has changed nothing. A chain does not rely on that during an overload, because it goes on with a new request id.
    const needsCancel = ticket.isChained && error.reason === "SHARD_BUSY";
    if (isRefusal && ticket.attachment === "unanswered" && !needsCancel) {
      ticket.attempts -= 1;
    }
    this.outbox.setAttachment(ticket, "none");
    if (ticket.phase === "unlocking" || ticket.phase === "ended") {
      return;
    }
    const retryAt = now + pauseMs(error);
    if (ticket.phase === "held") {
      // Until the stream has the lock again, `renew` calls keep it.
      this.leases.checkAt = now;
    } else {
      const mustGiveUp = isRefusal
        ? !isTemporary(error) || retryAt >= ticket.request.waitEnd
        : this.hasFailedTooLong(ticket, now);
      if (mustGiveUp) {
        this.giveUp(ticket, error);
        return;
      }
      ticket.phase = "waiting";
    }
    if (isRefusal) {
      ticket.hasReachedServer = true;
      ticket.failingSince = undefined;
    }
    if (ticket.isChained && ticket.phase === "waiting") {
      this.interrupt(ticket);
      return;
    }
    ticket.isPaused = true;
    this.outbox.retry(retryAt, () => {
      ticket.isPaused = false;
      if (ticket.phase === "waiting" || ticket.phase === "held") {
        this.outbox.add(ticket);
      }
    });
  }

  /** Handles the response to a call other than `lock`. */
  private onResponse(
    id: number,
    { renew, unlock }: SessionEvent,
    error: TicketlockError | undefined,
    now: number,
  ): void {
    const call = this.outbox.calls.get(id);
    this.outbox.calls.delete(id);
    if (call?.kind === "probe") {
      // The client may lack the permission. Further attempts would only fill the log of the server.
      if (error && !isTemporary(error)) {
        this.mayProbe = false;
      }
    } else if (call?.kind === "unlock" && call.ticket.phase === "unlocking") {
      if (error) {
        this.onUnlockError(call, error, now);
      } else if (call.isDetach) {
        this.unlocks.onDetached(call, renew ?? {});
      } else {
        this.unlocks.onResponse(call, unlock ?? {});
      }
    } else if (call?.kind === "renew") {
      this.onRenewed(call, renew ?? {}, error, now);
    }
  }

  private onUnlockError(
    call: Unlock,
    error: TicketlockError,
    now: number,
  ): void {
    const { ticket } = call;
    if (
      ticket.isChained &&
      error instanceof Unavailable &&
      this.hasFailedTooLong(ticket, now)
    ) {
      this.onUnanswered(ticket, error);
    }
    this.unlocks.onError(call, error, now);
  }

  /** Handles the response to a `renew` call, which confirms a lease or reveals that the lock has ended. */
  private onRenewed(
    call: Renewal,
    { status, ttl = 0 }: RenewResult,
    error: TicketlockError | undefined,
    now: number,
  ): void {
    const { ticket } = call;
    const isActive = ticket.phase === "held" || ticket.phase === "granted";
    // A holder tries until its lease ends, whatever the error.
    const isAutomaticRenewal = ticket.phase === "held" && !call.isExtension;
    if (isActive && error && (isTemporary(error) || isAutomaticRenewal)) {
      this.lastError = error;
      this.outbox.repeat(call, error, now);
      return;
    }
    if (!call.isExtension) {
      ticket.isRenewing = false;
    }
    if (!isActive) {
      return;
    }
    if (error && !call.isExtension) {
      this.giveUp(ticket, error);
      return;
    }
    if (status === "RENEWED") {
      ticket.ttlMs = call.ttlMs ?? ticket.ttlMs;
      this.confirm(ticket, call.sentAt, ttl, now);
    } else if (!error && status !== "INVALID_TTL") {
      // If there was another reason, an event has reported it before.
      const reason =
        ticket.phase === "held" ? ticket.expiryReason : "NOT_ACKED";
      this.lose(ticket, reason, lossText(ticket.request.key, reason));
      return;
    }
    if (call.isExtension) {
      this.notify(ticket, {
        kind: "extended",
        renewal: call,
        error: status === "INVALID_TTL" ? invalidTtl(call.ttlMs) : error,
      });
    }
  }

  /** Tells the holder that its lease was not renewed in time, and gives the lock up. Returns the loss. */
  expire(ticket: Ticket, now: number): LockLost {
    let problem: string;
    if (ticket.expiryReason === "MAX_HOLD") {
      problem = "its maximum hold time was reached";
    } else if (ticket.request.autoRenew) {
      problem = `the lease could not be renewed in time: ${this.lastError ?? "this process or the server was too busy"}`;
    } else {
      problem = "the lease expired, and automatic renewal is off";
    }
    const error = new LockLost(
      ticket.expiryReason,
      lossText(ticket.request.key, ticket.expiryReason, problem),
    );
    this.notify(ticket, { kind: "lost", error });
    if (ticket.isChained) {
      // No caller has had this lock.
      this.cancel(ticket);
    } else {
      this.unlocks.abandon(ticket, now);
    }
    return error;
  }

  /**
   * Records a failure of a waiting request, and returns true if no server has answered it for too long. The time that a request spends in
   * the outbox does not count while the server answers others.
   */
  private hasFailedTooLong(ticket: Ticket, now: number): boolean {
    let since: number;
    if (ticket.failingSince !== undefined) {
      since = ticket.failingSince;
    } else if (
      ticket.attachment === "queued" ||
      ticket.attachment === "granted"
    ) {
      since = this.runMs;
    } else {
      since = Math.max(ticket.createdAt, this.answeredAt);
    }
    ticket.failingSince = ticket.attempts > 0 ? since : undefined;
    let limitMs = Math.min(
      ticket.hasReachedServer ? Infinity : CONNECT_MS,
      now > ticket.request.waitEnd ? EXTRA_MS : Infinity,
    );
    if (this.slowLookupAt > since && limitMs < LOOKUPS_MS) {
      limitMs = Math.min(limitMs + this.slowLookupAt - since, LOOKUPS_MS);
    }
    return this.runMs - since >= Math.min(limitMs, this.timeoutMs);
  }

  /** Fails a request for which no server can be expected in time. A chain gives up all its members together. */
  private onUnanswered(ticket: Ticket, error: TicketlockError): void {
    if (ticket.isChained) {
      this.notify(ticket, { kind: "overdue", error });
    } else {
      this.giveUp(ticket, error);
    }
  }

  /** The member of a chain is never repeated, because it could then wait while a later member is held. */
  private interrupt(ticket: Ticket): void {
    this.notify(ticket, { kind: "interrupted" });
    this.cancel(ticket);
  }

  private giveUp(ticket: Ticket, error: TicketlockError): void {
    this.notify(ticket, { kind: "failed", error });
    this.cancel(ticket);
  }

  private lose(ticket: Ticket, reason: string, text: string): void {
    this.end(ticket, {
      kind: ticket.phase === "held" ? "lost" : "failed",
      error: new LockLost(reason, text),
    });
  }

  private end(ticket: Ticket, notification?: Notification): void {
    ticket.phase = "ended";
    this.tickets.delete(ticket);
    this.outbox.remove(ticket);
    if (ticket.unlock) {
      this.unlocks.pending.delete(ticket.unlock);
    }
    if (notification) {
      this.notify(ticket, notification);
    }
  }

  private notify(ticket: Ticket, notification: Notification): void {
    this.notifications.push({ ticket, notification });
  }
}

/** Returns true if the time limits of a request apply to the ticket. They include the cancellations that a chain has to await. */
function keepsCallerWaiting({ phase, isChained }: Ticket): boolean {
  return (
    phase === "waiting" ||
    phase === "granted" ||
    (phase === "unlocking" && isChained)
  );
}
