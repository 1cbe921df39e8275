// Runs code under a lock, using generated gRPC stubs. docs/guides/stubs.md explains the recipe.
//
// Copy everything above `main` into your application, point `includeDirs` at the .proto files, and call `withLock`.

import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { hostname } from "node:os";
import { addAbortSignal } from "node:stream";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const TTL_SECONDS = 60; // Well above the longest step. A crash blocks the key for this long.
const TEMPORARY = /UNAVAILABLE|DEADLINE_EXCEEDED|RESOURCE_EXHAUSTED|ABORTED/;

// Write fields in camelCase. Without `keepCase`, the loader silently drops `request_id` and other snake_case fields.
const api = protoLoader.loadSync("ticketlock/v1/service.proto", {
  includeDirs: ["../../../proto"],
  enums: String,
  longs: Number,
});
const { LockService } = grpc.loadPackageDefinition(api).ticketlock.v1;

/** The lock was lost, or no server confirmed it. */
class LockError extends Error {}

/** The work has not started, so the call is safe to retry. */
class NotAcquired extends LockError {}

/** The server has ended the request, so there is nothing to withdraw. */
class Refused extends LockError {}

/**
 * Waits up to `timeoutMs` for the lock, then returns `work(token, renew)`. Calls may run concurrently.
 *
 * `work` must await `renew` between its steps, and should stop if that returns an operator's revoke request.
 * To stop waiting early, abort `signal`. Waiters see `metadata`, such as a `traceparent`.
 */
async function withLock(key, work, options = {}) {
  const { timeoutMs = 90_000, signal, metadata } = options;
  const started = performance.now();
  const deadline = started + timeoutMs;
  const owner = `${hostname()}:${process.pid}`;
  // Never share a request ID between acquisitions: they would all get the same lock.
  const ids = { key, owner, requestId: randomBytes(16) };
  const wait = { fields: { ...ids, metadata }, deadline, signal, blocker: "" };
  let token;
  try {
    const send = (...rpc) => awaitGrant(wait, ...rpc);
    while (!token) token = await call(send, deadline, signal);
    if (performance.now() - started >= Math.min(1, TTL_SECONDS / 10) * 1000) {
      await renew(key, token, deadline, signal); // A late grant may be stale.
    }
    signal?.throwIfAborted();
  } catch (cause) {
    if (!(cause instanceof Refused)) {
      // If the cleanup takes longer, it continues in the background.
      await Promise.race([withdraw(ids).catch(() => {}), sleep(250)]);
    }
    const why = wait.blocker && ` (${wait.blocker})`;
    throw new NotAcquired(`not acquired: ${cause?.message}${why}`, { cause });
  }

  // With these fields, a retry gets RELEASED only if this unlock released the lock.
  const held = { key, fencingToken: token, unlockId: randomBytes(16) };
  let result;
  try {
    result = await work(token, () => renew(key, token));
  } catch (error) {
    await unlock(held).catch(() => {});
    throw error;
  }
  if ((await unlock(held)) !== "UNLOCK_RESULT_RELEASED") {
    throw new LockError("the lock was lost");
  }
  return result;
}

/** Returns the fencing token, or nothing if the stream ends while the request is queued. Updates `wait.blocker`. */
async function awaitGrant(wait, locks, ...options) {
  const { fields, deadline, signal } = wait;
  const request = {
    ...fields,
    onDisconnect: "ON_DISCONNECT_GRACE", // A resend keeps the queue position.
    clientRenews: true, // A held lock lasts until its lease expires.
    ttl: duration(TTL_SECONDS * 1000),
    waitTimeout: duration(deadline - performance.now() - 100),
  };
  const stream = locks.lock(request, ...options);
  // The stream also reports its cancellation as an error, which must not crash the process.
  stream.on("error", () => {});
  if (signal) addAbortSignal(signal, stream);
  let isQueued = false;
  try {
    for await (const { queued, granted, refused, lost } of stream) {
      if (queued?.holder) wait.blocker = describe({ holder: queued.holder });
      if (refused?.obstacle) wait.blocker = describe(refused.obstacle);
      if (granted || lost) wait.blocker = "";
      if (granted) return granted.fencingToken;
      if (refused) throw new Refused(refused.reason);
      if (lost) throw new LockError("the lock was lost");
      isQueued = true;
    }
  } catch (error) {
    if (!isQueued || error instanceof LockError) throw error;
  } finally {
    stream.cancel();
  }
}

/** Says what blocks a request. The server hides owners from clients that may not inspect the key. */
function describe({ holder, waiter, lockDelayLeft, operator }) {
  if (holder) {
    const text = `held by ${holder.owner || "another client"} with fencing token ${holder.fencingToken}`;
    const trace = holder.metadata?.traceparent ?? "";
    return /^[0-9a-f-]+$/.test(trace) ? `${text}; traceparent=${trace}` : text;
  }
  if (waiter) return `queued behind ${waiter.owner || "another client"}`;
  if (lockDelayLeft)
    return "blocked by an earlier lock's lock_delay or min_hold";
  return operator ? `${operator.by}: ${operator.message ?? ""}` : "";
}

async function renew(key, token, deadline, signal) {
  const request = { items: [{ key, fencingToken: token }] };
  const { results } = await call(unary("renew", request), deadline, signal);
  if (results[0].status !== "RENEW_STATUS_RENEWED") {
    throw new LockError("the lock was lost");
  }
  return results[0].revokeRequested;
}

async function unlock(request) {
  return (await call(unary("unlock", request))).result;
}

/** Cancels a request that may be queued, granted or still on its way. */
async function withdraw(ids) {
  // On a busy server, `Unlock` can overtake the request by seconds.
  for (const pauseMs of [0, 100, 4000]) {
    await sleep(pauseMs, undefined, { ref: false }); // Lets the process exit.
    if ((await unlock(ids)) !== "UNLOCK_RESULT_NOT_FOUND") return;
  }
}

const variable = (name) => process.env[name]?.trim();
const list = variable("TICKETLOCK_ENDPOINT") || "http://127.0.0.1:8476";
const endpoints = list.split(",");
const connections = []; // All lead to the first endpoint.

/** Tries the servers in turn until the deadline, but for at most 35 s. */
async function call(send, deadline = Infinity, signal) {
  deadline = Math.min(deadline, performance.now() + 35_000);
  for (;;) {
    signal?.throwIfAborted();
    // Proxies allow as few as 100 calls per connection. More would block `Unlock`.
    const connection = connections.find(({ calls }) => calls < 50) ?? connect();
    const sent = performance.now();
    const timeoutMs = Math.min(4000, deadline - sent);
    const options = [headers(), { deadline: Date.now() + timeoutMs }];
    let problem;
    connection.calls += 1;
    try {
      return await send(connection.locks, ...options);
    } catch (cause) {
      const isStatus = cause.metadata instanceof grpc.Metadata;
      if (!isStatus && cause.name !== "AbortError") throw cause;
      // An error without a reason comes from the network or a proxy.
      const hasReason = cause.metadata?.get("ticketlock-reason").length > 0;
      const isFinal = hasReason && !TEMPORARY.test(grpc.status[cause.code]);
      if (isFinal) throw new LockError(cause.details, { cause });

      problem = `${connection.endpoint}: ${cause.details ?? "no response"}`;
      if (signal?.aborted || performance.now() + 200 >= deadline) {
        // Spares the next call a silent server. A shorter attempt proves nothing.
        if (performance.now() - sent >= 500) moveOn(connection, problem);
        signal?.throwIfAborted();
        throw new LockError(problem, { cause });
      }
    } finally {
      connection.calls -= 1;
    }

    await sleep(200);
    moveOn(connection, problem);
  }
}

/** Switches to the next endpoint, unless another call already has. */
function moveOn(failed, problem) {
  if (!connections.includes(failed)) return;
  console.error(problem);
  for (const { locks } of connections.splice(0)) locks.close(); // Open calls finish.
  endpoints.push(endpoints.shift());
}

function connect() {
  const endpoint = endpoints[0].trim();
  let credentials = grpc.credentials.createInsecure();
  if (endpoint.startsWith("https://")) {
    const ca = variable("TICKETLOCK_CA");
    credentials = grpc.credentials.createSsl(ca ? readFileSync(ca) : null);
  }
  const address = endpoint.replace(/^https?:\/\/|\/$/g, "");
  // Without this option, all channels to an address share one TCP connection.
  const settings = { "grpc.use_local_subchannel_pool": 1 };
  const locks = new LockService(address, credentials, settings);
  connections.push({ endpoint, locks, calls: 0 });
  return connections.at(-1);
}

function headers() {
  let secret = variable("TICKETLOCK_TOKEN");
  const file = variable("TICKETLOCK_TOKEN_FILE");
  if (file) secret = readFileSync(file, "utf8").trim();
  const metadata = new grpc.Metadata();
  if (secret) metadata.set("authorization", `Bearer ${secret}`);
  return metadata;
}

function unary(method, request) {
  return (locks, ...options) =>
    promisify(locks[method]).call(locks, request, ...options);
}

function duration(milliseconds) {
  const whole = Math.floor(Math.min(Math.max(0, milliseconds), 1e12));
  return { seconds: Math.floor(whole / 1000), nanos: (whole % 1000) * 1e6 };
}

async function main() {
  // A signal lets the current step finish, because the lock must outlast the work.
  const stopping = new AbortController();
  const stop = () => stopping.abort(new Error("stopped by a signal"));
  process.on("SIGTERM", stop);
  process.once("SIGINT", stop); // A second Ctrl-C exits immediately.

  async function work(token, renew) {
    for (const step of [1, 2, 3]) {
      if (step > 1) {
        const revoke = await renew();
        if (revoke)
          throw new Error(`stopped for ${revoke.by}: ${revoke.reason}`);
        await setImmediate(); // Handles a signal that arrived during a blocking step.
        stopping.signal.throwIfAborted();
      }
      console.log(`step ${step} with token ${token}`);
      await sleep(1000); // Your work. It may block.
    }
  }

  await withLock("jobs/daily", work, { signal: stopping.signal });
  // grpc-js never abandons a handshake with a hung server, which would keep the process alive.
  process.exit();
}

await main();
