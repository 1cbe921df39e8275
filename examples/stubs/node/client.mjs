// Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const KEY = "jobs/daily";
// Well above the longest step. After a crash, others wait for up to this time.
const TTL_SECONDS = 60;
// Without pings, `acquire` would wait forever for a server that has gone silent.
const KEEPALIVE = {
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 10_000,
};

async function work(step, token) {
  console.log(`step ${step} with token ${token}`);
  execFileSync("sleep", ["1"]); // Your work. It may block.
}

/** Uses the variables that `ticketlock join` writes, or else a local server. */
function connect(LockService) {
  const endpoints =
    process.env.TICKETLOCK_ENDPOINT?.trim() || "http://127.0.0.1:8476";
  const [endpoint] = endpoints.split(",");
  let credentials = grpc.credentials.createInsecure();
  if (endpoint.startsWith("https://")) {
    const ca = process.env.TICKETLOCK_CA?.trim();
    credentials = grpc.credentials.createSsl(ca ? readFileSync(ca) : null);
  }
  const address = endpoint.replace(/^https?:\/\/|\/$/g, "");
  return new LockService(address, credentials, KEEPALIVE);
}

/** Returns the metadata with the access token, if there is one. */
function authorization() {
  const file = process.env.TICKETLOCK_TOKEN_FILE?.trim();
  const secret = file
    ? readFileSync(file, "utf8")
    : process.env.TICKETLOCK_TOKEN;
  const metadata = new grpc.Metadata();
  if (secret) metadata.set("authorization", `Bearer ${secret.trim()}`);
  return metadata;
}

/** Waits for the lock, and returns its fencing token. */
async function acquire(locks) {
  // grpc-js has no timeout for a connection on which the server never answers.
  await promisify(locks.waitForReady).call(locks, Date.now() + 20_000);

  // Write the fields in camelCase: proto-loader silently drops `on_disconnect`.
  const request = {
    key: KEY,
    owner: "ann",
    onDisconnect: "ON_DISCONNECT_LEASE", // The lock outlives the stream.
    ttl: { seconds: TTL_SECONDS },
  };
  const stream = locks.lock(request, authorization());
  // The stream also reports its cancellation, which must not end the process.
  stream.on("error", () => {});
  try {
    for await (const { granted, refused } of stream) {
      if (granted) return granted.fencingToken;
      if (refused) throw new Error(`not acquired: ${refused.reason}`);
    }
    throw new Error("not acquired: the stream has ended");
  } finally {
    stream.cancel();
  }
}

/** Confirms that the lock is still held, and starts a new lease. */
async function renew(locks, token) {
  const items = [{ key: KEY, fencingToken: token }];
  const response = await withRetries(locks.renew.bind(locks), { items });
  if (response.results[0].status !== "RENEW_STATUS_RENEWED") {
    throw new Error("the lock was lost");
  }
}

/** Tries a call for 30 s, because the connection can have broken during the work. */
async function withRetries(call, request) {
  const deadline = Date.now() + 30_000;
  for (;;) {
    try {
      const options = { deadline: Date.now() + 5000 };
      return await promisify(call)(request, authorization(), options);
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await setTimeout(500);
    }
  }
}

const api = protoLoader.loadSync("ticketlock/v1/service.proto", {
  includeDirs: ["../../../proto"],
  enums: String,
  longs: Number,
});
const { LockService } = grpc.loadPackageDefinition(api).ticketlock.v1;
const locks = connect(LockService);

const token = await acquire(locks);
try {
  await renew(locks, token); // The grant can be old if this process has stalled.
  for (const step of [1, 2, 3]) {
    await work(step, token);
    await renew(locks, token);
  }
} finally {
  const request = { key: KEY, fencingToken: token };
  await withRetries(locks.unlock.bind(locks), request);
}
