// The agent for `run`, `runMany` and `lead`, which the scenarios in tests/client_scenarios of the repository control.

import { AsyncLocalStorage } from "node:async_hooks";
import { EventEmitter, on } from "node:events";
import { createInterface } from "node:readline";

import { Client, WorkInterrupted, WorkUnconfirmed } from "../dist/index.js";

const DURATIONS = {
  ttl: "ttlMs",
  wait: "waitTimeoutMs",
  max_hold: "maxHoldMs",
};
const ORDERS = ["return", "fail", "abort", "succeed", "close_in"];

const client = new Client(undefined, {
  timeoutMs: Number(process.env.AGENT_TIMEOUT_MS ?? 30_000),
  observer: process.env.AGENT_OBSERVER === undefined ? undefined : observe,
});
const callName = new AsyncLocalStorage();
const callers = new Map();
/** The commands for running work. Each event has the name of a call. */
const orders = new EventEmitter();

class ApplicationError extends Error {}

const timestamp = () => (process.env.AGENT_TIMESTAMPS ? ` @${Date.now()}` : "");

function observe({
  kind,
  key,
  fencingToken,
  waitedMs,
  heldMs,
  result,
  blocker,
  metadata,
}) {
  const times = `waited=${Math.floor(waitedMs)} held=${Math.floor(heldMs)}`;
  const holder = blocker
    ? `${blocker.owner}/${blocker.metadata.trace ?? "-"}`
    : "-";
  console.log(
    `@${key} ${kind} call=${callName.getStore() ?? "-"} token=${fencingToken} ${times} result=${result || "-"} blocker=${holder}`,
  );
  if (kind === "waiting") {
    metadata.trace = `of-${key}`;
    metadata.label = "observer";
  }

  if (key.startsWith("large/") && kind === "waiting") {
    metadata.padding = "x".repeat(1024);
  } else if (key.startsWith("throw/")) {
    const error = new ApplicationError("a planned failure");
    if (kind === "waiting" || kind === "released") {
      throw error;
    }
    return Promise.reject(error);
  } else if (key.startsWith("block/") && kind === "granted") {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3_000);
  } else if (key.startsWith("hang/")) {
    return new Promise(() => undefined);
  }
}

function describeGrant({ key, fencingToken, lowestValid, previousOutcome }) {
  return `${key}=${fencingToken}/${lowestValid}/${previousOutcome.status.toLowerCase()}`;
}

function describeError(error) {
  if (error instanceof ApplicationError) {
    return "finished error";
  }
  if (error instanceof WorkUnconfirmed) {
    return "finished unconfirmed";
  }
  if (error instanceof WorkInterrupted) {
    return `interrupted ${error.reason} ${error.message}`;
  }
  const reason = error.name === "AbortError" ? "CANCELLED" : error.reason;
  return `not_begun ${reason ?? "INVALID"} ${error.message}`;
}

async function work(name, locks, signal) {
  signal.addEventListener("abort", () =>
    console.log(`${name} told${timestamp()}`),
  );
  console.log(
    `${name} began ${locks.map(describeGrant).join(" ")}${timestamp()}`,
  );
  try {
    for await (const [command] of on(orders, name)) {
      if (command.action === "return") {
        return;
      }
      if (command.action === "succeed") {
        return await locks[0].unlock({ success: true });
      }
      if (command.action === "fail") {
        throw new ApplicationError("the work has failed");
      }
      if (command.action === "abort") {
        AbortSignal.abort().throwIfAborted();
      }
      if (command.action === "close_in") {
        await client.close();
        console.log("closed");
        continue;
      }
      const error = await callAndReport(command);
      if (error && command.settings.has("escalate")) {
        throw error;
      }
    }
  } finally {
    console.log(`${name} leaving`);
  }
}

async function workInBlock(name, granted) {
  await using lock = await granted;
  await work(name, [lock], lock.signal);
}

function toOptions(name, settings) {
  const caller = new AbortController();
  callers.set(name, caller);
  if (settings.has("deadline")) {
    setTimeout(() => caller.abort(), Number(settings.get("deadline")));
  }

  const options = {
    signal: caller.signal,
    onQueued: (ahead) => console.log(`${name} queued ${ahead}`),
    once: settings.get("once"),
    sequence: settings.get("sequence"),
    shared: settings.has("shared"),
    reentrant: settings.has("reentrant"),
  };
  if (settings.has("label")) {
    options.metadata = { label: settings.get("label") };
  }
  for (const [setting, option] of Object.entries(DURATIONS)) {
    if (settings.has(setting)) {
      options[option] = Number(settings.get(setting));
    }
  }
  return options;
}

function call({ action, name, key, settings }) {
  const options = toOptions(name, settings);
  const via = settings.get("via");
  const chosen = via ? new Client(`http://${via}`) : client;
  if (action === "with") {
    return chosen.withLock(key, options, (lock) =>
      work(name, [lock], lock.signal),
    );
  }
  if (action === "using") {
    return workInBlock(name, chosen.lock(key, options));
  }
  if (action === "many") {
    const keys = key === "-" ? [] : key.split(",");
    return chosen.runMany(keys, options, (locks, signal) =>
      work(name, [...locks.values()], signal),
    );
  }
  return chosen[action](key, options, (lock, signal) =>
    work(name, [lock], signal),
  );
}

/** Prints the result of the call, and returns its error if it has one. */
async function callAndReport(command) {
  try {
    await callName.run(command.name, call, command);
    console.log(`${command.name} finished ok`);
  } catch (error) {
    console.log(`${command.name} ${describeError(error)}`);
    return error;
  }
}

async function onLine(line) {
  const [action, name, key, ...words] = line.split(" ");
  const settings = new Map(words.map((word) => word.split("=")));
  const command = { action, name, key, settings };
  if (action === "close") {
    await client.close();
    console.log("closed");
  } else if (action === "cancel") {
    callers.get(name).abort();
  } else if (ORDERS.includes(action)) {
    orders.emit(name, command);
  } else if (settings.has("inside")) {
    orders.emit(settings.get("inside"), command);
  } else {
    await callAndReport(command);
  }
}

createInterface(process.stdin)
  .on("line", onLine)
  .on("close", () => process.exit());
