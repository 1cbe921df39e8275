// A session's pending unlocks, detaches and cancellations: retries them until a server responds, and interprets the response.

import {
  isJob,
  type Outcome,
  type RenewResult,
  type SessionEvent,
  type UnlockResponse,
} from "./api.js";
import {
  isTemporary,
  LockLost,
  lossText,
  Unavailable,
  type TicketlockError,
} from "./errors.js";
import type { Outbox } from "./outbox.js";
import { comesAfterLease, type Ticket, type Unlock } from "./ticket.js";

type Report = (ticket: Ticket, error: TicketlockError) => void;

/** The parameters of an unlock, detach or cancellation. */
interface Ending {
  outcome?: Outcome;
  /** True if the lease was still valid when the unlock began. */
  wasHeld: boolean;
  isDetach?: boolean;
}

export class Unlocks {
  readonly pending = new Set<Unlock>();

  constructor(
    private readonly outbox: Outbox,
    private readonly onFinished: (
      ticket: Ticket,
      error?: TicketlockError,
    ) => void,
  ) {}

  start(ticket: Ticket, ending: Ending): void {
    const call = this.create(ticket, ending);
    this.outbox.addCall(call);
  }

  /**
   * Unlocks a lock that the client has given up, because a restarted server would otherwise restart its lease. The holder keeps the rest of
   * the lease: the unlock is deferred until the lease expires or `stopAwaitingWork` sends it.
   */
  abandon(ticket: Ticket, now: number): void {
    const call = this.create(ticket, { wasHeld: false });
    call.isAbandoned = true;
    if (now < ticket.heldUntil) {
      call.awaitsWork = true;
      this.outbox.retry(ticket.leaseEnd, () => this.stopAwaitingWork(ticket));
    } else {
      this.outbox.retry(ticket.leaseEnd, () => this.outbox.addCall(call));
    }
  }

  /** Schedules the deferred unlock of a lock that was given up within its margin, unless it is already scheduled. */
  stopAwaitingWork({ unlock }: Ticket): void {
    if (unlock?.awaitsWork) {
      unlock.awaitsWork = false;
      this.outbox.addCall(unlock);
    }
  }

  /** Reports each unlock that has timed out for its caller, once. The unlock itself continues in the background. */
  reportOverdue(runMs: number, report: Report): void {
    for (const call of this.pending) {
      if (runMs >= call.overdueAt) {
        call.overdueAt = Infinity;
        const step = call.isDetach ? "handover" : "release";
        const text = `no server acknowledged the ${step} of ${call.ticket.request.key}; retrying until the client is closed`;
        report(call.ticket, new Unavailable("UNAVAILABLE", text));
      }
    }
  }

  /** Fails all pending unlocks. Their locks expire with their leases. */
  fail(error: TicketlockError): void {
    for (const { ticket } of this.pending) {
      this.onFinished(ticket, error);
    }
  }

  /**
   * Records a loss that is reported during an unlock, in case the unlock's response never arrives or does not mention it. An `unlocked`
   * event does not prove a loss, because the client's own unlock also triggers it.
   */
  onLockEvent(
    { unlock, request }: Ticket,
    lost: SessionEvent["lost"],
    refused: SessionEvent["refused"],
  ): void {
    if (unlock && refused) {
      unlock.earlyLoss = forgotten(request.key);
    } else if (unlock && lost && !comesAfterLease(lost.reason)) {
      const reason = lost.reason ?? "UNSPECIFIED";
      unlock.earlyLoss = new LockLost(reason, lossText(request.key, reason));
    }
  }

  /** Completes an unlock. Reports an error if the lock was already lost, or if a job's success may not have been recorded. */
  onResponse(call: Unlock, response: UnlockResponse): void {
    call.endedBy = response.endedBy;
    this.onFinished(call.ticket, errorOf(call, response) ?? call.error);
  }

  onDetached({ ticket }: Unlock, { status }: RenewResult): void {
    if (status === "RENEWED") {
      this.onFinished(ticket);
    } else {
      const text = `lock ${ticket.request.key} is no longer held`;
      this.onFinished(ticket, new LockLost("EXPIRED", text));
    }
  }

  /** Retries an unlock after a temporary error. Any other error fails the unlock, but one that has an outcome is first retried without it. */
  onError(call: Unlock, error: TicketlockError, now: number): void {
    call.isDelayed = true;
    if (error instanceof Unavailable) {
      call.isRetry = true;
    }
    if (isTemporary(error)) {
      this.outbox.retryCall(call, error, now);
    } else if (call.outcome) {
      // Retry without the outcome, so that the lock does not stay held just because its note is too long.
      call.outcome = undefined;
      call.error = error;
      this.outbox.addCall(call);
    } else {
      this.onFinished(call.ticket, error);
    }
  }

  /** Moves a ticket to the `unlocking` phase and returns its unlock call, which the caller must schedule. */
  private create(
    ticket: Ticket,
    { outcome, wasHeld, isDetach = false }: Ending,
  ): Unlock {
    this.outbox.remove(ticket);
    ticket.phase = "unlocking";
    ticket.unlock = {
      kind: "unlock",
      ticket,
      outcome,
      wasHeld,
      isAbandoned: false,
      awaitsWork: false,
      isDetach,
      isRetry: false,
      isDelayed: false,
      overdueAt: Infinity,
      error: undefined,
      endedBy: undefined,
      earlyLoss: undefined,
    };
    this.pending.add(ticket.unlock);
    return ticket.unlock;
  }
}

function errorOf(
  { ticket, outcome, wasHeld, isRetry }: Unlock,
  { result, endedBy, releasedBy }: UnlockResponse,
): TicketlockError | undefined {
  // A cancellation has no fencing token, and no lock that it could have lost.
  if (result === "RELEASED" || !ticket.token) {
    return undefined;
  }

  const { key, message } = ticket.request;
  if (releasedBy === "OTHER") {
    return new LockLost("UNLOCKED", lossText(key, "UNLOCKED"));
  }
  if (endedBy || result !== "ALREADY_RELEASED" || !wasHeld) {
    // The fallback text for when the server gives no reason. It must not claim that the lease expired if the server does not know the lock.
    const cause = result === "ALREADY_RELEASED" ? "EXPIRED" : "DISCONNECTED";
    return new LockLost(endedBy ?? "EXPIRED", lossText(key, endedBy ?? cause));
  }
  if (!isRetry) {
    return forgotten(key);
  }

  // An earlier attempt probably succeeded and its response was lost. However, a server that has forgotten a lock loss responds the same
  // way.
  if (outcome?.status === "SUCCESS" && isJob(message)) {
    const text = `lock ${key} is no longer held, but no server acknowledged the job's success; the job may run again`;
    return new Unavailable("UNAVAILABLE", text);
  }
  return undefined;
}

function forgotten(key: string): LockLost {
  return new LockLost("DISCONNECTED", lossText(key, "DISCONNECTED"));
}
