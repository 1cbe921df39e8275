// The keeper: a background process that waits for the lock, renews it during the steps of the job, and releases it.
// If the lock is lost, the keeper interrupts the job.
//
// It exits when the post step tells it to, when the main step exits during the wait, when the runner dies, and on
// SIGTERM. If the keeper itself is killed, the lock expires with its lease.

import { once } from "node:events";
import { rmSync } from "node:fs";
import { createServer, type Server, type Socket } from "node:net";
import { createInterface } from "node:readline";

import {
  LockLost,
  type Client,
} from "../../../clients/typescript/src/index.js";
import { newClient, runLocked, toRefusal, type Held } from "./acquire.js";
import { Interruption } from "./interruption.js";
import {
  socketIn,
  type JobEnd,
  type Order,
  type Release,
  type Report,
} from "./messages.js";
import { isAlive } from "./processes.js";
import { endAll, findLeftovers } from "./steps.js";

const RUNNER_POLL_MS = 500;

/** How the job ended. `post` is the socket for the reply to the post step, and is absent if the job was abandoned. */
interface Ending {
  end: JobEnd;
  post?: Socket;
}

async function keep(order: Order): Promise<void> {
  const server = createServer().listen(socketIn(order.folder));
  const ending = Promise.race([postStep(server), abandonment(order)]);
  const waiting = new AbortController();
  let isAcquired = false;
  const giveUp = () => {
    if (!isAcquired) {
      const text =
        "the job finished or was cancelled while waiting for the lock";
      waiting.abort(new Error(text));
    }
  };
  process.once("disconnect", giveUp);
  void ending.then(giveUp);
  if (!process.connected) {
    giveUp();
  }

  // The keeper has no stdout or stderr, so forward the client's warnings to the main step.
  process.on("warning", ({ message }) => {
    void report({ kind: "warning", text: message });
  });
  const show = (text: string) => void report({ kind: "progress", text });

  let client: Client | undefined;
  let result: Release | undefined;
  try {
    await once(server, "listening");
    client = await newClient(order);
    await runLocked(
      client,
      order.inputs,
      waiting.signal,
      show,
      async (held) => {
        isAcquired = true;
        const { end, hasKilledStep } = await hold(order, held, ending);
        // With `continue-on-error`, the job can pass although the keeper of another lock has killed a step.
        end.isSuccess &&= !hasKilledStep;
        result = await release(held, end, hasKilledStep);
        if (!end.haveStepsEnded) {
          // Leaving this callback would release the lock. Renewals stop when this process exits.
          await exit(order, await ending, result);
        }
        // The client takes a normal return for a success.
        if (!end.isSuccess || result.hasFailed) {
          throw new Error(result.text);
        }
      },
    );
  } catch (error) {
    if (!result) {
      await client?.close();
      await report(toRefusal(error as Error));
      return exit(order);
    }
  }
  await client?.close();
  await exit(order, await ending, result);
}

/** Lets the steps run until the job ends, and interrupts them if the lock is lost. */
async function hold(
  { steps, folder }: Order,
  { lock, lost, leaseEnd }: Held,
  ending: Promise<Ending>,
): Promise<{ end: JobEnd; hasKilledStep: boolean }> {
  const interruption = steps && new Interruption(steps, folder);
  const jobEnded = new AbortController();
  let interrupted: Promise<void> | undefined;
  lost.addEventListener("abort", () => {
    interrupted = interruption?.run(leaseEnd(), jobEnded.signal);
  });

  const { fencingToken, member } = lock;
  await report({ kind: "acquired", fencingToken, member });
  const { end } = await ending;
  jobEnded.abort();
  await interrupted;
  return { end, hasKilledStep: interruption?.hasKilledStep ?? false };
}

/** Replies to the post step, if it is waiting, and exits. */
async function exit(
  { folder }: Order,
  ending?: Ending,
  result?: Release,
): Promise<never> {
  const post = ending?.post;
  if (post) {
    await new Promise<void>((resolve) => {
      post.end(JSON.stringify(result), resolve);
    });
  }
  rmSync(folder, { recursive: true, force: true });
  process.exit();
}

/** Sends a report to the main step, unless that has already exited. */
function report(message: Report): Promise<void> {
  return new Promise((resolve) => {
    process.send?.(message, () => resolve());
  });
}

function postStep(server: Server): Promise<Ending> {
  return new Promise((resolve) => {
    server.on("connection", (post) => {
      const lines = createInterface(post);
      // If the post step is killed, the release still has to finish.
      lines.on("error", () => undefined);
      lines.once("line", (line) => resolve({ end: JSON.parse(line), post }));
    });
  });
}

/**
 * Resolves when the keeper must stop waiting for the post step, because of SIGTERM or the runner's death. First
 * terminates the steps' leftover processes, where it can find them.
 */
async function abandonment({ runner, steps }: Order): Promise<Ending> {
  const note = await new Promise<string>((resolve) => {
    process.on("SIGTERM", () => resolve("the job was terminated"));
    setInterval(() => {
      if (runner && !isAlive(runner)) {
        resolve("the runner process died");
      }
    }, RUNNER_POLL_MS);
  });
  if (steps) {
    await endAll(() => findLeftovers(steps));
  }
  const haveStepsEnded = steps !== undefined;
  return { end: { isSuccess: false, note, haveStepsEnded } };
}

async function release(
  { lock, lost }: Held,
  end: JobEnd,
  hasKilledStep: boolean,
): Promise<Release> {
  try {
    lost.throwIfAborted();
    if (!end.haveStepsEnded) {
      lock.checkHeld();
      const text = `${lock.key} stays locked until its lease expires; the lock was not released because a step may still be running`;
      return { hasFailed: false, text };
    }
    await lock.unlock({ success: end.isSuccess, note: end.note });
    return { hasFailed: false, text: `released ${lock.key} (${end.note})` };
  } catch (error) {
    const { message } = error as Error;
    if (!(error instanceof LockLost) && !lost.aborted) {
      const text = `no server acknowledged this job's outcome; rerun the job (${message})`;
      return { hasFailed: true, text };
    }
    const consequence = hasKilledStep
      ? "the action killed a step, which reports exit code 137"
      : "another job may have run at the same time";
    const text = `the lock was lost, so ${consequence}; check which version is deployed (${message})`;
    return { hasFailed: true, text };
  }
}

process.once("message", keep);
