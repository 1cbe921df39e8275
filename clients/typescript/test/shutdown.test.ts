// Goal: a program that shuts down, or starts from a memory snapshot, neither shares a lock nor leaves it behind without a word.

import assert from "node:assert/strict";
import { test } from "node:test";

import { connect, run, serve } from "./servers.js";

const MODULE = new URL("../dist/index.js", import.meta.url).href;

/** Runs a program that has a `client`. `prelude` runs before the client's code is loaded. */
function runProgram(url: string, program: string, prelude = "") {
  const client = `const client = new (await import("${MODULE}")).Client("${url}", { owner: "copy" });`;
  const source = `${prelude}\n${client}\n${program}`;
  return run(process.execPath, ["--input-type=module", "--eval", source]);
}

test("close names the lock of an open block before the process exits", async (t) => {
  const { url } = await serve(t);
  const { stderr } = await runProgram(
    url,
    `process.once("SIGTERM", () => client.close().finally(() => process.exit()));
     await using lock = await client.lock("lifelong");
     process.kill(process.pid);
     await new Promise(() => setInterval(() => undefined, 1000));`,
  );
  assert.match(stderr, /TICKETLOCK_CLOSE.*lifelong.*Unlock it before/);
  assert.equal(await connect(t, url).tryLock("lifelong"), null);
});

test("close waits for a block that its caller has started", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const entered = Promise.withResolvers<void>();
  let hasLeft = false;
  const block = (async () => {
    await using lock = await client.lock("k");
    entered.resolve();
    await new Promise((resolve) => (lock.signal.onabort = resolve));
    await client.get("k");
    hasLeft = true;
  })();
  await entered.promise;
  await client.close();
  assert(hasLeft);
  await block;
});

test("copies of a snapshot exclude each other", async (t) => {
  const { url } = await serve(t);
  const sameRandomBytes = `
    import crypto from "node:crypto";
    import { syncBuiltinESMExports } from "node:module";
    crypto.randomBytes = (count) => Buffer.alloc(count, 7);
    syncBuiltinESMExports();`;
  const program = `console.log(Boolean(await client.tryLock("k")));`;
  for (const isGranted of [true, false]) {
    const { stdout } = await runProgram(url, program, sameRandomBytes);
    assert.equal(stdout, `${isGranted}\n`);
  }
});
