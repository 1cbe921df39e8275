// The `Ending` of an attempt, and the two decisions derived from it: the call's result, and whether `lead` requeues.
//
// This module has no clock, I/O or logging. test/ending.test.ts checks it against the table that all clients share.

import {
  isRetryable,
  LockLost,
  messageOf,
  TicketlockError,
  WorkInterrupted,
  WorkUnconfirmed,
} from "../errors.js";
import { comesAfterLease, type UnlockReport } from "../ticket.js";

const STOP_TEXTS = {
  CANCELLED: "the call was cancelled",
  CLOSED: "the client was closed",
};

/** What the callback returned or threw, or (`refused`) the error that prevented it from starting. */
export type Result<T> =
  | { readonly kind: "returned"; readonly value: T }
  | { readonly kind: "threw"; readonly error: unknown }
  | { readonly kind: "refused"; readonly error: unknown };

/**
 * The state of one lock after the callback. `held` means that it was held throughout the callback, and that its unlock, if one was needed,
 * succeeded.
 */
export type Release =
  | { readonly kind: "held"; readonly key: string }
  /** The lock was held throughout the callback, but no server has acknowledged the outcome. */
  | {
      readonly kind: "unconfirmed";
      readonly key: string;
      readonly cause: unknown;
    }
  /** The lock may have been lost before the callback finished. */
  | { readonly kind: "lost"; readonly key: string; readonly loss: LockLost };

/** Why the callback had been cancelled when it or the wait ended, and whether that matters if it returned. */
export interface Signals {
  /** Set if the call was cancelled or the client was closed before the callback or the wait ended. The first cause wins. */
  readonly stop: "CANCELLED" | "CLOSED" | undefined;
  /** For `lead`: set if an operator had requested the lock's release. */
  readonly revocation: TicketlockError | undefined;
  /** Set if this loss by `maxHoldMs` or a revoke deadline was at most one margin away. */
  readonly nearEnd: LockLost | undefined;
  /** True if the job has `once` or `sequence`, so that a success makes others skip it. */
  readonly isSkippable: boolean;
  /** True if the callback itself has unlocked all its locks with `{ success: true }`. */
  readonly hasReportedSuccess: boolean;
}

export interface Ending<T> {
  readonly result: Result<T>;
  readonly signals: Signals;
  /** One entry for each lock that the attempt acquired. */
  readonly releases: readonly Release[];
  readonly isJob: boolean;
  /** True if the attempt tried to re-enter a lock that an enclosing callback holds. */
  readonly isReentry: boolean;
  readonly workMs: number;
}

/**
 * Classifies the release of one lock. `loss` is the first loss of any of the attempt's locks, as known when the callback finished.
 * `unlockError` is undefined if the unlock succeeded.
 */
export function judgeRelease(
  key: string,
  loss: LockLost | undefined,
  unlockError: unknown,
  { endedBy, earlyLoss }: UnlockReport = {},
): Release {
  if (loss) {
    return { kind: "lost", key, loss };
  }

  // A loss that is discovered during the unlock counts as `lost`, because it may have happened while the callback ran. An expiry is the
  // exception: the lease was still valid when the callback finished, so it must have expired later.
  const reported = unlockError instanceof LockLost ? unlockError : earlyLoss;
  if (reported && !comesAfterLease(endedBy)) {
    return { kind: "lost", key, loss: reported };
  }
  if (unlockError === undefined) {
    return { kind: "held", key };
  }
  return { kind: "unconfirmed", key, cause: unlockError };
}

/** Returns true if the callback counts as interrupted even if it returned, because it may have stopped halfway. */
export function isCutShort(signals: Signals): boolean {
  const wasCancelled = Boolean(signals.stop ?? signals.revocation);
  const isInDoubt =
    (wasCancelled && signals.isSkippable) || Boolean(signals.nearEnd);
  return isInDoubt && !signals.hasReportedSuccess;
}

/** Returns the callback's value, or throws the call's error. */
export function conclude<T>({
  result,
  signals,
  releases,
  isJob,
}: Ending<T>): T {
  const { stop, revocation } = signals;
  if (result.kind === "refused") {
    throw result.error;
  }

  const { key } = releases[0]!;
  const loss =
    firstLoss(releases) ?? (isCutShort(signals) ? signals.nearEnd : undefined);
  if (loss) {
    const cause = result.kind === "threw" ? result.error : loss;
    const text = `callback for lock ${key} was interrupted: ${messageOf(loss)}`;
    throw new WorkInterrupted(loss.reason, text, { cause });
  }

  if (result.kind === "threw") {
    const cause = result.error;
    if (stop) {
      const text = `callback for lock ${key} was interrupted: ${STOP_TEXTS[stop]}; it threw: ${messageOf(cause)}`;
      throw new WorkInterrupted(stop, text, { cause });
    }
    // Wrap a nested request's error. Otherwise, the caller would mistake it for its own request's error and assume that the callback never
    // started.
    if (cause instanceof TicketlockError) {
      const text = `callback for lock ${key} was interrupted: it threw: ${messageOf(cause)}`;
      throw new WorkInterrupted(cause.reason, text, { cause });
    }
    throw cause;
  }

  if (isCutShort(signals)) {
    const why = stop ? STOP_TEXTS[stop] : messageOf(revocation);
    const text =
      `callback for lock ${key} was interrupted: ${why}, so the job is not recorded as successful; ` +
      "if it can finish after its signal is aborted, await lock.unlock({ success: true }) before returning";
    throw new WorkInterrupted(stop ?? "REVOKED", text);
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

/** Returns true if `lead` should requeue after this attempt, and false if it should exit. */
export function queuesAgain(ending: Ending<unknown>): boolean {
  const { stop, revocation, nearEnd } = ending.signals;
  // A re-entry has no request of its own to retry.
  if (stop || ending.isReentry) {
    return false;
  }
  if (ending.result.kind === "refused") {
    return isRetryable(ending.result.error);
  }
  return Boolean(revocation ?? nearEnd ?? firstLoss(ending.releases));
}

function firstLoss(releases: readonly Release[]): LockLost | undefined {
  return releases.find((it) => it.kind === "lost")?.loss;
}
