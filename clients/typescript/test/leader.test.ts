// Goal: a leader keeps its process alive, reports what it survives, and ends if it cannot queue again.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import {
  BINARY,
  connect,
  reserveAddress,
  run,
  script,
  serve,
  start,
} from "./servers.js";

test("a leader keeps the process alive through an outage, its pauses and its work, and then lets it end", async (t) => {
  const address = await reserveAddress();
  const url = `http://${address}`;
  const body = `
    process.removeAllListeners("warning").on("warning", ({ message }) => console.log(message));
    let terms = 0;
    await client.lead("k", async (lock, signal) => {
      terms += 1;
      console.log("term", terms, lock.fencingToken);
      if (terms === 2) return;
      await new Promise((resolve) => signal.onabort = resolve);
      throw new Error("deposed");
    });`;
  const leader = start(t, script(url, body, "{ timeoutMs: 100 }"));
  const exited = once(leader.process, "exit");
  await leader.expect(/leader election for k: requeuing/);

  await serve(t, [], "memory:", address);
  const [line] = await leader.expect(/.+/);
  assert.match(line, /^term 1/, "an outage gets only one warning");
  await connect(t, url).unlockToken("k", Number(line.split(" ").at(-1)));
  await leader.expect(/another process released it.*deposed/);
  await leader.expect(/term 2/);
  assert.deepEqual(await exited, [0, null]);
});

test("a revoke reaches the work and the caller's own callback, and a cancellation ends the pause", async (t) => {
  const { url } = await serve(t);
  const stop = new AbortController();
  process.once("warning", () => stop.abort());
  const onReleaseRequested = t.mock.fn();
  const leading = connect(t, url).lead(
    "k",
    { signal: stop.signal, onReleaseRequested },
    async (_, signal) => {
      await Promise.all([
        once(signal, "abort"),
        run(BINARY, ["revoke", "k", "--reason=test", `--endpoint=${url}`]),
      ]);
      signal.throwIfAborted();
    },
  );
  await assert.rejects(leading, (error) => error === stop.signal.reason);
  assert.equal(onReleaseRequested.mock.callCount(), 1);
});

test("a leader refuses a limit for its wait, and does not repeat a re-entry", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const never = () => assert.fail();
  await assert.rejects(
    client.lead("k", { waitTimeoutMs: 0 } as never, never),
    /waitTimeoutMs: .*signal/,
  );
  const outer = client.withLock("k", () =>
    client.lead("k", { reentrant: true }, (lock, signal) =>
      Promise.all([
        once(signal, "abort"),
        client.unlockToken("k", lock.fencingToken),
      ]),
    ),
  );
  await assert.rejects(outer, { name: "WorkInterrupted", reason: "UNLOCKED" });
});

test("a revoke gets one warning, whether the work returns or is aborted", async (t) => {
  const { url } = await serve(t);
  const warn = t.mock.method(process, "emitWarning", () => {});
  let terms = 0;
  await connect(t, url).lead("k", async (_, signal) => {
    terms += 1;
    if (terms === 3) {
      return;
    }
    await Promise.all([
      once(signal, "abort"),
      run(BINARY, ["revoke", "k", "--reason=test", `--endpoint=${url}`]),
    ]);
    if (terms === 2) {
      await once(process, "never", { signal });
    }
  });
  assert.equal(warn.mock.callCount(), 2);
  for (const call of warn.mock.calls) {
    assert.match(
      String(call.arguments[0]),
      /for k: requeuing after .+ requested release of the lock: test$/,
    );
  }
});
