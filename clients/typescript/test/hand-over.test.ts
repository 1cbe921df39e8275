// Goal: once `handOver` has returned, the server knows of it, even if the program's event loop never runs again.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { BINARY, connect, run, script, serve, start } from "./servers.js";

const KEYS = ["a", "b", "c"];
const HAND_OVER = `const locks = await Promise.all(${JSON.stringify(KEYS)}.map((key) => client.lock(key)));
  const tokens = await Promise.all(locks.map((lock) => lock.handOver()));`;
/** What `ticketlock unlock` says only if the lock is still held. */
const WAS_HANDED_OVER = /unlocked without reporting an outcome/;

test("a handover counts if the program exits at once", async (t) => {
  const { url } = await serve(t);
  const body = `${HAND_OVER} console.log(tokens.join()); process.exit(0);`;
  const program = start(t, script(url, body));
  const exited = once(program.process, "exit");
  const [tokens] = await program.expect(/.+/);
  assert.deepEqual(await exited, [0, null]);

  for (const [index, token] of tokens.split(",").entries()) {
    const unlock = ["unlock", KEYS[index]!, "--token", token];
    const { stdout, stderr } = await run(BINARY, [
      ...unlock,
      "--endpoint",
      url,
    ]);
    assert.match(stdout + stderr, WAS_HANDED_OVER);
  }
});

test("a handover counts for a command that blocks the program", async (t) => {
  const { url } = await serve(t);
  const unlock = `import { execFileSync } from "node:child_process";
    for (const lock of locks) {
      const said = execFileSync("${BINARY}", ["unlock", lock.key, "--token", String(lock.fencingToken), "--endpoint", "${url}"]);
      if (!${WAS_HANDED_OVER}.test(said)) process.exit(1);
    }`;
  const program = start(t, script(url, HAND_OVER + unlock));
  assert.deepEqual(await once(program.process, "exit"), [0, null]);
});

test("a handover that no server acknowledges fails", async (t) => {
  const { url, process: server } = await serve(t);
  const lock = await connect(t, url, { timeoutMs: 500 }).lock("k");
  server.kill("SIGKILL");
  await once(server, "exit");
  await assert.rejects(lock.handOver(), {
    name: "Unavailable",
    message: /no server acknowledged the handover of k/,
  });
});
