// A leader: repeats a run until its work ends under the lock, its caller stops it, or a request cannot succeed any more.

import { sleep } from "../clock.js";
import { messageOf, TicketlockError, WorkInterrupted } from "../errors.js";
import { attempt } from "./attempt.js";
import type { Cancellation } from "./cancellation.js";
import { conclude, queuesAgain, type Ending } from "./ending.js";
import type { Plan } from "./plan.js";

const BACKOFF_MIN_MS = 100;
const BACKOFF_MAX_MS = 5_000;
/** After a term of this length, the pauses begin again with the shortest. */
const STABLE_TERM_MS = 10_000;

/** Returns the ending of the last term, or throws if the caller gives up during a pause. */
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

    // An outage only gets one warning.
    const isRefused = ending.result.kind === "refused";
    if (!isRefused || !wasRefused || ending.revocation) {
      warn(plan.requests[0]!.key, describe(ending));
    }
    wasRefused = isRefused;

    if (ending.workMs >= STABLE_TERM_MS) {
      backoffMs = BACKOFF_MIN_MS;
    }
    await pause(pauseMs(ending, backoffMs), cancellation);
    backoffMs = Math.min(2 * backoffMs, BACKOFF_MAX_MS);
  }
}

function pauseMs({ result }: Ending<unknown>, backoffMs: number): number {
  // The random part keeps the candidates from coming back together.
  const ownMs = backoffMs * (1 - Math.random() / 4);
  if (result.kind === "refused" && result.error instanceof TicketlockError) {
    return Math.max(ownMs, result.error.retryAfterMs ?? 0);
  }
  return ownMs;
}

/** Throws as soon as the caller gives up. */
async function pause(
  milliseconds: number,
  cancellation: Cancellation,
): Promise<void> {
  cancellation.throwIfCancelled();
  const controller = new AbortController();
  cancellation.onCause = () => controller.abort();
  await sleep(milliseconds, controller.signal);
  cancellation.throwIfCancelled();
}

/** Says why the leader queues again, with the error that `run` would have thrown. */
function describe(ending: Ending<unknown>): string {
  try {
    conclude(ending);
    return messageOf(ending.revocation);
  } catch (error) {
    return describeError(error, ending.revocation);
  }
}

function describeError(error: unknown, revocation?: TicketlockError): string {
  if (revocation) {
    // The functions of Node.js throw an `AbortError` whose cause is the signal's reason.
    const hasOnlyStopped =
      error === revocation ||
      (error instanceof Error && error.cause === revocation);
    const text = messageOf(revocation);
    return hasOnlyStopped ? text : `${text}; then: ${describeError(error)}`;
  }

  let text = messageOf(error);
  if (
    error instanceof WorkInterrupted &&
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
