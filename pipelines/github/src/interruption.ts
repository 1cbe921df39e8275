// Interrupts the job when its lock is lost.
//
// An action cannot cancel its job. It can only make a step fail, after which the runner skips all steps except for
// `failure()`, `always()` and post steps. So exactly one step is killed: the running one, or else the next one.

import { existsSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { isPostStep } from "./manifest.js";
import {
  allProcesses,
  send,
  statusOf,
  variableOf,
  type Status,
} from "./processes.js";
import { exportVariableOfStep } from "./runner.js";
import {
  endAll,
  findLeftovers,
  isInBackground,
  isStep,
  lockIdsOf,
  type Steps,
} from "./steps.js";

/** How often to look for the next step, which runs without the lock until it is found. */
const POLL_MS = 5;
/** How long a process may take to react to SIGSTOP. */
const SUSPEND_MS = 100;
/** The longest time between SIGTERM and SIGKILL. */
const GRACE_MAX_MS = 4_000;
/** This file in a keeper's folder says that a step under its lock has been killed. */
const KILLED = "step-killed";
/** The variable that tells later steps about the loss. The action cannot change its outputs after its main step. */
const LOCK_LOST = "TICKETLOCK_LOCK_LOST";

export class Interruption {
  /** The step that this keeper has killed, and the processes that the step was waiting for. */
  private readonly killed: Status[] = [];

  constructor(
    private readonly steps: Steps,
    private readonly folder: string,
  ) {}

  /** Whether this keeper, or that of another lock in the job, has killed a step that ran under this lock. */
  get hasKilledStep(): boolean {
    return existsSync(join(this.folder, KILLED));
  }

  /**
   * Kills a step, and ends the processes of the steps so far before `leaseEnd`, a time from `performance.now`. Stops
   * looking for a step when `jobEnded` is aborted.
   */
  async run(leaseEnd: number, jobEnded: AbortSignal): Promise<void> {
    if (await this.tryKillStep()) {
      return this.endProcesses(leaseEnd);
    }

    // Earlier steps may have left processes running, which cannot wait for the next step.
    const earlier = this.endProcesses(leaseEnd);
    while (!jobEnded.aborted && !(await this.tryKillStep())) {
      await sleep(POLL_MS);
    }
    await earlier;
    await this.endProcesses(leaseEnd);
  }

  /** Returns false if a step that needs the lock can still start. */
  private async tryKillStep(): Promise<boolean> {
    const running = allProcesses().filter((it) => isStep(it, this.steps));
    // Order: check after the search. Otherwise, it could find the `failure()` step that follows another keeper's kill.
    if (this.hasKilledStep) {
      return true;
    }
    const results = await Promise.all(running.map((it) => this.tryKill(it)));
    return results.includes(true);
  }

  private async tryKill(step: Status): Promise<boolean> {
    if (!(await suspend(step))) {
      return false;
    }
    if (isPostStep(step.pid)) {
      send(step.pid, "SIGCONT");
      return true;
    }

    // Order: record the children while they still have their parent.
    this.killed.push(...this.withChildren([step], allProcesses()));
    this.markKilled(step);
    exportLoss(step);
    // A shell could trap any other signal, and exit with 0.
    send(step.pid, "SIGKILL");
    return true;
  }

  /** Tells the keepers of all the step's locks. In an outage, each of them would otherwise kill a step. */
  private markKilled({ pid }: Status): void {
    for (const lockId of [this.steps.lockId, ...lockIdsOf(pid)]) {
      try {
        writeFileSync(join(dirname(this.folder), lockId, KILLED), "");
      } catch {
        // That keeper has exited.
      }
    }
  }

  private endProcesses(leaseEnd: number): Promise<void> {
    const leftMs = leaseEnd - performance.now();
    const graceMs = Math.min(
      Math.max(leftMs / 2, leftMs - 1_000),
      GRACE_MAX_MS,
    );
    return endAll(() => this.findProcesses(), graceMs);
  }

  /** Returns the processes of the killed step and of earlier steps. Those of later steps must keep running. */
  private findProcesses(): Status[] {
    const leftovers = findLeftovers(this.steps).map(({ pid }) => pid);
    const processes = allProcesses();
    const wasKilled = ({ pid, startTicks }: Status): boolean =>
      this.killed.some((it) => it.pid === pid && it.startTicks === startTicks);

    const isInRunningStep = (status: Status): boolean => {
      if (isStep(status, this.steps)) {
        return !wasKilled(status);
      }
      const parent = processes.find(({ pid }) => pid === status.parent);
      return parent !== undefined && isInRunningStep(parent);
    };
    const roots = processes.filter(
      (status) =>
        wasKilled(status) ||
        (leftovers.includes(status.pid) && !isInRunningStep(status)),
    );
    return this.withChildren(roots, processes);
  }

  /** Adds the descendants that run in the foreground. This finds them regardless of their environment. */
  private withChildren(roots: Status[], processes: Status[]): Status[] {
    const family = new Set(roots);
    // The loop also visits the processes that it adds.
    for (const { pid } of family) {
      processes
        .filter((it) => it.parent === pid && !isInBackground(it, this.steps))
        .forEach((child) => family.add(child));
    }
    return [...family];
  }
}

/** Lets a rollback, which the failure of the suspended `step` is about to start, see that the lock is gone. */
function exportLoss(step: Status): void {
  const file = variableOf(step.pid, "GITHUB_ENV");
  try {
    if (file) {
      exportVariableOfStep(file, LOCK_LOST, "true");
    }
  } catch {
    // The file is in another container. The step has to be killed regardless.
  }
}

/** Suspends a process. Returns false if it has exited first or belongs to another user, so that its step can pass. */
async function suspend({ pid }: Status): Promise<boolean> {
  if (!send(pid, "SIGSTOP")) {
    return false;
  }
  const deadline = performance.now() + SUSPEND_MS;
  let status = statusOf(pid);
  while (status && !status.isSuspended && performance.now() < deadline) {
    await sleep(1);
    status = statusOf(pid);
  }
  return status !== undefined;
}
