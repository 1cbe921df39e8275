// A leader: repeats the safe form until its work ends under the lock, its caller stops it, or a request cannot succeed any more.

import type { Cancellation } from "./cancellation.js";
import { sleep } from "./clock.js";
import {
  isSkip,
  isTemporary,
  LockLost,
  messageOf,
  NotAcquired,
  TicketlockError,
  WorkInterrupted,
} from "./errors.js";
import { Run, type Plan } from "./run.js";
import type { ReleaseRequest } from "./ticket.js";

const PAUSE_MIN_MS = 100;
const PAUSE_MAX_MS = 5_000;
/** After a term of this length, the pauses begin again with the shortest. */
const STABLE_TERM_MS = 10_000;
/** The limits that can have room later, although the server names no time for a retry. */
const FULL_LIMITS = [
  "OUTBOX_FULL",
  "OVERLOADED",
  "QUEUE_FULL",
  "TOO_MANY_CLAIMS",
  "TOO_MANY_LOCKS",
  "TOO_MANY_STREAMS",
  "TOO_MANY_WAITERS",
];

/** A run that also ends if an operator asks for the lock. */
class Term<T> extends Run<T> {
  revocation: TicketlockError | undefined;

  onReleaseRequested({ by, message }: ReleaseRequest): void {
    this.revocation ??= new TicketlockError(
      "REVOKED",
      `${by} asks for the lock: ${message}`,
    );
    this.tell(this.revocation);
  }

  /** Returns true if the leader queues again after this term, which has thrown `error` or has returned. */
  shouldRepeat(error?: unknown): boolean {
    // A re-entry has no request of its own to repeat.
    if (this.stopReason || this.isReentry) {
      return false;
    }
    if (this.workMs === undefined) {
      return canSucceedLater(error);
    }
    return this.revocation !== undefined || this.loss !== undefined;
  }
}

export async function lead<T>(key: string, plan: Plan<T>): Promise<T> {
  let pauseMs = PAUSE_MIN_MS;
  let hasRequestFailed = false;
  for (;;) {
    const term = new Term(plan);
    let retryAfterMs = 0;
    try {
      const value = await term.execute();
      if (!term.shouldRepeat()) {
        return value;
      }
      warn(key, messageOf(term.revocation));
    } catch (error) {
      if (!term.shouldRepeat(error)) {
        throw error;
      }
      // An outage only gets one warning.
      if (term.workMs !== undefined || term.revocation || !hasRequestFailed) {
        warn(key, describe(error, term.revocation));
      }
      if (error instanceof TicketlockError) {
        retryAfterMs = error.retryAfterMs ?? 0;
      }
    }

    hasRequestFailed = term.workMs === undefined;
    if ((term.workMs ?? 0) >= STABLE_TERM_MS) {
      pauseMs = PAUSE_MIN_MS;
    }
    // The random part keeps the candidates from coming back together.
    await pause(
      retryAfterMs + pauseMs * (1 - Math.random() / 4),
      plan.cancellation,
    );
    pauseMs = Math.min(2 * pauseMs, PAUSE_MAX_MS);
  }
}

function canSucceedLater(error: unknown): boolean {
  if (error instanceof NotAcquired) {
    return !isSkip(error);
  }
  if (error instanceof TicketlockError) {
    return (
      error instanceof LockLost ||
      isTemporary(error) ||
      FULL_LIMITS.includes(error.reason)
    );
  }
  return false;
}

/** Throws as soon as the call is stopped. */
async function pause(
  milliseconds: number,
  cancellation: Cancellation,
): Promise<void> {
  cancellation.throwIfStopped();
  const controller = new AbortController();
  cancellation.onStop = () => controller.abort();
  await sleep(milliseconds, controller.signal);
  cancellation.throwIfStopped();
}

function describe(error: unknown, revocation?: TicketlockError): string {
  if (revocation) {
    // The functions of Node.js throw an `AbortError` whose cause is the signal's reason.
    const hasOnlyStopped =
      error === revocation ||
      (error instanceof Error && error.cause === revocation);
    const text = messageOf(revocation);
    return hasOnlyStopped ? text : `${text}; then: ${describe(error)}`;
  }

  let text = messageOf(error);
  if (
    error instanceof WorkInterrupted &&
    !text.endsWith(messageOf(error.cause))
  ) {
    text += `; the work has thrown: ${messageOf(error.cause)}`;
  }
  return text;
}

function warn(key: string, text: string): void {
  process.emitWarning(`the candidate for ${key} queues again: ${text}`, {
    code: "TICKETLOCK_LEADER",
  });
}
