// One attempt to run a callback: acquires the locks, awaits the callback, releases the locks, and returns an `Ending`.
//
// Start here to understand `run`, `runMany` and `lead`. group.ts manages the locks, stop.ts the callback's cancellation signal, and
// ending.ts the result.

import { clock } from "../clock.js";
import { WaitReport } from "../reports.js";
import { findHold } from "../scopes.js";
import type { Request } from "../ticket.js";
import { isCancellation, type Cancellation } from "./cancellation.js";
import {
  isCutShort,
  type Ending,
  type Release,
  type Result,
} from "./ending.js";
import { LockGroup } from "./group.js";
import type { Plan } from "./plan.js";
import { Stop } from "./stop.js";

/**
 * Runs one attempt, and never throws. All steps are awaited in this one function, because each additional async function would slow it by a
 * few percent.
 */
export async function attempt<T>(
  plan: Plan<T>,
  cancellation: Cancellation,
): Promise<Ending<T>> {
  const report = reportWaiting(plan);
  if (report) {
    plan = { ...plan, requests: report.requests };
  }
  const stop = new Stop(plan);
  const group = new LockGroup(plan, stop);
  let result: Result<T>;
  let beganAt: number | undefined;

  // Until the callback exits, a cancellation either ends the wait for a lock or aborts the callback's signal.
  cancellation.onCause = ({ error }) => stop.abort(error);
  try {
    // Order: check re-entries first, so that re-entering a lost lock reports the loss, not the cancellation that the loss caused.
    group.checkReentries();
    for (const request of plan.requests) {
      cancellation.throwIfCancelled();
      if (!group.reenter(request)) {
        group.add(request, await group.request(request));
      }
    }
    if (group.isReentry) {
      // A re-entry may not have awaited anything yet. Yield, because a callback must never start before the call has returned its promise.
      await Promise.resolve();
    }
    report?.reportGrants(group.locks);

    // Order: there must be no `await` between these checks and the start of the callback.
    group.checkLeases();
    stop.throwIfAborted();
    beganAt = clock();
    const value = await stop.beginWork((signal) =>
      plan.work(group.locks, signal),
    );
    result = { kind: "returned", value };
  } catch (error) {
    result = { kind: beganAt === undefined ? "refused" : "threw", error };
    report?.onRefused(error, group.locks.length, plan.signal);
  }
  stop.endWork();

  let workMs = 0;
  if (beganAt !== undefined) {
    workMs = clock() - beganAt;
    group.checkLeases();
  }
  const signals = {
    stop: cancellation.cause?.reason,
    revocation: stop.revocation,
    nearEnd: stop.nearEnd,
    isSkippable: group.isSkippable,
    hasReportedSuccess: group.hasReportedSuccess,
  };

  // From here on, a cancellation only shortens the wait for the unlocks.
  const wasAborted =
    result.kind === "threw" &&
    !cancellation.cause &&
    isCancellation(result.error, plan.signal);
  const limitWaitIfUrgent = (): void => {
    if (cancellation.isUrgent || wasAborted || result.kind === "refused") {
      group.limitWait();
    }
  };
  cancellation.onCause = limitWaitIfUrgent;
  limitWaitIfUrgent();
  const leavingChain = group.leaveChain();
  const releases: Release[] = [];
  for (const release of group.release(result, isCutShort(signals))) {
    releases.push(await release);
  }
  if (leavingChain) {
    await leavingChain;
  }
  cancellation.onCause = undefined;
  group.clearWaitLimit();
  report?.reportRefusals();

  return {
    result,
    signals,
    releases,
    isJob: group.isJob,
    isReentry: group.isReentry,
    workMs,
  };
}

/** Tells the client's observer, if there is one, that the attempt starts to wait. */
function reportWaiting(plan: Plan<unknown>): WaitReport | undefined {
  const { observer } = plan.client;
  return observer && new WaitReport(observer, plan.requests, reentryTest(plan));
}

function reentryTest({
  client,
  isReentrant,
}: Plan<unknown>): (request: Request) => boolean {
  return ({ key }) => isReentrant && findHold(client, key) !== undefined;
}
