// One run: acquires the locks, awaits the work under them, releases them, and records how that has ended.
//
// Begin here to read `run`, `runMany` and `lead`. group.ts has the locks, stop.ts the signal for the work, and ending.ts the result.

import { clock } from "../clock.js";
import type { Cancellation } from "./cancellation.js";
import type { Ending, Release, Result } from "./ending.js";
import { LockGroup } from "./group.js";
import type { Plan } from "./plan.js";
import { Stop } from "./stop.js";

/** Never throws. All steps are awaited here, because each further asynchronous function slows a run by some percent. */
export async function attempt<T>(
  plan: Plan<T>,
  cancellation: Cancellation,
): Promise<Ending<T>> {
  const stop = new Stop(plan);
  const group = new LockGroup(plan, stop);
  let result: Result<T>;
  let beganAt: number | undefined;

  // Until the end of the work, a cancellation ends the wait, or tells the work to stop.
  cancellation.onCause = ({ error }) => stop.tell(error);
  try {
    // Order: a re-entry of a lost lock reports the loss, and not the cancellation that the loss has caused.
    group.checkReentries();
    for (const request of plan.requests) {
      cancellation.throwIfCancelled();
      if (!group.reenter(request)) {
        group.add(request, await group.request(request));
      }
    }
    if (group.isReentry) {
      // Like all other work, this must not begin before the call has returned its promise.
      await Promise.resolve();
    }

    // Order: nothing is awaited between these checks and the work.
    group.checkLeases();
    stop.throwIfTold();
    beganAt = clock();
    const value = await stop.beginWork((signal) =>
      plan.work(group.locks, signal),
    );
    result = { kind: "returned", value };
  } catch (error) {
    result = { kind: beganAt === undefined ? "refused" : "threw", error };
  }
  stop.endWork();

  let workMs = 0;
  if (beganAt !== undefined) {
    workMs = clock() - beganAt;
    group.checkLeases();
  }
  const { cause } = cancellation;

  // From here on, a cancellation only shortens the wait for the unlocks.
  const limitWaitIfUrgent = (): void => {
    if (cancellation.isUrgent || result.kind === "refused") {
      group.limitWait();
    }
  };
  cancellation.onCause = limitWaitIfUrgent;
  limitWaitIfUrgent();
  const leavingChain = group.leaveChain();
  const releases: Release[] = [];
  for (const release of group.release(result)) {
    releases.push(await release);
  }
  if (leavingChain) {
    await leavingChain;
  }
  cancellation.onCause = undefined;
  group.clearWaitLimit();

  return {
    result,
    stop: cause?.reason,
    revocation: stop.revocation,
    releases,
    isJob: group.isJob,
    isReentry: group.isReentry,
    workMs,
  };
}
