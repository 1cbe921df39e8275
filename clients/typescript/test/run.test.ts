// Goal: `run` keeps its promises in the cases that are special to Node.js: signals, a blocked event loop, and asynchronous contexts.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { execFileSync } from "node:child_process";
import { getEventListeners, once } from "node:events";
import { test } from "node:test";

import { LockLost, type Lock, type WorkInterrupted } from "../dist/index.js";
import { clock } from "../dist/clock.js";
import { Stalls } from "../dist/stalls.js";
import { BINARY, connect, lossOf, run, script, serve } from "./servers.js";

const STALLED = {
  reason: "EXPIRED",
  message: /this process stalled for at least [\d.]+ s/,
};

function block(milliseconds: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, milliseconds);
}

async function runWithGc(url: string, body: string): Promise<string> {
  const [node, ...parameters] = script(url, body);
  const { stdout } = await run(node!, ["--expose-gc", ...parameters]);
  return stdout.trim();
}

test("work may throw undefined or release its lock, and never begins within the call", async (t) => {
  const client = connect(t, (await serve(t)).url);
  await assert.rejects(
    client.run("k", () => Promise.reject(undefined)),
    (error) => error === undefined,
  );
  await client.run("k", async () => {
    const work = t.mock.fn();
    const reentry = client.run("k", { reentrant: true }, work);
    assert.equal(work.mock.callCount(), 0);
    await reentry;
  });
  await client.run("k", (lock) => lock.unlock({ note: "early" }));
  await assert.rejects(client.run("k", {} as never), /work: expected/);
});

test("a blocked event loop interrupts the work, and each form names the stall", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const job = { ttlMs: 2_000, once: "today" };
  const plain = await client.lock("plain", { ttlMs: 2_000 });
  const outer = client.withLock("outer", { ttlMs: 2_000 }, async () => {
    await assert.rejects(
      client.run("k", job, () => block(2_500)),
      { name: "WorkInterrupted", ...STALLED },
    );
    await assert.rejects(
      client.run("outer", { reentrant: true }, () => assert.fail()),
      { name: "LockLost", ...STALLED },
    );
  });
  await assert.rejects(outer, { name: "LockLost", ...STALLED });
  await lossOf(plain);
  await assert.rejects(plain.unlock(), STALLED);
  assert.equal(
    await client.run("k", { once: "today" }, () => "again"),
    "again",
  );
});

test("only a stall that covers much of a lease explains its end", () => {
  const stalls = new Stalls();
  stalls.expectTimer(1_000, 0);
  assert.equal(stalls.during({ start: 0, end: 3_000 }, 5_000), 4_000);
  stalls.expectTimer(6_000, 5_000);
  stalls.expectTimer(Infinity, 6_200);
  assert.equal(stalls.during({ start: 0, end: 3_000 }, 8_000), 4_000);
  assert.equal(stalls.during({ start: 5_000, end: 8_000 }, 8_000), undefined);
});

test("a loss that only the unlock reveals interrupts the work", async (t) => {
  const { url } = await serve(t);
  const evict = ({ key, fencingToken }: Lock) =>
    execFileSync(BINARY, [
      "force-unlock",
      key,
      `--token=${fencingToken}`,
      "--yes",
      "--reason=test",
      `--endpoint=${url}`,
    ]);
  await assert.rejects(
    connect(t, url).run("k", evict),
    ({ reason, cause }: WorkInterrupted) =>
      reason === "REVOKED" && cause instanceof LockLost,
  );
});

test("calls share one listener of a signal, and remove it", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const { signal } = new AbortController();
  const count = () => getEventListeners(signal, "abort").length;
  const calls = Array.from({ length: 50 }, () =>
    client.run("k", { signal }, count),
  );
  assert.deepEqual(await Promise.all(calls), Array(50).fill(1));
  await assert.rejects(client.run("", { signal }, count));
  await assert.rejects(client.run("k", { signal, ttlMs: -1 }, count));
  assert.equal(count(), 0);
});

test("neither a long-lived signal nor work that schedules its next run keeps earlier runs in memory", async (t) => {
  const body = `
    const { signal } = new AbortController();
    const references = [];
    await client.run("outer", { signal }, () => new Promise((resolve) => {
      const next = () => client.run("k", { signal }, (lock, stop) => {
        references.push(new WeakRef(lock), new WeakRef(stop));
        if (references.length < 400) return void setImmediate(next);
        gc();
        console.log(references.filter((reference) => reference.deref()).length);
        resolve();
      });
      next();
    }));`;
  const kept = await runWithGc((await serve(t)).url, body);
  assert(parseInt(kept) < 40, kept);
});

test("a timeout survives the garbage collector, and the process stays alive for it", async (t) => {
  const body = `
    setInterval(gc, 100).unref();
    const work = (lock, signal) => new Promise((resolve) => signal.onabort = () => resolve(signal.reason));
    const reason = await client.run("k", { signal: AbortSignal.timeout(700) }, work).catch((error) => error);
    console.log(reason.name);`;
  assert.equal(await runWithGc((await serve(t)).url, body), "TimeoutError");
});

test("enclosing work stops the calls of any client, but only while it runs", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const other = connect(t, url);
  const stop = new AbortController();
  let later: Promise<string> | undefined;
  const outer: Promise<void> = client.run(
    "k",
    { signal: stop.signal },
    async () => {
      const nested = other.run(
        "k",
        { onQueued: () => stop.abort("enough") },
        () => assert.fail(),
      );
      await assert.rejects(nested, { name: "AbortError", cause: "enough" });
      later = outer.then(() => other.run("k", () => "has run"));
    },
  );
  await outer;
  assert.equal(await later, "has run");
});

test("close keeps the lock of withLock until its callback and a re-entry by run have ended", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const other = connect(t, url);
  const outer = client.withLock("k", async () => {
    await client.run("k", { reentrant: true }, async (lock, signal) => {
      void client.close();
      assert(signal.aborted && lock.signal.aborted && lock.isHeld);
      assert.equal(await other.tryLock("k"), null);
    });
    await client.close();
    assert.equal(await other.tryLock("k"), null);
  });
  await assert.rejects(outer, { name: "LockLost", reason: "CLOSED" });
  assert(await other.tryLock("k"));
});

test("close releases a bare lock at once, and the job of withLock after its callback, without a success", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const other = connect(t, url);
  await client.lock("bare");
  const close = AsyncResource.bind(() => client.close());
  const job = client.withLock("k", { once: "today" }, async (lock) => {
    void close();
    assert(lock.signal.aborted && !lock.isHeld);
    await other.lock("bare");
    assert.equal(await other.tryLock("k"), null);
  });
  await assert.rejects(job, { name: "LockLost", reason: "CLOSED" });
  assert(await other.tryLock("k", { once: "today" }));
});

test("two callbacks of withLock that await close do not wait for each other", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const closeAfter = (key: string, ready: (lock: Lock) => unknown) =>
    client.withLock(key, async (lock) => {
      await ready(lock);
      await client.close();
    });
  const calls = [
    closeAfter("a", lossOf),
    closeAfter("b", () => client.get("a")),
  ];
  await Promise.all(
    calls.map((call) => assert.rejects(call, { reason: "CLOSED" })),
  );
  const other = connect(t, url);
  assert((await other.tryLock("a")) && (await other.tryLock("b")));
});

test("a task of a shared queue escapes the work that starts it with AsyncResource.bind", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const task = () => client.run("next", () => "has run");
  const bound = AsyncResource.bind(task);
  const stop = new AbortController();
  await client.run("k", { signal: stop.signal }, async () => {
    stop.abort();
    await assert.rejects(task(), /the enclosing callback was cancelled/);
    assert.equal(await bound(), "has run");
  });
});

test("a lock that is lost within its margin is given up when its last callback has ended", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const finish = new AbortController();
  let inner: Promise<unknown> | undefined;
  const outer = client.run("k", { ttlMs: 600_000 }, async (lock, signal) => {
    inner = client.withLock("k", { reentrant: true }, () =>
      once(finish.signal, "abort"),
    );
    // The session does this when a last-chance renewal times out.
    lock["connection"].session.expire(lock["ticket"], clock());
    lock["connection"].wake();
    await once(signal, "abort");
    await assert.rejects(lock.unlock(), LockLost);
  });
  await assert.rejects(outer, { name: "WorkInterrupted", reason: "EXPIRED" });
  assert.equal(await client.tryLock("k"), null);

  finish.abort();
  await assert.rejects(inner!, LockLost);
  const next = await client.lock("k", { waitTimeoutMs: 60_000 });
  assert(next.isHeld);
});

test("work that awaits close leaves its lock to the lease", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  await assert.rejects(
    client.run("k", () => client.close()),
    { name: "WorkInterrupted", reason: "CLOSED" },
  );
  assert.equal(await connect(t, url).tryLock("k"), null);
});

test("a cancellation ends the wait for an unlock, and an unconfirmed job keeps its value", async (t) => {
  const server = await serve(t);
  const client = connect(t, server.url, { timeoutMs: Infinity });
  const stop = new AbortController();
  const job = client.run(
    "k",
    { once: "today", signal: stop.signal },
    async () => {
      server.process.kill("SIGKILL");
      await once(server.process, "exit");
      setImmediate(() => stop.abort());
      return 7;
    },
  );
  await assert.rejects(job, {
    name: "WorkUnconfirmed",
    reason: "UNCONFIRMED",
    value: 7,
  });
});

test("a generator is refused, and the hint for timeoutMs names signal", async (t) => {
  const client = connect(t, (await serve(t)).url);
  for (const work of [function* () {}, async function* () {}.bind(null)]) {
    const refusal = /TypeError: work: .*generator/;
    await assert.rejects(client.run<unknown>("k", work), refusal);
    await assert.rejects(client.runMany<unknown>(["k"], work), refusal);
    await assert.rejects(client.lead<unknown>("k", work), refusal);
    await assert.rejects(client.withLock<unknown>("k", work), refusal);
  }
  await assert.rejects(
    client.run("k", { timeoutMs: 5 } as never, () => {}),
    /timeoutMs: .*signal/,
  );
});
