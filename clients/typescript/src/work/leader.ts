// The leader election loop of `lead`: makes attempts until the callback exits while still the leader, the call is cancelled, or a request
// fails with a non-retryable error.

import { sleep } from "../clock.js";
import { messageOf, TicketlockError, WorkInterrupted } from "../errors.js";
import { attempt } from "./attempt.js";
import type { Cancellation } from "./cancellation.js";
import { conclude, queuesAgain, type Ending } from "./ending.js";
import type { Plan } from "./plan.js";

const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 5_000;
/** Leading for at least this long resets the backoff. */
const STABLE_TERM_MS = 10_000;

/** Returns the ending of the last attempt. Throws if the call is cancelled during a backoff. */
export async function lead<T>(
  plan: Plan<T>,
  cancellation: Cancellation,
): Promise<Ending<T>> {
  let backoffMs = BACKOFF_MIN_MS;
  let wasRefused = false;
  for (;;) {
    const ending = await attempt(plan, cancellation);
    if (!queuesAgain(ending)) {
      return ending;
    }

    // Warn only once per outage.
    const isRefused = ending.result.kind === "refused";
    if (!isRefused || !wasRefused || ending.signals.revocation) {
      warn(plan.requests[0]!.key, describe(ending));
    }
    wasRefused = isRefused;

    if (ending.workMs >= STABLE_TERM_MS) {
      backoffMs = BACKOFF_MIN_MS;
    }
    await backOff(delayMs(ending, backoffMs), cancellation);
    backoffMs = Math.min(2 * backoffMs, BACKOFF_MAX_MS);
  }
}

function delayMs({ result }: Ending<unknown>, backoffMs: number): number {
  // The jitter keeps the candidates from all retrying at once.
  const ownMs = backoffMs * (1 - Math.random() / 4);
  if (result.kind === "refused" && result.error instanceof TicketlockError) {
    return Math.max(ownMs, result.error.retryAfterMs ?? 0);
  }
  return ownMs;
}

/** Sleeps, but throws as soon as the call is cancelled. */
async function backOff(
  milliseconds: number,
  cancellation: Cancellation,
): Promise<void> {
  cancellation.throwIfCancelled();
  const controller = new AbortController();
  cancellation.onCause = () => controller.abort();
  await sleep(milliseconds, controller.signal);
  cancellation.throwIfCancelled();
}

/** Describes why `lead` is requeuing, including the error that `run` would have thrown. */
function describe(ending: Ending<unknown>): string {
  try {
    conclude(ending);
    return messageOf(ending.signals.revocation ?? ending.signals.nearEnd);
  } catch (error) {
    return describeError(error, ending.signals.revocation);
  }
}

function describeError(error: unknown, revocation?: TicketlockError): string {
  if (revocation) {
    // Node.js APIs wrap the signal's reason in an `AbortError`, so check the cause too.
    const hasOnlyStopped =
      error === revocation ||
      (error instanceof Error && error.cause === revocation);
    const text = messageOf(revocation);
    return hasOnlyStopped ? text : `${text}; then: ${describeError(error)}`;
  }

  let text = messageOf(error);
  if (
    error instanceof WorkInterrupted &&
    error.cause !== undefined &&
    !text.endsWith(messageOf(error.cause))
  ) {
    text += `; it threw: ${messageOf(error.cause)}`;
  }
  return text;
}

function warn(key: string, text: string): void {
  process.emitWarning(`leader election for ${key}: requeuing after ${text}`, {
    code: "TICKETLOCK_LEADER",
  });
}
