// The record of how a run has ended, and the two decisions that follow from it: what the caller gets, and whether a leader queues again.
//
// It uses no clock, connection or log. test/ending.test.ts checks it with the table that all clients share.

import {
  isRetryable,
  LockLost,
  messageOf,
  TicketlockError,
  WorkInterrupted,
  WorkUnconfirmed,
} from "../errors.js";
import { comesAfterLease, type UnlockReport } from "../ticket.js";

/** What the work has returned or thrown, or the error because of which it never began. */
export type Result<T> =
  | { readonly kind: "returned"; readonly value: T }
  | { readonly kind: "threw"; readonly error: unknown }
  | { readonly kind: "refused"; readonly error: unknown };

/** How one lock has ended after its work. */
export type Release =
  | { readonly kind: "held"; readonly key: string }
  /** It was held throughout the work, but no server has recorded the outcome. */
  | {
      readonly kind: "unconfirmed";
      readonly key: string;
      readonly cause: unknown;
    }
  /** It may have been lost before the end of the work. */
  | { readonly kind: "lost"; readonly key: string; readonly loss: LockLost };

export interface Ending<T> {
  readonly result: Result<T>;
  /** The first reason for which the caller had given up when the work or the wait ended. */
  readonly stop: "CANCELLED" | "CLOSED" | undefined;
  /** Set if an operator had asked a leader for its lock by then. */
  readonly revocation: TicketlockError | undefined;
  /** One for each lock that the run has acquired. */
  readonly releases: readonly Release[];
  readonly isJob: boolean;
  /** The run has tried to enter a lock of enclosing work again. */
  readonly isReentry: boolean;
  readonly workMs: number;
}

/** `loss` is the first loss of any lock of the run that was known at the end of the work. `unlockError` is missing after a success. */
export function judgeRelease(
  key: string,
  loss: LockLost | undefined,
  unlockError: unknown,
  { endedBy, earlyLoss }: UnlockReport = {},
): Release {
  if (loss) {
    return { kind: "lost", key, loss };
  }

  // The lease was certain at the end of the work, so time can only have ended it later. The time of any other loss is unknown.
  const reported = unlockError instanceof LockLost ? unlockError : earlyLoss;
  if (reported && !comesAfterLease(endedBy)) {
    return { kind: "lost", key, loss: reported };
  }
  if (unlockError === undefined) {
    return { kind: "held", key };
  }
  return { kind: "unconfirmed", key, cause: unlockError };
}

/** Returns the work's value, or throws the error of the call. */
export function conclude<T>({ result, stop, releases, isJob }: Ending<T>): T {
  if (result.kind === "refused") {
    throw result.error;
  }

  const { key } = releases[0]!;
  const loss = firstLoss(releases);
  if (loss) {
    const cause = result.kind === "threw" ? result.error : loss;
    const text = `callback for lock ${key} was interrupted: ${messageOf(loss)}`;
    throw new WorkInterrupted(loss.reason, text, { cause });
  }

  if (result.kind === "threw") {
    const cause = result.error;
    if (stop) {
      const why =
        stop === "CLOSED" ? "the client was closed" : "the call was cancelled";
      const text = `callback for lock ${key} was interrupted: ${why}; it threw: ${messageOf(cause)}`;
      throw new WorkInterrupted(stop, text, { cause });
    }
    // The caller would take the error of a nested request for that of its own, and believe that the work has not begun.
    if (cause instanceof TicketlockError) {
      const text = `callback for lock ${key} was interrupted: it threw: ${messageOf(cause)}`;
      throw new WorkInterrupted(cause.reason, text, { cause });
    }
    throw cause;
  }

  const { value } = result;
  const unconfirmed = releases.find((it) => it.kind === "unconfirmed");
  if (isJob && unconfirmed) {
    const { cause } = unconfirmed;
    const text = `callback finished, but no server acknowledged its success (${messageOf(cause)}); the job may run again`;
    throw new WorkUnconfirmed("UNCONFIRMED", text, { cause, value });
  }
  return value;
}

/** Returns false if this ending is that of `lead`. */
export function queuesAgain(ending: Ending<unknown>): boolean {
  // A re-entry has no request of its own to repeat.
  if (ending.stop || ending.isReentry) {
    return false;
  }
  if (ending.result.kind === "refused") {
    return isRetryable(ending.result.error);
  }
  return Boolean(ending.revocation ?? firstLoss(ending.releases));
}

function firstLoss(releases: readonly Release[]): LockLost | undefined {
  return releases.find((it) => it.kind === "lost")?.loss;
}
