// Goal: a task can hold many keys, and its requests name those that it holds without being refused for it.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import type { Lock } from "../dist/index.js";
import type { Ticket } from "../dist/ticket.js";
import { connect, serve } from "./servers.js";

/** The server has no call that returns this list. */
function enclosingOf(lock: Lock): string[] | undefined {
  const ticket: Ticket = lock["ticket"];
  return ticket.request.message.enclosing?.keys;
}

function numberedKeys(count: number, length: number): string[] {
  return Array.from({ length: count }, (_, number) =>
    String(number).padStart(length, "0"),
  );
}

test("the map has each key once, in the order of UTF-8, and a string is no list", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const keys = Object.freeze(["😀", "～", "a", "a"]);
  assert.deepEqual(await client.runMany(keys, (locks) => [...locks.keys()]), [
    "a",
    "～",
    "😀",
  ]);
  await assert.rejects(
    client.runMany("ab" as never, () => assert.fail()),
    /keys: expected an array/,
  );
  await assert.rejects(
    client.runMany(new Set(), () => assert.fail()),
    { reason: "INVALID_KEY" },
  );
});

test("after the loss of one key, the others do not record the job as done", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const job = { once: "today" };
  const interrupted = client.runMany(["a", "b"], job, (locks, signal) =>
    Promise.all([
      once(signal, "abort"),
      client.unlockToken("a", locks.get("a")!.fencingToken, { success: false }),
    ]),
  );
  await assert.rejects(interrupted, { name: "WorkInterrupted" });
  assert.equal(await client.runMany(["a", "b"], job, ({ size }) => size), 2);
});

test("a request that can wait names the keys that its task still holds through the same client", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  await client.withLock("outer", () =>
    client.runMany(["a", "b"], async (locks) => {
      assert.deepEqual(enclosingOf(locks.get("b")!), ["outer", "a"]);
      await locks.get("a")!.unlock();
      assert.deepEqual(enclosingOf(await client.lock("c")), ["outer", "b"]);
      assert.equal(enclosingOf((await client.tryLock("d"))!), undefined);
      assert.equal(await connect(t, url).run("e", enclosingOf), undefined);
    }),
  );
});

test("a request names at most the last 100 keys and 6 KiB", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const nested = () => client.withLock("inner", enclosingOf);
  const short = numberedKeys(120, 3);
  assert.deepEqual(await client.runMany(short, nested), short.slice(-100));
  const long = numberedKeys(40, 200);
  assert.deepEqual(await client.runMany(long, nested), long.slice(-30));
});

test("a server that only accepts small messages grants nested requests", async (t) => {
  const { url } = await serve(t, ["--request-bytes-max=2048"]);
  const keys = numberedKeys(40, 200);
  assert.equal(await connect(t, url).runMany(keys, ({ size }) => size), 40);
});

test("a lock and its re-entry show the facts of the grant", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const writer = await client.lock("k");
  assert.deepEqual(writer.previousOutcome, { status: "UNSPECIFIED", note: "" });
  const onQueued = () => void writer.unlock({ success: false, note: "half" });
  const reader = await client.lock("k", { shared: true, onQueued });
  assert.deepEqual(reader.previousOutcome, { status: "FAILURE", note: "half" });
  const options = { shared: true, reentrant: true };
  const lowest = await client.run("k", options, () =>
    client.run("k", options, (lock) => lock.lowestValid),
  );
  assert.equal(lowest, reader.fencingToken);
});

test("the error of a later key names that key, or its loss", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const never = () => assert.fail();
  await assert.rejects(
    client.runMany(["a", "b".repeat(2000)], never),
    /INVALID_KEY.*key "b{200}"/,
  );
  const outer = client.runMany(["j", "k"], async (locks, signal) => {
    const lock = locks.get("k")!;
    await Promise.all([
      once(signal, "abort"),
      client.unlockToken("k", lock.fencingToken),
    ]);
    await client.runMany(["a", "k"], { reentrant: true }, never);
  });
  await assert.rejects(outer, /callback for lock j .*for key "k"/);
  await assert.rejects(
    outer,
    ({ cause }: Error) => (cause as Error).name === "LockLost",
  );
});
