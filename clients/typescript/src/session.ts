// The sans-I/O state machine behind a `Session` stream: requests, locks, leases and unlocks. It uses no clock, timers or promises.
//
// Its inputs are the application's calls (`lock`, `cancel`, `unlock`, `extend`, `detach`) and the connection's events (`onStreamOpened`,
// `onMessage`, `onStreamLost`, `tick`). After each input, drain `nextMessage`, deliver the `notifications`, and call `tick` no later than
// `nextDeadline`.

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
  Recipient,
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
import { Outbox, delayMs, type Limits } from "./outbox.js";
import { hasMissedGrant } from "./ticket.js";
import { Unlocks } from "./unlocks.js";

/** How long a new request may wait for its first response from a server. */
const CONNECT_MS = 5_000;
/** A request that is past its wait deadline fails once no server has been reachable for this long. */
const OVERDUE_DISCONNECTED_MS = 3_000;
/** A request that is past its wait deadline fails if the stream is up, but the server leaves the request unanswered for this long. */
const OVERDUE_CONNECTED_MS = 5_000;
/**
 * Slow DNS lookups extend `CONNECT_MS` and `OVERDUE_DISCONNECTED_MS` up to this limit, which allows 5 s each for resolving a standby and
 * the server that it names. Including the last connection attempt, the total stays below 15 s.
 */
export const LOOKUPS_MS = 12_000;
/** The minimum interval between `failOverdue` scans. */
const OVERDUE_SCAN_MS = 500;
/** How long a response may be outstanding before `probeServer` probes the server, and the interval between probes. Measured on `runMs`. */
const PROBE_INTERVAL_MS = 500;
/** The extra time that the client requests for acknowledging a grant, in case the process is busy. The lease also limits it. */
const ACK_PATIENCE_MS = 15_000;
/** How many recent messages have their send time recorded. This is enough even if each call in flight has its own message. */
const SENT_TIMES_MAX = 1_024;
/** The limits to assume until a server's `Welcome` reports the real ones. */
const DEFAULT_LIMITS = {
  locksMax: 10_000,
  waitersMax: 10_000,
  callsMax: 1_000,
};

export class Session {
  notifications: Delivery[] = [];
  /** A clock for timeouts that excludes stalls of this process. Only `tick` advances it, by at most `STEP_MS` per call. */
  runMs = 0;
  /** True once the server has answered the current stream's `Hello`. */
  isWelcomed = false;
  /** Set by the dispatcher when the client starts closing. */
  isClosing = false;
  /** All tickets that have not ended. */
  private readonly tickets = new Set<Ticket>();
  private readonly outbox: Outbox;
  private readonly leases: Leases;
  private readonly unlocks: Unlocks;
  private tickedAt = 0;
  /** When the server last sent an event, on `runMs`. */
  private answeredAt = 0;
  /** When `probeServer` last probed the server, on `runMs`. */
  private probedAt = 0;
  /** When a slow DNS lookup was last seen while the session had no server, on `runMs`. */
  private slowLookupAt = -Infinity;
  /** When the next `failOverdue` scan is due. */
  private overdueScanAt = 0;
  /** True if any `lock` call has received an event since the last `failOverdue` scan. */
  private hasProgress = false;
  /** True if the last `failOverdue` scan found a request past its wait deadline. */
  private hasLateRequest = false;
  /** The most recent stream or renewal error, which `expire` reports as the likely cause of an expiry. */
  private lastError: TicketlockError | undefined;
  private storeId = "";
  /** The number of streams that this session has opened. */
  private streams = 0;
  private isOpen = false;
  /** The sequence numbers of the last messages sent and received on the current stream. */
  private lastSent = 0;
  private lastReceived = 0;
  /** A ring buffer with the send times of recent messages, indexed by sequence number. */
  private readonly sentTimes = new Float64Array(SENT_TIMES_MAX);
  /** When to send a keepalive message if the stream stays idle. */
  private quietEnd = Infinity;
  private isMessageDue = false;
  /** True if the server has sent a turn notice since the client's last message. */
  private hasTurnNotice = false;
  /** False once the server has rejected a keepalive `get` call with a non-retryable error. */
  private maySendKeepalive = true;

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

  /** The number of calls on the stream that are waiting for a response. */
  get inFlight(): number {
    return this.outbox.inFlight;
  }

  /** True if the session is waiting for a response that a healthy server would send promptly. */
  get isAwaiting(): boolean {
    return (
      !this.isWelcomed ||
      this.outbox.inFlight > 0 ||
      this.leases.heartbeat !== undefined
    );
  }

  /** Returns true if all remaining tickets belong to these recipients. */
  hasOnly(recipients: ReadonlySet<Recipient>): boolean {
    for (const { recipient } of this.tickets) {
      if (!recipients.has(recipient)) {
        return false;
      }
    }
    return true;
  }

  /** Returns true if a chain of `length` requests, with a total size of `bytes`, fits into both the session's limits and one message. */
  fitsChain(length: number, bytes: number): boolean {
    const { outbox } = this;
    const others = outbox.requests.size + outbox.resumes.size + length - 1;
    return outbox.hasRoom(others) && outbox.fitsMessage(length, bytes);
  }

  /** Returns true if `id` identifies a `lock` call that was granted on the current stream. */
  isGranted(id: number): boolean {
    return this.outbox.attached.get(id)?.attachment === "granted";
  }

  /** Returns an opaque identity for the call with this ID. Unlike the ID, it stays the same when the call is resent on another stream. */
  requestOf(id: number): object | undefined {
    return this.outbox.attached.get(id) ?? this.outbox.calls.get(id);
  }

  lock(ticket: Ticket): void {
    ticket.createdAt = this.runMs;
    this.tickets.add(ticket);
    this.outbox.add(ticket);
  }

  /** Cancels a request: leaves the queue, or releases a grant that the caller has not received. */
  cancel(ticket: Ticket): void {
    if (ticket.attempts === 0) {
      this.end(ticket, { kind: "unlocked" });
      return;
    }
    // Unlock by request ID instead of fencing token, which also covers a grant that races with the cancellation.
    ticket.token = 0;
    ticket.overdueSince = undefined;
    this.unlocks.start(ticket, { wasHeld: false });
  }

  /** Releases a held lock. If the unlock is already in progress, only restarts its timeout. */
  unlock(ticket: Ticket, outcome: Outcome | undefined, now: number): void {
    if (ticket.phase === "held") {
      this.unlocks.start(ticket, { outcome, wasHeld: now < ticket.heldUntil });
    }
    this.startTimeout(ticket);
  }

  /** Schedules a renewal that the application has requested. The `extended` notification carries the result. */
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

  /** Stops renewing a held lock without releasing it, and tells the server. The `unlocked` notification carries the result. */
  detach(ticket: Ticket): void {
    this.unlocks.start(ticket, { wasHeld: true, isDetach: true });
    this.startTimeout(ticket);
  }

  /** Stops renewing a held lock and lets its lease expire, without telling the server. */
  forget(ticket: Ticket): void {
    this.end(ticket);
  }

  /**
   * Call this when the last callback under a lost lock has exited. If the lock was given up within its margin, this unlocks it, so that the
   * next holder need not wait for the lease to expire.
   */
  onWorkEnded(ticket: Ticket): void {
    this.unlocks.stopAwaitingWork(ticket);
  }

  /** Fails all pending unlocks. */
  close(): void {
    this.unlocks.fail(new Unavailable("UNAVAILABLE", "the client is closed"));
  }

  /** Gives the current requests more time to reach a server because DNS is slow. The client's `timeoutMs` still applies. */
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

  /**
   * Handles the events of a message. The connection also calls this for events that it held back from an earlier message on this stream.
   */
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

  /**
   * Handles a stream that broke or could not be opened. Waiting requests fail if a non-retryable error came before the `Welcome`, or if no
   * server has answered for too long. Held locks keep their leases.
   */
  onStreamLost(error: TicketlockError, now: number): void {
    if (error.reason === "MESSAGE_TOO_LARGE") {
      this.onMessageTooLarge(error, now);
    }
    const isRejected = !this.isWelcomed && !isTemporary(error);
    this.lastError = error;
    this.isOpen = false;
    this.isWelcomed = false;
    this.quietEnd = Infinity;
    this.leases.heartbeat = undefined;
    for (const ticket of this.tickets) {
      // The server may withdraw an unacknowledged grant. The next stream reports whether it did.
      if (ticket.phase === "granted") {
        ticket.phase = "waiting";
      }
      if (
        keepsCallerWaiting(ticket) &&
        (isRejected || this.hasFailedTooLong(ticket, now))
      ) {
        this.onUnanswered(ticket, error);
      }
      if (ticket.isChained && ticket.phase === "waiting") {
        this.interrupt(ticket);
      }
    }
    this.outbox.onStreamLost();
    if (isRejected) {
      this.unlocks.fail(error);
    }
  }

  /** Advances `runMs` and handles whatever is due: retries, renewals, expirations, timeouts and keepalives. */
  tick(now: number): void {
    this.runMs += Math.min(now - this.tickedAt, STEP_MS);
    this.tickedAt = now;
    this.outbox.runRetries(now);
    if (now >= this.leases.checkAt) {
      this.announceEnds(now);
      const expired = this.leases.check(this.tickets, now);
      for (const ticket of expired) {
        this.expire(ticket, now);
      }
    }
    this.unlocks.reportOverdue(this.runMs, (ticket, error) =>
      this.notify(ticket, { kind: "overdue", error }),
    );
    if (now >= this.overdueScanAt) {
      this.overdueScanAt = now + OVERDUE_SCAN_MS;
      this.failOverdue(now);
    }
    if (now >= this.quietEnd) {
      this.keepStreamAlive();
    }
  }

  /**
   * Probes a server that is slow to respond by renewing one lock early. A server with a hung disk still answers, so the client keeps the
   * stream. Resuming the locks on a new stream would need the disk.
   */
  probeServer(awaitingSince: number): void {
    if (
      this.runMs - Math.max(awaitingSince, this.probedAt) >=
      PROBE_INTERVAL_MS
    ) {
      this.probedAt = this.runMs;
      this.leases.renewAny();
    }
  }

  /**
   * Returns the next message, with as many pending calls as fit, or undefined if there is nothing to send. The caller must send it
   * immediately.
   */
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
      // Start due renewals without waiting for `tick`. Expired locks are ignored here, because only `tick` gives them up.
      this.announceEnds(now);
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
    // Timeouts are measured on `runMs`, which only keeps up if `tick` runs every `STEP_MS`.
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
   * Fails requests that the server has left unanswered for `OVERDUE_CONNECTED_MS` after their wait deadline. This is needed for a server
   * with a hung disk, which still answers renewals, so the stream does not fail. Time spent in the outbox does not count while the server
   * is answering other requests.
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
      if (ticket.overdueSince === undefined || isBehindOthers) {
        ticket.overdueSince = this.runMs;
      } else if (this.runMs - ticket.overdueSince >= OVERDUE_CONNECTED_MS) {
        this.onUnanswered(ticket, overdueError(ticket));
      }
    }
    this.hasProgress = false;
  }

  /** Notifies the holders whose locks have reached the margin of a known end. */
  private announceEnds(now: number): void {
    for (const ticket of this.tickets) {
      const end = ticket.phase === "held" && ticket.margin?.takeNearEnd(now);
      if (end) {
        const text = `lock ${ticket.request.key} is about to ${end.text}`;
        const error = new LockLost(end.reason, text);
        this.notify(ticket, { kind: "nearEnd", error });
      }
    }
  }

  private startTimeout({ unlock }: Ticket): void {
    if (unlock) {
      // The next `tick` also counts time from before this call, so add one step to compensate.
      unlock.overdueAt = this.runMs + this.timeoutMs + STEP_MS;
    }
  }

  /**
   * Schedules a message for an idle stream. If possible, it carries a heartbeat or a keepalive `get` call, so that the server has to
   * respond.
   */
  private keepStreamAlive(): void {
    this.isMessageDue = true;
    this.quietEnd = Infinity;
    const hasHeartbeat = this.leases.startHeartbeat();
    const [ticket] = this.outbox.attached.values();
    if (!hasHeartbeat && ticket && this.maySendKeepalive) {
      this.outbox.keepalives.add({ kind: "keepalive", ticket });
    }
  }

  /**
   * Handles a message that the server rejected as too large. The outbox sends smaller messages if it can. Otherwise, the oversized call
   * fails.
   */
  private onMessageTooLarge(error: TicketlockError, now: number): void {
    // The server is reachable, and finding its size limit can take several streams, so `CONNECT_MS` must not apply.
    for (const ticket of this.tickets) {
      ticket.hasReachedServer = true;
    }

    // If the outbox can shrink the message, `id` is 0, which matches no call, so nothing fails.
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
    this.lastError = undefined;
    this.leases.quietMs = heartbeat;
    this.quietEnd = now + heartbeat;
  }

  /** Treats all held locks as lost, because the server now uses a different store that does not know them. */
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
      // Only record a loss here. The caller learns whether the lock was lost from the unlock's response.
      this.unlocks.onLockEvent(ticket, lost, refused);
      return;
    }
    if (granted) {
      const finalAsOf = isFinalGrant ? asOf : undefined;
      this.onGranted(ticket, granted, isImmediate, finalAsOf, now);
    } else if (queued && ticket.phase === "held") {
      // The store has lost the grant without the server noticing, for example because it was restored from a snapshot.
      const text = lossText(key, "DISCONNECTED");
      const loss = new LockLost("DISCONNECTED", text);
      this.notify(ticket, { kind: "lost", error: loss });
      this.cancel(ticket);
    } else if (queued) {
      ticket.phase = "waiting";
      ticket.request.blocker = queued.holder;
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
      ticket.margin?.onKnownEnd({
        reason: "REVOKED",
        text: `be revoked by ${by}: ${reason}`,
        at: now + timeLeft,
        limitMs: timeLeft,
      });
      this.leases.watchKnownEnd(ticket);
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
      const { request } = ticket;
      const refusal = notAcquired(key, refused, request.blocker);
      request.blocker = refused.obstacle?.holder ?? request.blocker;
      this.end(ticket, { kind: "failed", error: refusal });
    }
  }

  /**
   * Records a grant. `isImmediate` means that the grant is the first response to the first `lock` call, so its lease is measured from when
   * that call was sent. For a final grant, the lease is measured from the message with the number `finalAsOf`.
   */
  private onGranted(
    ticket: Ticket,
    {
      fencingToken = 0,
      lowestValid = 0,
      previousOutcome,
      ttl = 0,
      maxHoldLeft,
      slot,
      members = [],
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
      ticket.members = members;
      ticket.heldUntil = 0;
      ticket.margin?.onGranted();
      if (maxHoldLeft !== undefined) {
        ticket.margin?.onKnownEnd({
          reason: "MAX_HOLD",
          text: "reach its maximum hold time",
          at: now + maxHoldLeft,
          limitMs: ticket.request.message.maxHold ?? maxHoldLeft,
        });
      }
      if (finalAsOf !== undefined) {
        this.onFinalGrant(ticket, finalAsOf, now);
        return;
      }
      ticket.wasFree = isImmediate;
    }
    // Renew first if the request had to wait or this process read the grant late, because too little of the lease may be left.
    const isLate = !isImmediate || now > ticket.sentAt + ttl / 2;
    if (ticket.phase === "granted" && isLate) {
      this.leases.renew(ticket);
    } else if (ticket.phase === "granted" || ticket.request.autoRenew) {
      this.confirm(ticket, ticket.sentAt, ttl, now);
    }
  }

  /**
   * Accepts a final grant, but renews it first if the caller would start with too little of the lease: when a renewal is already due, or
   * automatic renewal is off.
   */
  private onFinalGrant(ticket: Ticket, asOf: number, now: number): void {
    const sentAt = this.sentAt(asOf);
    const freshMs = this.leases.delayMs(ticket, ticket.grantedMs);
    const isFresh = sentAt !== undefined && now < sentAt + freshMs;
    if (isFresh && ticket.request.autoRenew) {
      this.confirm(ticket, sentAt, ticket.grantedMs, now);
    } else {
      this.leases.renew(ticket);
    }
  }

  /** Returns when the message with this number was sent on the current stream, if `sentTimes` still has it. */
  private sentAt(number: number): number | undefined {
    const age = this.lastSent - number;
    const isKnown = number > 0 && age >= 0 && age < SENT_TIMES_MAX;
    return isKnown ? this.sentTimes[number % SENT_TIMES_MAX] : undefined;
  }

  /**
   * Records a confirmed lease. For a new grant, hands the lock to the caller, unless the lease has expired or its last-chance renewal is
   * already due. In that case, renews it first.
   */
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

  /** Handles a failed `lock` call: retries it after a delay, or fails the request if it cannot succeed in time. */
  private onLockError(
    ticket: Ticket,
    error: TicketlockError,
    now: number,
  ): void {
    const isRejection = !(error instanceof Unavailable);
    // A rejected call had no effect, so it does not count as an attempt. A chain does not rely on that for `SHARD_BUSY` and still sends a
    // cancellation, because it continues with a new request ID.
    const needsCancel = ticket.isChained && error.reason === "SHARD_BUSY";
    if (isRejection && ticket.attachment === "unanswered" && !needsCancel) {
      ticket.attempts -= 1;
    }
    this.outbox.setAttachment(ticket, "none");
    if (ticket.phase === "unlocking" || ticket.phase === "ended") {
      return;
    }
    const retryAt = now + delayMs(error);
    if (ticket.phase === "held") {
      // Keep the lock alive with `renew` calls until it is attached to the stream again.
      this.leases.checkAt = now;
    } else {
      const mustGiveUp = isRejection
        ? !isTemporary(error) || retryAt >= ticket.request.waitEnd
        : this.hasFailedTooLong(ticket, now);
      if (mustGiveUp) {
        this.giveUp(ticket, error);
        return;
      }
      ticket.phase = "waiting";
    }
    if (isRejection) {
      ticket.hasReachedServer = true;
      ticket.failingSince = undefined;
    }
    if (ticket.isChained && ticket.phase === "waiting") {
      this.interrupt(ticket);
      return;
    }
    ticket.isAwaitingRetry = true;
    this.outbox.retry(retryAt, () => {
      ticket.isAwaitingRetry = false;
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
    if (call?.kind === "keepalive") {
      // The client may lack permission for `get`. More keepalive calls would only flood the server's log.
      if (error && !isTemporary(error)) {
        this.maySendKeepalive = false;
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

  /** Handles the response to a `renew` call, which either confirms the lease or shows that the lock is lost. */
  private onRenewed(
    call: Renewal,
    { status, ttl = 0 }: RenewResult,
    error: TicketlockError | undefined,
    now: number,
  ): void {
    const { ticket } = call;
    const isActive = ticket.phase === "held" || ticket.phase === "granted";
    // Automatic renewal retries after any error, until the lease expires.
    const isAutomaticRenewal = ticket.phase === "held" && !call.isExtension;
    if (isActive && error && (isTemporary(error) || isAutomaticRenewal)) {
      this.lastError = error;
      this.outbox.retryCall(call, error, now);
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
      // If the lock had been lost for any other reason, an earlier event would have reported it.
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

  /** Gives up a lock whose lease was not renewed in time, and notifies the holder. Returns the `LockLost` error. */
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
      // The lock never reached a caller, so it can be released immediately.
      this.cancel(ticket);
    } else {
      this.unlocks.abandon(ticket, now);
    }
    return error;
  }

  /**
   * Records a failure of a waiting request, and returns true if the request has gone unanswered for too long. Time spent in the outbox does
   * not count while the server is answering other requests.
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
      now > ticket.request.waitEnd ? OVERDUE_DISCONNECTED_MS : Infinity,
    );
    if (this.slowLookupAt > since && limitMs < LOOKUPS_MS) {
      limitMs = Math.min(limitMs + this.slowLookupAt - since, LOOKUPS_MS);
    }
    return this.runMs - since >= Math.min(limitMs, this.timeoutMs);
  }

  /**
   * Fails a request that no server has answered in time. A chained request only notifies its chain, which cancels all its requests
   * together.
   */
  private onUnanswered(ticket: Ticket, error: TicketlockError): void {
    if (ticket.isChained) {
      this.notify(ticket, { kind: "overdue", error });
    } else {
      this.giveUp(ticket, error);
    }
  }

  /** Cancels a chained request instead of retrying it. A retry could wait for its key while a later key of the chain is held. */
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

/**
 * Returns true if a caller is waiting on this ticket, so the request timeouts apply. This includes a cancellation that a chain has to
 * await.
 */
function keepsCallerWaiting({ phase, isChained }: Ticket): boolean {
  return (
    phase === "waiting" ||
    phase === "granted" ||
    (phase === "unlocking" && isChained)
  );
}

/**
 * Returns the error for a request that is still open long after its wait deadline. The server does not count downtime toward a wait
 * timeout, so after an outage, even a healthy server reports the timeout late.
 */
function overdueError(ticket: Ticket): TicketlockError {
  const { key, blocker } = ticket.request;
  const hasResumedWait =
    ticket.phase === "waiting" &&
    ticket.attachment === "queued" &&
    ticket.attempts > 1;
  return hasResumedWait
    ? notAcquired(key, { reason: "WAIT_TIMEOUT" }, blocker)
    : noResponse();
}
