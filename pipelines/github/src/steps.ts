// Finds and terminates the processes that the steps under a lock have left behind.
//
// To cancel a step or enforce its timeout, the runner only signals the step's shell. That shell's children keep running
// until the job ends, which is after the lock is released, so the action has to terminate them itself. Among the
// processes that the runner would spare, the action distinguishes leftovers from services by how they were started.
// None of this changes the job's result.

import { setTimeout as sleep } from "node:timers/promises";

import {
  allProcesses,
  ancestry,
  argumentsOf,
  GITHUB_RUNNER,
  pathOf,
  send,
  statusOf,
  variableOf,
  type Status,
} from "./processes.js";

/**
 * The environment variable that marks the processes of later steps with the IDs of the locks they run under, separated
 * by commas.
 */
export const LOCK_IDS = "TICKETLOCK_ACTION_IDS";
/** At the end of the job, the runner kills the processes in which this variable still has the runner's value. */
const TRACKING_ID = "RUNNER_TRACKING_ID";
/** The time between SIGTERM and SIGKILL. */
const GRACE_MS = 10_000;
const POLL_MS = 50;
/** The masks of the signals that are ignored after `nohup` (SIGHUP), and after `&` (SIGINT and SIGQUIT). */
const BACKGROUND_MASKS = [0b001, 0b110];

/** Properties of the main step that later steps share, and by which their processes are recognized. */
export interface Steps {
  /** The name of the keeper's folder. */
  lockId: string;
  /** The parent of each step's process: the runner, or 0 in a container. */
  parent: number;
  startTicks: number;
  workspace: string;
  /** The POSIX session of the steps. Absent if each step has its own session, as in a container. */
  session: number | undefined;
  /** False if a step's stdin is /dev/null anyway, so that this does not indicate a background process. */
  hasInput: boolean;
  /** The mask of signals that every step ignores anyway, and that therefore do not indicate a background process. */
  ignoredSignals: number;
}

export interface Leftover {
  pid: number;
  /** True if the runner would kill it at the end of the job. */
  isTracked: boolean;
  /** True if its step would have waited for it. */
  isInForeground: boolean;
}

/** Records the properties of the main step, so call it there. Returns `undefined` on a system without /proc. */
export function describeSteps(lockId: string): Steps | undefined {
  const own = statusOf(process.pid);
  if (!own) {
    return undefined;
  }

  const hasInput = pathOf(own.pid, "fd/0") !== "/dev/null";
  // Read the parent's mask, because Node.js has reset this process's signal dispositions.
  const inherited = statusOf(own.parent)?.ignoredSignals ?? 0;
  return {
    lockId,
    parent: own.parent,
    startTicks: own.startTicks,
    workspace: pathOf(own.pid, "cwd"),
    session: own.session === own.pid ? undefined : own.session,
    hasInput,
    // If stdin cannot identify background processes, count all ignored signals, or every service would look like a
    // step.
    ignoredSignals: hasInput ? inherited : 0,
  };
}

/** Returns true for the process that the runner has started for a step under the lock. That is usually a shell. */
export function isStep(status: Status, steps: Steps): boolean {
  const { pid, parent, startTicks } = status;
  if (parent !== steps.parent) {
    return false;
  }
  // Order: read the arguments first. Until a new process has its own, it also lacks the step's environment.
  const command = argumentsOf(pid).join(" ");
  if (command === "" || command === argumentsOf(parent).join(" ")) {
    return false;
  }
  // GitHub's runner has a process for each job, whose children need no marker. Other runners share theirs.
  if (statusOf(parent)?.name === GITHUB_RUNNER) {
    return startTicks > steps.startTicks;
  }
  return (
    lockIdsOf(pid).includes(steps.lockId) || mayHaveLostMark(status, steps)
  );
}

/** Returns true if a step that started before the lock is still running, as one with `background: true` can be. */
export function hasEarlierStep({ parent, startTicks }: Steps): boolean {
  // A tick lasts 10 ms, so that step and the main step can start in the same one.
  return allProcesses().some(
    (it) =>
      it.parent === parent &&
      it.startTicks <= startTicks &&
      variableOf(it.pid, "GITHUB_ENV") !== undefined,
  );
}

export function lockIdsOf(pid: number): string[] {
  return variableOf(pid, LOCK_IDS)?.split(",") ?? [];
}

/** Returns the processes of the steps, except for services that are meant to outlive the job. */
export function findLeftovers(steps: Steps): Leftover[] {
  // Exclude this process and its ancestors, because the post step inherits the marker variables too.
  const own = ancestry().map(({ pid }) => pid);
  const candidates = allProcesses().filter(
    (status) =>
      !own.includes(status.pid) &&
      (isMarked(status, steps) || mayHaveLostMark(status, steps)),
  );

  function isInForeground(status: Status): boolean {
    if (isInBackground(status, steps)) {
      return false;
    }
    const parent = candidates.find(({ pid }) => pid === status.parent);
    return parent
      ? isInForeground(parent)
      : isMarked(status, steps) || isOrphan(status);
  }

  const isJobTracked = process.env[TRACKING_ID]?.startsWith("github_") ?? false;
  const leftovers = candidates.map((status) => ({
    pid: status.pid,
    isTracked: isJobTracked && isMarked(status, steps),
    isInForeground: isInForeground(status),
  }));
  return leftovers.filter((it) => it.isTracked || it.isInForeground);
}

/** Terminates processes until `find` returns none: first with SIGTERM, then with SIGKILL after the grace period. */
export async function endAll(
  find: () => { pid: number }[],
  graceMs = GRACE_MS,
): Promise<void> {
  const killAt = performance.now() + graceMs;
  const signalAll = (signal: NodeJS.Signals | 0): number[] => {
    const pids = new Set(find().map(({ pid }) => pid));
    return [...pids].filter((pid) => send(pid, signal));
  };

  // Send SIGTERM only once, so that it does not hit the processes that a script starts for its cleanup.
  let remaining = signalAll("SIGTERM");
  while (remaining.length > 0) {
    await sleep(POLL_MS);
    remaining = signalAll(performance.now() >= killAt ? "SIGKILL" : 0);
  }
}

/** Returns true if a step under the lock started the process, and did not exempt it by changing RUNNER_TRACKING_ID. */
function isMarked({ pid }: Status, { lockId }: Steps): boolean {
  return (
    lockIdsOf(pid).includes(lockId) &&
    variableOf(pid, TRACKING_ID) === process.env[TRACKING_ID]
  );
}

/**
 * Returns true if the process looks like a step's, but lacks both marker variables. That happens after `env -i`, or if
 * it has overwritten its environment with its process title.
 */
function mayHaveLostMark(
  { pid, session, startTicks }: Status,
  steps: Steps,
): boolean {
  return (
    session === steps.session &&
    startTicks > steps.startTicks &&
    `${pathOf(pid, "cwd")}/`.startsWith(`${steps.workspace}/`) &&
    variableOf(pid, LOCK_IDS) === undefined &&
    variableOf(pid, TRACKING_ID) === undefined
  );
}

function isOrphan({ parent, session }: Status): boolean {
  return parent === 1 || statusOf(parent)?.session !== session;
}

/** Returns true if the process was started with `&`, `nohup` or `setsid`, or has made itself a daemon. */
export function isInBackground(status: Status, steps: Steps): boolean {
  // In a container, a step's shell is a session leader too, but its parent is outside the container and appears as PID
  // 0.
  const isDaemon = status.session === status.pid && status.parent !== 0;
  const hasLeftSession =
    steps.session === undefined ? isDaemon : status.session !== steps.session;
  const hasLostInput =
    steps.hasInput && pathOf(status.pid, "fd/0") === "/dev/null";
  const ignored = status.ignoredSignals & ~steps.ignoredSignals;
  const ignoresTerminal = BACKGROUND_MASKS.some(
    (mask) => (ignored & mask) === mask,
  );
  return hasLeftSession || hasLostInput || ignoresTerminal;
}
