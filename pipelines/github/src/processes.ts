// Reads and signals processes, and finds the runner among them. This needs the /proc of Linux.

import { readdirSync, readFileSync, readlinkSync } from "node:fs";

export const GITHUB_RUNNER = "Runner.Worker";
/** The names of the processes that run a whole job. */
const RUNNERS = [GITHUB_RUNNER, "act"];

export interface ProcessId {
  pid: number;
  /** Distinguishes processes that have had the same `pid`. */
  startTicks: number;
}

export interface Status extends ProcessId {
  name: string;
  parent: number;
  session: number;
  isSuspended: boolean;
  /** A bit mask, whose lowest bit stands for signal 1. */
  ignoredSignals: number;
}

export function findRunner(): ProcessId | undefined {
  return ancestry().find(({ name }) => RUNNERS.includes(name));
}

export function isAlive({ pid, startTicks }: ProcessId): boolean {
  return statusOf(pid)?.startTicks === startTicks;
}

export function allProcesses(): Status[] {
  const pids = readdirSync("/proc").map(Number).filter(Number.isInteger);
  return pids.flatMap((pid) => statusOf(pid) ?? []);
}

/** Returns false if the process has exited, or belongs to another user. The signal 0 only checks that. */
export function send(pid: number, signal: NodeJS.Signals | 0): boolean {
  try {
    return process.kill(pid, signal);
  } catch {
    return false;
  }
}

/** Returns the command line, starting with the program. It is empty while the process is loading a program. */
export function argumentsOf(pid: number): string[] {
  return readProcessFile(pid, "cmdline").split("\0").filter(Boolean);
}

/** Returns the `NAME=VALUE` entries of the environment with which the process was started. */
export function environmentOf(pid: number): string[] {
  return readProcessFile(pid, "environ").split("\0");
}

export function variableOf(pid: number, name: string): string | undefined {
  const entry = environmentOf(pid).find((it) => it.startsWith(`${name}=`));
  return entry?.slice(name.length + 1);
}

/** Returns the path of a process's working directory or stdin, or an empty string if it cannot be read. */
export function pathOf(pid: number, name: "cwd" | "fd/0"): string {
  try {
    return readlinkSync(`/proc/${pid}/${name}`);
  } catch {
    return "";
  }
}

/** Returns this process, its parent, and so on. */
export function ancestry(): Status[] {
  const processes = [];
  let status = statusOf(process.pid);
  while (status) {
    processes.push(status);
    status = statusOf(status.parent);
  }
  return processes;
}

/** Parses /proc/PID/stat, whose fields proc_pid_stat(5) describes. Returns `undefined` if the process has exited. */
export function statusOf(pid: number): Status | undefined {
  const match = /^\d+ \((.*)\) (.*)$/s.exec(readProcessFile(pid, "stat"));
  if (!match) {
    return undefined;
  }
  const [, name, rest] = match;
  const fields = rest.split(" ");
  const [state, parent, , session] = fields;
  if (state === "Z") {
    return undefined;
  }
  return {
    pid,
    name,
    parent: Number(parent),
    session: Number(session),
    isSuspended: state === "T",
    startTicks: Number(fields[19]),
    ignoredSignals: Number(fields[30]),
  };
}

/** Returns an empty text if the process has ended, or belongs to another user. */
function readProcessFile(pid: number, name: string): string {
  try {
    return readFileSync(`/proc/${pid}/${name}`, "utf8");
  } catch {
    return "";
  }
}
