// Interrupts the job when its lock is lost.
//
// An action cannot cancel its job. It can only make a step fail, after which the runner skips all steps except for
// `failure()`, `always()` and post steps. So the running steps are killed, or else the next one.
//
// But the runner ignores the failure of a step with `background: true` until the job waits for that step, and it defers
// the step's variables in the same way. So each killed step exports LOCK_LOST, and new steps are killed until one has
// that variable, which shows that the runner has seen a failure.

import { existsSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { isPostStep } from "./manifest.js";
import {
  allProcesses,
  argumentsOf,
  send,
  statusOf,
  variableOf,
  type Status,
} from "./processes.js";
import { exportVariableOfStep } from "./runner.js";
import {
  endAll,
  findLeftovers,
  hasEarlierStep,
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
/** This file in a keeper's folder says that a killed step could not export LOCK_LOST, so later steps will lack it. */
const NOT_EXPORTED = "loss-not-exported";
/** The variable that tells later steps about the loss. The action cannot change its outputs after its main step. */
const LOCK_LOST = "TICKETLOCK_LOCK_LOST";

export class Interruption {
  /** The steps that this keeper has killed, and the processes that they were waiting for. */
  private readonly killed: Status[] = [];
  /** True if a step from before the lock was still running at the loss, so that the job can be waiting for it. */
  private hadEarlierStep = false;
  /** True once no step that needs the lock can start any more. */
  private isJobStopped = false;

  constructor(
    private readonly steps: Steps,
    private readonly folder: string,
  ) {}

  /** Whether this keeper, or that of another lock in the job, has killed a step that ran under this lock. */
  get hasKilledStep(): boolean {
    return this.hasMark(KILLED);
  }

  /**
   * Kills steps, and ends the processes of the steps so far before `leaseEnd`, a time from `performance.now`. Stops
   * looking for steps when `jobEnded` is aborted.
   */
  async run(leaseEnd: number, jobEnded: AbortSignal): Promise<void> {
    this.hadEarlierStep = hasEarlierStep(this.steps);
    await this.killSteps();
    // Even if no step was running, earlier ones may have left processes that cannot wait for the next step.
    let ended = this.endProcesses(leaseEnd);

    while (!this.isJobStopped && !jobEnded.aborted) {
      await sleep(POLL_MS);
      if (await this.killSteps()) {
        ended = ended.then(() => this.endProcesses(leaseEnd));
      }
    }
    await ended;
  }

  /** Kills the running steps that need the lock, and returns true if there were any. */
  private async killSteps(): Promise<boolean> {
    const running = allProcesses().filter(
      (it) => isStep(it, this.steps) && !this.wasKilled(it),
    );
    // Order: read the marks after the search, which can find the `failure()` step that follows another keeper's kill.
    const followsKill = this.hasKilledStep;
    if (this.hasMark(NOT_EXPORTED)) {
      this.isJobStopped = true;
      return false;
    }
    const results = await Promise.all(
      running.map((it) => this.tryKill(it, followsKill)),
    );
    return results.includes(true);
  }

  private async tryKill(step: Status, followsKill: boolean): Promise<boolean> {
    if (!(await suspend(step))) {
      return false;
    }
    const file = variableOf(step.pid, "GITHUB_ENV");
    // Order: check this after reading the variable, which vanishes when another keeper kills the step.
    if (argumentsOf(step.pid).length === 0) {
      send(step.pid, "SIGCONT");
      return false;
    }

    // Before the first kill, the variable can only be about a lock that the job lost before it acquired this one.
    const knowsOfLoss = followsKill && !!variableOf(step.pid, LOCK_LOST);
    // A process without a step's variables can be a `failure()` step that has cleared them, or a helper of the runner,
    // such as `docker pull`. Assume so unless the job can have been waiting for a step that was not killed.
    const mayKnowOfLoss = followsKill && !file && !this.hadEarlierStep;
    if (knowsOfLoss || mayKnowOfLoss || isPostStep(step.pid)) {
      this.isJobStopped = true;
      send(step.pid, "SIGCONT");
      return false;
    }

    // Order: record the children while they still have their parent.
    this.killed.push(...this.withChildren([step], allProcesses()));
    if (!exportLoss(file)) {
      this.mark(step, NOT_EXPORTED);
    }
    this.mark(step, KILLED);
    // A shell could trap any other signal, and exit with 0.
    send(step.pid, "SIGKILL");
    return true;
  }

  private wasKilled({ pid, startTicks }: Status): boolean {
    return this.killed.some(
      (it) => it.pid === pid && it.startTicks === startTicks,
    );
  }

  /** Tells the keepers of all the step's locks. In an outage, each of them would otherwise kill a step. */
  private mark({ pid }: Status, name: string): void {
    for (const lockId of [this.steps.lockId, ...lockIdsOf(pid)]) {
      try {
        writeFileSync(join(dirname(this.folder), lockId, name), "");
      } catch {
        // That keeper has exited.
      }
    }
  }

  private hasMark(name: string): boolean {
    return existsSync(join(this.folder, name));
  }

  private endProcesses(leaseEnd: number): Promise<void> {
    const leftMs = leaseEnd - performance.now();
    const graceMs = Math.min(
      Math.max(leftMs / 2, leftMs - 1_000),
      GRACE_MAX_MS,
    );
    return endAll(() => this.findProcesses(), graceMs);
  }

  /** Returns the processes of the killed steps and of earlier steps. Those of later steps must keep running. */
  private findProcesses(): Status[] {
    const leftovers = findLeftovers(this.steps).map(({ pid }) => pid);
    const processes = allProcesses();

    const isInRunningStep = (status: Status): boolean => {
      if (isStep(status, this.steps)) {
        return !this.wasKilled(status);
      }
      const parent = processes.find(({ pid }) => pid === status.parent);
      return parent !== undefined && isInRunningStep(parent);
    };
    const roots = processes.filter(
      (status) =>
        this.wasKilled(status) ||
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

/**
 * Lets a rollback, which the failure of a step is about to start, see that the lock is gone. `file` is that step's
 * GITHUB_ENV. Returns false if the step has none, or if it is in another container.
 */
function exportLoss(file: string | undefined): boolean {
  if (!file) {
    return false;
  }
  try {
    exportVariableOfStep(file, LOCK_LOST, "true");
    return true;
  } catch {
    return false;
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
