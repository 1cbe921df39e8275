// The post step of the action, which runs after all steps of the job, whatever their result. It lets the keeper release the lock.

import { rmSync } from "node:fs";
import { connect } from "node:net";
import { json } from "node:stream/consumers";

import { input } from "./inputs.js";
import { socketIn, type JobEnd, type Release } from "./messages.js";
import { endSteps } from "./processes.js";
import * as runner from "./runner.js";

async function post(): Promise<void> {
  const folder = runner.savedState("folder");
  if (!folder) {
    return;
  }
  const wasAcquired = runner.savedState("acquired") === "true";
  const status = input("job-status");
  const isSuccess = wasAcquired && status === "success";
  let haveStepsEnded = true;
  if (wasAcquired && !isSuccess) {
    haveStepsEnded = await endSteps(runner.savedState("lock_id"));
  }

  // The keeper can also be alive without `wasAcquired`: a cancellation can follow the grant, and does not reach a step in a container.
  const note = `job status: ${status}`;
  const release = await tellKeeper(folder, { isSuccess, note, haveStepsEnded });
  rmSync(folder, { recursive: true, force: true });
  if (!wasAcquired) {
    return;
  }
  if (!release) {
    throw new Error(
      "the lock was lost, because the process that renews it has been ended; check what is deployed, and run the job again",
    );
  }
  if (release.hasFailed) {
    throw new Error(release.text);
  }
  runner.log(release.text);
}

/** Returns nothing if the keeper has ended. */
async function tellKeeper(
  folder: string,
  end: JobEnd,
): Promise<Release | undefined> {
  const socket = connect(socketIn(folder));
  socket.write(`${JSON.stringify(end)}\n`);
  try {
    return (await json(socket)) as Release;
  } catch {
    return undefined;
  }
}

runner.runStep(post);
