// The agent program of this client: tests/client_scenarios/agent.rs of the repository describes it.

import { setMaxListeners } from "node:events";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { inspect } from "node:util";

import { Client, LockLost, NotAcquired } from "../dist/index.js";

const client = new Client(undefined, {
  timeoutMs: Number(process.env.AGENT_TIMEOUT_MS ?? 30_000),
});
const locks = new Map();
const requests = new Map();
const ending = new AbortController();
setMaxListeners(0, ending.signal);

const timestamp = () => (process.env.AGENT_TIMESTAMPS ? ` @${Date.now()}` : "");

const camelCase = (name) =>
  name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());

function parseOption(name, [option, value]) {
  switch (option) {
    case "notify":
      return {
        onContended: (waiters) => console.log(`${name} contended ${waiters}`),
        onReleaseRequested: ({ message, withinMs }) =>
          console.log(
            `${name} asked ${message} ${Math.round(withinMs / 60_000)}`,
          ),
      };
    case "manual":
      return { autoRenew: false };
    case "permits":
      return {
        permits: Number(value.split("/")[0]),
        capacity: Number(value.split("/")[1]) || undefined,
      };
    case "once":
      return { once: value };
    case "sequence":
      return { sequence: Number(value) };
    case "record_run":
      return { recordRun: true };
    case "reenter":
    case "detach":
    case "via":
      return {};
    case "label":
      return { metadata: { label: value } };
    default:
      return value
        ? { [`${camelCase(option)}Ms`]: Number(value) }
        : { [option]: true };
  }
}

function parseSetting([setting, hex]) {
  const value = Buffer.from(hex, "hex").toString();
  switch (setting) {
    case "token_function":
      return ["tokenFunction", async () => value];
    case "own_tls":
      return ["tls", { ca: readFileSync(value) }];
    case "header": {
      // The name of a pseudo header begins with a colon.
      const colon = value.indexOf(":", 1);
      return ["headers", { [value.slice(0, colon)]: value.slice(colon + 1) }];
    }
    default:
      return [camelCase(setting), value];
  }
}

// Only the work of `withLock` can enter a lock again. That work never ends here, because a later command releases the lock.
function lockForReentry(chosen, key, options) {
  const { shared, permits, capacity } = options;
  const inner = { shared, permits, capacity, reentrant: true };
  return new Promise((resolve, reject) => {
    const work = (lock) => {
      resolve({
        lock,
        innerToken: chosen.withLock(
          key,
          inner,
          (entered) => entered.fencingToken,
        ),
      });
      return new Promise(() => undefined);
    };
    chosen.withLock(key, options, work).catch(reject);
  });
}

function clientFor(extras) {
  const via = extras.find((extra) => extra.startsWith("via="));
  return via ? new Client(via.replace("via=", "http://")) : client;
}

async function acquire(key, wait, options, extras) {
  const chosen = clientFor(extras);
  const waiting =
    wait === "-" ? options : { ...options, waitTimeoutMs: Number(wait) };
  if (extras.includes("reenter")) {
    return lockForReentry(chosen, key, waiting);
  }
  return {
    lock:
      wait === "0"
        ? await chosen.tryLock(key, options)
        : await chosen.lock(key, waiting),
  };
}

const actions = {
  async lock(name, key, ttl, wait, ...extras) {
    const { signal } = requests.get(name);
    const options = {
      ttlMs: Number(ttl),
      signal,
      onQueued: (ahead) => console.log(`${name} queued ${ahead}`),
    };
    Object.assign(
      options,
      ...extras.map((extra) => parseOption(name, extra.split("="))),
    );
    const { lock, innerToken } = await acquire(key, wait, options, extras);
    if (!lock) {
      return console.log(`${name} refused HELD`);
    }
    locks.set(name, lock);
    if (extras.includes("detach")) {
      return actions.detach(name);
    }
    lock.signal.addEventListener(
      "abort",
      () =>
        console.log(`${name} lost ${lock.signal.reason.reason}${timestamp()}`),
      { signal: ending.signal },
    );
    console.log(`${name} granted ${lock.fencingToken}${timestamp()}`);
    if (innerToken) {
      console.log(`${name} reentered ${await innerToken}`);
    }
  },
  async finish(name, outcome) {
    await locks.get(name).unlock({ success: outcome === "success" });
    console.log(`${name} unlocked`);
  },
  lease: async (name) =>
    console.log(`${name} lease ${Math.floor(locks.get(name).validForMs)}`),
  member: async (name) =>
    console.log(`${name} member ${locks.get(name).member}`),
  members: async (name) =>
    console.log(`${name} members ${locks.get(name).members.join(",")}`),
  async unlock(name, note) {
    await locks.get(name).unlock({ note });
    console.log(`${name} unlocked`);
  },
  release: async (name) =>
    console.log(`${name} released ${await locks.get(name).release()}`),
  async extend(name, ttl) {
    await locks.get(name).extend(Number(ttl));
    console.log(
      `${name} valid ${Math.floor(locks.get(name).validForMs / 1000)}`,
    );
  },
  detach: async (name) =>
    console.log(`${name} detached ${await locks.get(name).handOver()}`),
  renew: async (name, key, token, ttl) =>
    console.log(
      `${name} valid ${Math.floor((await client.renew(key, Number(token), Number(ttl))) / 1000)}`,
    ),
  unlock_token: async (name, key, token) =>
    console.log(
      `${name} released ${await client.unlockToken(key, Number(token), { success: true })}`,
    ),
  async get(name, key) {
    const { holders, waiters } = await client.get(key);
    console.log(
      `${name} state ${[holders, waiters].map((tickets) => tickets.map((it) => it.metadata.label ?? "?")).join("/")}`,
    );
  },
  slot: async (name) => console.log(`${name} slot ${locks.get(name).slot}`),
  async probe(name, endpoints, ...settings) {
    const entries = settings.map((it) => parseSetting(it.split("=")));
    const log = (value) =>
      console.error(inspect(value, { depth: null, showHidden: true }));
    try {
      const other = new Client(endpoints, Object.fromEntries(entries));
      log([JSON.stringify(other), other, await other.lock(name)]);
      await other.close();
      console.log(`${name} unlocked`);
    } catch (error) {
      log(error);
      throw error;
    }
  },
  async end(listeners) {
    process.stdin.unref();
    if (listeners !== "listening") {
      ending.abort();
    }
    console.log("ending");
  },
  held: async (name) => console.log(`${name} held ${locks.get(name).isHeld}`),
  cancel: async (name) => requests.get(name).abort(),
  async close() {
    await client.close();
    console.log("closed");
  },
};

function onError(name, error) {
  if (error.name === "AbortError") {
    console.log(`${name} cancelled`);
  } else if (error instanceof NotAcquired || error instanceof LockLost) {
    console.log(
      `${name} ${error instanceof LockLost ? "lost" : "refused"} ${error.reason}`,
    );
  } else {
    console.log(
      `${name} failed ${error} retry_after=${error.retryAfterMs ?? 0} field=${error.metadata?.field ?? ""}`,
    );
  }
}

createInterface(process.stdin)
  .on("line", (line) => {
    const [action, name, ...parameters] = line.split(" ");
    if (action === "lock") {
      requests.set(name, new AbortController());
    }
    actions[action](name, ...parameters).catch((error) => onError(name, error));
  })
  .on("close", () => process.exit());
