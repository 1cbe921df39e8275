// Runs code under a lock, without failover. docs/guides/stubs.md describes its limits.

import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const api = protoLoader.loadSync("ticketlock/v1/service.proto", {
  includeDirs: ["../../../proto"],
  enums: String,
  longs: Number,
});
const { LockService } = grpc.loadPackageDefinition(api).ticketlock.v1;

async function withLock(locks, key, work) {
  const events = locks.lock({ key, owner: "worker" });
  const { fencingToken } = await new Promise((resolve, reject) => {
    events.on("data", ({ granted }) => granted && resolve(granted)); // Keeps reading.
    events.on("error", reject);
    events.on("end", () => reject(new Error("the lock was not acquired")));
  });
  try {
    await work(fencingToken);
  } finally {
    const unlock = promisify(locks.unlock).call(locks, { key, fencingToken });
    const { result } = await unlock.finally(() => events.cancel());
    if (result !== "UNLOCK_RESULT_RELEASED")
      throw new Error("the lock was lost");
  }
}

const credentials = grpc.credentials.createInsecure();
const locks = new LockService("127.0.0.1:8476", credentials);
await withLock(locks, "jobs/daily", async (token) => {
  console.log(`working with token ${token}`);
});
