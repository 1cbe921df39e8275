// The part of a session that repeats unlocks, detaches and cancellations until a server responds, and decides
// what the response means.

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

/** How a lock or a request ends. */
interface Ending {
  outcome?: Outcome;
  /** The lease was certain when the unlock began. */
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

  /** Ends a lock that is given up, because a server that restarts would start its lease again. The holder keeps the rest of that lease. */
  abandon(ticket: Ticket, now: number): void {
    // Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
    const outcome: Outcome | undefined = ticket.request.message.lockDelay
      ? { status: "LOST" }
      : undefined;
    const call = this.create(ticket, { outcome, wasHeld: false });
    call.isAbandoned = true;
    if (now < ticket.heldUntil) {
      call.awaitsWork = true;
      this.outbox.retry(ticket.leaseEnd, () => this.stopAwaitingWork(ticket));
    } else {
      this.outbox.retry(ticket.leaseEnd, () => this.outbox.addCall(call));
    }
  }

  /** Schedules the unlock of a lock that was given up within its margin, unless that has happened before. */
  stopAwaitingWork({ unlock }: Ticket): void {
    if (unlock?.awaitsWork) {
      unlock.awaitsWork = false;
      this.outbox.addCall(unlock);
    }
  }

  /** Reports the unlocks whose callers have waited long enough, each only once. The unlocks themselves continue. */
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

  /** Gives up all unlocks. Their locks end with their leases. */
  fail(error: TicketlockError): void {
    for (const { ticket } of this.pending) {
      this.onFinished(ticket, error);
    }
  }

  /**
   * Records a loss in case the response to the unlock never arrives, or does not know of it. The event `unlocked` proves none, because
   * the unlock itself causes it, too.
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

  /** Finishes an unlock. It fails if the lock had ended before, or if the success of a job is not confirmed. */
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

  /** Repeats an unlock after a temporary error. After another error, tries once more without the outcome, and then gives up. */
  onError(call: Unlock, error: TicketlockError, now: number): void {
    call.isDelayed = true;
    if (error instanceof Unavailable) {
      call.isRepeated = true;
    }
    if (isTemporary(error)) {
      this.outbox.repeat(call, error, now);
    } else if (call.outcome && !call.isAbandoned) {
      // The lock must not stay held because of a note that is too long.
      call.outcome = undefined;
      call.error = error;
      this.outbox.addCall(call);
    } else {
      this.onFinished(call.ticket, error);
    }
  }

  /** Moves a ticket to the phase `unlocking`, and returns its unlock, which the caller has to schedule. */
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
      isRepeated: false,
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
  { ticket, outcome, wasHeld, isRepeated }: Unlock,
  { result, endedBy, releasedBy }: UnlockResponse,
): TicketlockError | undefined {
  // A cancellation has no token, and no lock that it could have lost.
  if (result === "RELEASED" || !ticket.token) {
    return undefined;
  }

  const { key, message } = ticket.request;
  if (releasedBy === "OTHER") {
    return unlockedByOther(key);
  }
  if (endedBy || result !== "ALREADY_RELEASED" || !wasHeld) {
    // Without a reason from the server, the text must not claim that the lease expired if the server does not know the lock.
    const cause = result === "ALREADY_RELEASED" ? "EXPIRED" : "DISCONNECTED";
    return new LockLost(endedBy ?? "EXPIRED", lossText(key, endedBy ?? cause));
  }
  if (!isRepeated && releasedBy === "UNKNOWN") {
    return forgotten(key);
  }
  if (!isRepeated) {
    // Servers up to version 0.4 do not say who has released a lock.
    return unlockedByOther(key);
  }

  // The response to an earlier attempt was probably lost. But a server that has forgotten a loss gives the same answer.
  if (outcome?.status === "SUCCESS" && isJob(message)) {
    const text = `lock ${key} is no longer held, but no server acknowledged the job's success; the job may run again`;
    return new Unavailable("UNAVAILABLE", text);
  }
  return undefined;
}

function forgotten(key: string): LockLost {
  return new LockLost("DISCONNECTED", lossText(key, "DISCONNECTED"));
}

function unlockedByOther(key: string): LockLost {
  return new LockLost("UNLOCKED", lossText(key, "UNLOCKED"));
}
