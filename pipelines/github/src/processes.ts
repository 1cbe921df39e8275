// Finds the runner and the processes of steps. This needs the /proc of Linux.
//
// To cancel a step, the runner only signals its shell. The children of that shell run on until the end of the job, which is after the
// release of the lock. So the action has to end them itself.

import { existsSync, readdirSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

/** The variable by which the steps after the action inherit the ids of their locks, separated by commas. */
export const LOCK_IDS = "TICKETLOCK_ACTION_IDS";
/** The names of the processes that run a whole job. */
const RUNNERS = ["Runner.Worker", "act"];
/** The time between SIGTERM and SIGKILL. */
const GRACE_MS = 10_000;
const POLL_MS = 100;

export interface ProcessId {
  pid: number;
  /** Distinguishes processes that have had the same `pid`. */
  startTicks: string;
}

interface Status extends ProcessId {
  name: string;
  parent: number;
}

export function findRunner(): ProcessId | undefined {
  return ancestry().find(({ name }) => RUNNERS.includes(name));
}

export function isAlive({ pid, startTicks }: ProcessId): boolean {
  return statusOf(pid)?.startTicks === startTicks;
}

/** Ends the processes that steps have started under this lock. Returns false if this system cannot find them. */
export async function endSteps(lockId: string): Promise<boolean> {
  if (!existsSync("/proc/self/environ")) {
    return false;
  }
  // Only once, because a script can start further processes to clean up.
  signal(processesUnder(lockId), "SIGTERM");
  const killAt = performance.now() + GRACE_MS;
  for (;;) {
    await sleep(POLL_MS);
    const remaining = processesUnder(lockId);
    if (remaining.length === 0) {
      return true;
    }
    if (performance.now() >= killAt) {
      signal(remaining, "SIGKILL");
    }
  }
}

function processesUnder(lockId: string): number[] {
  // The post step has the variable, too.
  const own = ancestry().map(({ pid }) => pid);
  const pids = readdirSync("/proc").map(Number).filter(Number.isInteger);
  return pids.filter((pid) => !own.includes(pid) && isUnder(pid, lockId));
}

function isUnder(pid: number, lockId: string): boolean {
  const entries = readProcessFile(pid, "environ").split("\0");
  const valueOf = (name: string): string => {
    const entry = entries.find((entry) => entry.startsWith(`${name}=`));
    return entry?.slice(name.length + 1) ?? "";
  };
  // A step changes this variable for a process that has to outlive the job, and the runner then spares it.
  const trackingId = process.env.RUNNER_TRACKING_ID ?? "";
  return (
    valueOf(LOCK_IDS).split(",").includes(lockId) &&
    valueOf("RUNNER_TRACKING_ID") === trackingId
  );
}

function signal(pids: number[], name: NodeJS.Signals): void {
  for (const pid of pids) {
    try {
      process.kill(pid, name);
    } catch {
      // The process has just ended.
    }
  }
}

/** Returns this process, its parent, and so on. */
function ancestry(): Status[] {
  const processes = [];
  let status = statusOf(process.pid);
  while (status) {
    processes.push(status);
    status = statusOf(status.parent);
  }
  return processes;
}

/** Returns nothing if the process has ended. proc_pid_stat(5) describes the fields. */
function statusOf(pid: number): Status | undefined {
  const match = /^\d+ \((.*)\) (.*)$/s.exec(readProcessFile(pid, "stat"));
  if (!match) {
    return undefined;
  }
  const [, name, rest] = match;
  const fields = rest.split(" ");
  const [state, parent] = fields;
  if (state === "Z") {
    return undefined;
  }
  return { pid, name, parent: Number(parent), startTicks: fields[19] };
}

/** Returns an empty text if the process has ended, or belongs to another user. */
function readProcessFile(pid: number, name: string): string {
  try {
    return readFileSync(`/proc/${pid}/${name}`, "latin1");
  } catch {
    return "";
  }
}
