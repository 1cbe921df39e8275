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

export class Unlocks {
  readonly pending = new Set<Unlock>();

  constructor(
    private readonly outbox: Outbox,
    private readonly onFinished: (
      ticket: Ticket,
      error?: TicketlockError,
    ) => void,
  ) {}

  start(ticket: Ticket, outcome: Outcome | undefined, wasHeld: boolean): void {
    this.outbox.addCall(this.create(ticket, outcome, wasHeld));
  }

  /** Ends a lock whose lease is over, because a server that restarts would start it again. The holder keeps the rest of the server's lease. */
  abandon(ticket: Ticket): void {
    // Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
    const call = this.create(
      ticket,
      ticket.request.message.lockDelay ? { status: "LOST" } : undefined,
      false,
    );
    call.isAbandoned = true;
    this.outbox.retry(ticket.leaseEnd, () => this.outbox.addCall(call));
  }

  /** Reports each unlock once whose caller has waited long enough. It continues. */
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
    this.pending.forEach(({ ticket }) => this.onFinished(ticket, error));
  }

  onResponse(
    { ticket, outcome, wasHeld, isRepeated, error }: Unlock,
    { result, endedBy }: UnlockResponse,
  ): void {
    // Without a reason, the lock has ended by an unlock. That can only have been one of this client if a response was lost.
    const wasUnlocked = result === "ALREADY_RELEASED" && wasHeld && !endedBy;
    if (ticket.token && result !== "RELEASED" && !(wasUnlocked && isRepeated)) {
      error = wasUnlocked
        ? new LockLost(
            "UNLOCKED",
            `another program has released the lock ${ticket.request.key}`,
          )
        : new LockLost(
            endedBy ?? "EXPIRED",
            `the lock ${ticket.request.key} was lost`,
          );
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

  onError(call: Unlock, error: TicketlockError, now: number): void {
    call.isDelayed = true;
    call.isRepeated ||= error instanceof Unavailable;
    if (isTemporary(error)) {
      this.outbox.repeat(call, error, now);
    } else if (call.outcome && !call.isAbandoned) {
      // The lock must not stay held because of a note that is too long.
      [call.outcome, call.error] = [undefined, error];
      this.outbox.addCall(call);
    } else {
      this.onFinished(call.ticket, error);
    }
  }

  private create(
    ticket: Ticket,
    outcome: Outcome | undefined,
    wasHeld: boolean,
  ): Unlock {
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
