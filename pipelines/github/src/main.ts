// The main step of the action. It starts the keeper, which holds the lock beyond this step, and shows what the keeper reports.
//
// Cancelling the job terminates this process immediately. The keeper notices that, and cancels its request.

import { fork } from "node:child_process";
import { mkdtempSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";

import { input, readInputs } from "./inputs.js";
import type { Order, Report } from "./messages.js";
import { findRunner } from "./processes.js";
import * as runner from "./runner.js";
import { describeSteps, LOCK_IDS } from "./steps.js";

type Result = Exclude<Report, { kind: "progress" | "warning" }>;

async function main(): Promise<void> {
  runner.mask(input("token"));
  runner.mask(input("invitation"));
  runner.setOutput("acquired", "false");
  const inputs = readInputs();
  // The path of RUNNER_TEMP can be too long for a socket.
  const folder = mkdtempSync(join(tmpdir(), "ticketlock-"));
  const lockId = basename(folder);
  const steps = describeSteps(lockId);
  runner.saveState("folder", folder);
  runner.saveState("steps", JSON.stringify(steps ?? null));

  const order = { inputs, folder, steps, runner: findRunner() };
  const result = await startKeeper(order);
  if (result.kind === "failed") {
    throw new Error(result.text);
  }
  if (result.kind === "skipped") {
    runner.addSummary("Skipped by Ticketlock", result.text);
    if (!inputs.continuesOnSkip) {
      runner.log(
        "failing this step, so that the remaining steps do not run without the lock; to let a skipped job pass, set `on-skip: continue` and make each of those steps check the `acquired` output",
      );
      throw new Error(`This job is skipped. ${result.text}`);
    }
    runner.annotate("warning", `This job is skipped. ${result.text}`);
    return;
  }

  const lockIds = [process.env[LOCK_IDS], lockId].filter(Boolean);
  runner.exportVariable(LOCK_IDS, lockIds.join(","));
  runner.setOutput("fencing-token", String(result.fencingToken));
  runner.setOutput("member", result.member ?? "");
  runner.setOutput("acquired", "true");
  runner.saveState("acquired", "true");
  const member = result.member ? ` and pool member ${result.member}` : "";
  runner.log(
    `acquired ${inputs.key} with fencing token ${result.fencingToken}${member}`,
  );
  if (!steps) {
    runner.log(
      "this runner has no /proc, so the steps will keep running if the lock is lost",
    );
  }
}

/** Returns when the keeper has the lock, or has given up. */
async function startKeeper(order: Order): Promise<Result> {
  const keeper = fork(new URL("keeper.js", import.meta.url), {
    // The keeper must not receive this step's signals, or keep its stdout and stderr open.
    detached: true,
    stdio: ["ignore", "ignore", "ignore", "ipc"],
    // Remove the marker, or the keeper of an earlier lock in this job would terminate this one as a leftover.
    env: { ...process.env, [LOCK_IDS]: undefined },
  });
  const result = await new Promise<Result>((resolve, reject) => {
    keeper.on("message", (report: Report) => {
      if (report.kind === "progress") {
        runner.log(report.text);
      } else if (report.kind === "warning") {
        runner.annotate("warning", report.text);
      } else {
        resolve(report);
      }
    });
    keeper.on("error", reject);
    keeper.on("disconnect", () => {
      const text =
        "the background process that was waiting for the lock exited unexpectedly; rerun the job";
      resolve({ kind: "failed", text });
    });
    keeper.send(order);
  });
  keeper.channel?.unref();
  keeper.unref();
  return result;
}

runner.runStep(main);
