// The part of a session that repeats unlocks and cancellations until a server responds, and decides what the response means.

import { isJob, type Outcome, type UnlockResponse } from "./api.js";
import {
  isTemporary,
  LockLost,
  Unavailable,
  type TicketlockError,
} from "./errors.js";
import type { Outbox } from "./outbox.js";
import type { Ticket, Unlock } from "./ticket.js";

type Report = (ticket: Ticket, error: TicketlockError) => void;

/** How a lock or a request ends. */
interface Ending {
  outcome?: Outcome;
  /** The lease was certain when the unlock began. */
  wasHeld: boolean;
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

  /** Ends a lock whose lease is over, because a server that restarts would start it again. The holder keeps the rest of the server's lease. */
  abandon(ticket: Ticket): void {
    // Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
    const outcome: Outcome | undefined = ticket.request.message.lockDelay
      ? { status: "LOST" }
      : undefined;
    const call = this.create(ticket, { outcome, wasHeld: false });
    call.isAbandoned = true;
    this.outbox.retry(ticket.leaseEnd, () => this.outbox.addCall(call));
  }

  /** Reports the unlocks whose callers have waited long enough, each only once. The unlocks themselves continue. */
  reportOverdue(runMs: number, report: Report): void {
    for (const call of this.pending) {
      if (runMs >= call.overdueAt) {
        call.overdueAt = Infinity;
        const text = `no server has confirmed the release of ${call.ticket.request.key}; the client tries until it is closed`;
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

  /** Finishes an unlock. It fails if the lock had ended before, or if the success of a job is not confirmed. */
  onResponse(
    { ticket, outcome, wasHeld, isRepeated, error }: Unlock,
    { result, endedBy }: UnlockResponse,
  ): void {
    // Without a reason, the lock has ended by an unlock. That can only have been one of this client if a response was lost.
    const wasUnlocked = result === "ALREADY_RELEASED" && wasHeld && !endedBy;
    const isOwnRelease = result === "RELEASED" || (wasUnlocked && isRepeated);
    // A cancellation has no token, and no lock that it could have lost.
    if (ticket.token && !isOwnRelease) {
      const { key } = ticket.request;
      if (wasUnlocked) {
        error = new LockLost(
          "UNLOCKED",
          `another program has released the lock ${key}`,
        );
      } else {
        error = new LockLost(endedBy ?? "EXPIRED", `the lock ${key} was lost`);
      }
    } else if (
      result !== "RELEASED" &&
      outcome?.status === "SUCCESS" &&
      isJob(ticket.request.message)
    ) {
      // A server that has forgotten a loss gives the same answer.
      const text = `the lock ${ticket.request.key} has ended, but no server has confirmed the success of its job`;
      error = new Unavailable("UNAVAILABLE", text);
    }
    this.onFinished(ticket, error);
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
  private create(ticket: Ticket, { outcome, wasHeld }: Ending): Unlock {
    this.outbox.remove(ticket);
    ticket.phase = "unlocking";
    ticket.unlock = {
      kind: "unlock",
      ticket,
      outcome,
      wasHeld,
      isAbandoned: false,
      isRepeated: false,
      isDelayed: false,
      overdueAt: Infinity,
      error: undefined,
    };
    this.pending.add(ticket.unlock);
    return ticket.unlock;
  }
}
