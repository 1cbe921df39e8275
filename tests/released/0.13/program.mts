// Uses the documented core API of the TypeScript client.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";

import { Client, type ClientOptions, type Lock, LockLost, type LockOptions, NotAcquired, TicketlockError, Unavailable } from "ticketlock";

const settings: ClientOptions = { owner: "ann", token: "any", ca: undefined, timeoutMs: 20_000 };
await using client = new Client([process.env.TICKETLOCK_ENDPOINT ?? ""], settings);
assert.equal(client.owner, "ann");
{
  await using lock: Lock = await client.lock("node", { ttlMs: 30_000, metadata: { a: "b" } });
  assert(lock.key === "node" && lock.isHeld && lock.fencingToken > 0);
  assert.equal(await client.tryLock("node"), null);
  await assert.rejects(client.lock("node", { waitTimeoutMs: 100 }), (error) => error instanceof NotAcquired && error.reason === "WAIT_TIMEOUT");
  const wait = new AbortController();
  const options: LockOptions = { signal: wait.signal, onQueued: (ahead: number) => ahead === 0 && wait.abort() };
  await assert.rejects(client.lock("node", options), { name: "AbortError" });
}
const released: Promise<void> = (await client.lock("node")).unlock({ success: false, note: "half done" });
await released;
const lock = await client.lock("node");
execFile(process.env.COMMAND ?? "", ["force-unlock", "node", `--token=${lock.fencingToken}`, "--reason=test"]);
await once(lock.signal, "abort");
const error: unknown = lock.signal.reason;
assert(error instanceof TicketlockError && error.reason === "REVOKED" && error.constructor !== Unavailable);
await assert.rejects(lock.unlock(), LockLost);
await client.close();
console.log("done");
