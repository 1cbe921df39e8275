// Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.

import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const KEY = "jobs/daily";
const OWNER = "ann";
// Well above the longest step. After a crash, others wait for up to this time.
const TTL_SECONDS = 60;
const TEMPORARY_CODES = [
  grpc.status.UNAVAILABLE,
  grpc.status.DEADLINE_EXCEEDED,
  grpc.status.RESOURCE_EXHAUSTED,
];

let isStopping = false;

async function work(step, token) {
  console.log(`step ${step} with token ${token}`);
  execFileSync("sleep", ["1"]); // Your work. It may block.
}

/** Lets the present step end, because the lock must outlast the work. */
function requestStop() {
  isStopping = true;
}

function checkStop() {
  if (isStopping) throw new Error("stopped by a signal");
}

/** Returns one of the variables that `ticketlock join` writes. */
function variable(name) {
  return process.env[name]?.trim();
}

function connect(endpoint) {
  let credentials = grpc.credentials.createInsecure();
  if (endpoint.startsWith("https://")) {
    const ca = variable("TICKETLOCK_CA");
    credentials = grpc.credentials.createSsl(ca ? readFileSync(ca) : null);
  }
  const address = endpoint.replace(/^https?:\/\/|\/$/g, "");
  return new LockService(address, credentials);
}

/** Returns the access token, and a deadline for the connection and the whole call. */
function options() {
  const file = variable("TICKETLOCK_TOKEN_FILE");
  const secret = file
    ? readFileSync(file, "utf8")
    : variable("TICKETLOCK_TOKEN");
  const metadata = new grpc.Metadata();
  if (secret) metadata.set("authorization", `Bearer ${secret.trim()}`);
  return [metadata, { deadline: Date.now() + 4000 }];
}

/** Tries one server after the other for 30 s, and begins with the last good one. */
async function withRetries(call) {
  const giveUpAt = performance.now() + 30_000;
  for (;;) {
    const locks = connect(endpoints[0].trim());
    try {
      return await call(locks);
    } catch (error) {
      if (isFinal(error) || performance.now() > giveUpAt) throw error;
      console.error(`${endpoints[0]}: ${error.details}`);
    } finally {
      locks.close();
    }
    endpoints.push(endpoints.shift());
    await setTimeout(500);
  }
}

function isFromGrpc(error) {
  return error.metadata instanceof grpc.Metadata;
}

/** Returns true if no retry can cure an error. */
function isFinal(error) {
  if (!isFromGrpc(error)) return true;
  // An error without a reason comes from the network or a proxy.
  const isFromServer = error.metadata.get("ticketlock-reason").length > 0;
  return isFromServer && !TEMPORARY_CODES.includes(error.code);
}

/** Returns the fencing token, or null if the stream ends while the request waits. */
async function awaitGrant(locks, request) {
  const stream = locks.lock(request, ...options());
  // The stream also reports its cancellation, which must not end the process.
  stream.on("error", () => {});
  let isQueued = false;
  try {
    for await (const { granted, refused, lost } of stream) {
      if (granted) return granted.fencingToken;
      if (refused) throw new Error(`not acquired: ${refused.reason}`);
      if (lost) throw new Error("the lock was lost");
      isQueued = true;
    }
  } catch (error) {
    if (!isQueued || !isFromGrpc(error)) throw error;
  } finally {
    stream.cancel();
  }
  return null;
}

/** Confirms that the lock is still held, and starts a new lease. */
async function renew(token) {
  const request = { items: [{ key: KEY, fencingToken: token }] };
  const response = await withRetries((locks) =>
    promisify(locks.renew).call(locks, request, ...options()),
  );
  if (response.results[0].status !== "RENEW_STATUS_RENEWED") {
    throw new Error("the lock was lost");
  }
}

const api = protoLoader.loadSync("ticketlock/v1/service.proto", {
  includeDirs: ["../../../proto"],
  enums: String,
  longs: Number,
});
const { LockService } = grpc.loadPackageDefinition(api).ticketlock.v1;
const list = variable("TICKETLOCK_ENDPOINT") || "http://127.0.0.1:8476";
const endpoints = list.split(",");

// Write the fields in camelCase: proto-loader silently drops `on_disconnect`.
const request = {
  key: KEY,
  owner: OWNER,
  requestId: randomBytes(16), // A repeated request keeps its place or its lock.
  onDisconnect: "ON_DISCONNECT_GRACE", // Both outlive the stream.
  clientRenews: true, // The lock lasts until its lease ends.
  ttl: { seconds: TTL_SECONDS },
};
process.on("SIGTERM", requestStop);
process.once("SIGINT", requestStop); // A second Ctrl-C ends the program.
try {
  let token = null;
  while (token === null) {
    checkStop();
    token = await withRetries((locks) => awaitGrant(locks, request));
  }
  await renew(token); // The grant can be old if this process has stalled.
  for (const step of [1, 2, 3]) {
    checkStop();
    await work(step, token);
    await renew(token);
  }
} finally {
  // This releases the lock, or cancels the request if it still waits.
  const unlock = { key: KEY, owner: OWNER, requestId: request.requestId };
  await withRetries((locks) =>
    promisify(locks.unlock).call(locks, unlock, ...options()),
  );
}
// grpc-js never ends its handshake with a server that hangs, which would keep the process alive.
process.exit();
