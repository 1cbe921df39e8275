// Finds and ends the processes that the steps under a lock have left behind.
//
// To cancel a step or to enforce its timeout, the runner only signals its shell. The children of that shell run on
// until the end of the job, which is after the release of the lock. So the action has to end them itself. If the runner
// would spare them, the action tells them from services by how they were started. That never changes the job's result.

import { setTimeout as sleep } from "node:timers/promises";

import {
  allProcesses,
  ancestry,
  pathOf,
  statusOf,
  variableOf,
  type Status,
} from "./processes.js";

/** The variable by which the steps after the action inherit the ids of their locks, separated by commas. */
export const LOCK_IDS = "TICKETLOCK_ACTION_IDS";
/** At the end of the job, the runner kills the processes in which this variable still has the runner's value. */
const TRACKING_ID = "RUNNER_TRACKING_ID";
/** The time between SIGTERM and SIGKILL. */
const GRACE_MS = 10_000;
const POLL_MS = 100;
/** The masks of the signals that are ignored after `nohup` (SIGHUP), and after `&` (SIGINT and SIGQUIT). */
const BACKGROUND_MASKS = [0b001, 0b110];

/** What the steps under a lock have in common with the main step of the action. */
export interface Steps {
  lockId: string;
  startTicks: number;
  workspace: string;
  /** Missing if each step has a session of its own, as in a container. */
  session: number | undefined;
  /** False if the input of a step is /dev/null. */
  hasInput: boolean;
  /** The ignored signals that do not show that a process is in the background. */
  ignoredSignals: number;
}

export interface Leftover {
  pid: number;
  /** True if the runner would kill it at the end of the job. */
  isTracked: boolean;
  /** True if its step would have waited for it. */
  isInForeground: boolean;
}

/** Call this in the main step. Returns nothing if this system cannot find processes. */
export function describeSteps(lockId: string): Steps | undefined {
  const own = statusOf(process.pid);
  if (!own) {
    return undefined;
  }

  const hasInput = pathOf(own.pid, "fd/0") !== "/dev/null";
  // Node.js has reset the signals of this process.
  const inherited = statusOf(own.parent)?.ignoredSignals ?? 0;
  return {
    lockId,
    startTicks: own.startTicks,
    workspace: pathOf(own.pid, "cwd"),
    session: own.session === own.pid ? undefined : own.session,
    hasInput,
    // Without any sign of the background, each service would look like a step.
    ignoredSignals: hasInput ? inherited : 0,
  };
}

/** Returns the processes of the steps, except for services that are meant to outlive the job. */
export function findLeftovers(steps: Steps): Leftover[] {
  // The post step has the variables, too.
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

/** Ends processes until `find` returns none. */
export async function endAll(find: () => Leftover[]): Promise<void> {
  let remaining = find();
  // Only once, because a script can start further processes to clean up.
  signal(remaining, "SIGTERM");

  const killAt = performance.now() + GRACE_MS;
  while (remaining.length > 0) {
    await sleep(POLL_MS);
    remaining = find();
    if (performance.now() >= killAt) {
      signal(remaining, "SIGKILL");
    }
  }
}

/** Returns true if a step under the lock has started the process, and has not exempted it. */
function isMarked({ pid }: Status, { lockId }: Steps): boolean {
  const lockIds = variableOf(pid, LOCK_IDS)?.split(",") ?? [];
  return (
    lockIds.includes(lockId) &&
    variableOf(pid, TRACKING_ID) === process.env[TRACKING_ID]
  );
}

/** A process shows no variables after `env -i`, or if it has overwritten them with its title. */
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
function isInBackground(status: Status, steps: Steps): boolean {
  // In a container, the shell of a step leads a session, too, but its parent is outside.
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

function signal(leftovers: Leftover[], name: NodeJS.Signals): void {
  for (const { pid } of leftovers) {
    try {
      process.kill(pid, name);
    } catch {
      // The process has just ended.
    }
  }
}
