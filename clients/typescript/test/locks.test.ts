// Goal: the API of locks keeps its promises with a real server, also under load and in a busy program.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";

import { Client, LockLost, type LockOptions } from "../dist/index.js";
import {
  BINARY,
  connect,
  lossOf,
  run,
  script,
  serve,
  start,
} from "./servers.js";

test("thousands of requests at once exceed the limits of a session without a failure", async (t) => {
  const { url } = await serve(t, [
    "--locks-per-connection-max=700",
    "--waiters-per-connection-max=100",
    "--request-bytes-max=2048",
  ]);
  const client = connect(t, url);
  const locks = await Promise.all(
    Array.from({ length: 3_000 }, (_, number) => client.lock(`key/${number}`)),
  );
  const infos = await Promise.all(
    locks.slice(0, 500).map(({ key }) => client.get(key)),
  );
  assert(infos.every(({ holders }) => holders.length === 1));
  let queued = 0;
  let unlocks: Promise<void>[] = [];
  const onQueued = (): void => {
    if (++queued === 250) {
      unlocks = locks.map((lock) => lock.unlock());
    }
  };
  const next = await Promise.all(
    locks.slice(0, 250).map(({ key }) => client.lock(key, { onQueued })),
  );
  assert.deepEqual(
    await Promise.all(next.map((lock) => lock.release())),
    Array(250).fill(true),
  );
  await Promise.all(unlocks);
});

test("a request that is too large fails alone", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const [held, large, small] = [
    await client.lock("held"),
    client.lock("k".repeat(100_000)),
    client.lock("small"),
  ];
  await assert.rejects(large, { reason: "MESSAGE_TOO_LARGE" });
  assert.deepEqual(
    [await (await small).release(), await held.release()],
    [true, true],
  );
});

test("renewals keep neither a detached lock nor a manual one", async (t) => {
  const { url } = await serve(t);
  const [client, other] = [connect(t, url), connect(t, url)];
  const kept = await Promise.all(
    ["a", "b", "c"].map((key) => client.lock(key, { ttlMs: 6_000 })),
  );
  await (await client.lock("detached", { ttlMs: 7_000 })).handOver();
  const manual = await client.lock("manual", {
    ttlMs: 7_000,
    autoRenew: false,
  });
  await Promise.all([other.lock("detached"), other.lock("manual")]);
  assert.deepEqual(
    [
      await lossOf(manual),
      await Promise.all(kept.map((lock) => lock.release())),
    ],
    ["EXPIRED", [true, true, true]],
  );
});

test("a program that is blocked for longer than all timeouts keeps its requests and its turn", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const held = await client.lock("k");
  const body = `
    const block = () => { console.log("blocked"); Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 6_000); };
    let others;
    const onQueued = () => { others ??= [client.tryLock("free"), client.get("k"), setImmediate(block)]; };
    // The grant of a job needs an acknowledgement.
    const lock = await client.lock("k", { recordRun: true, onQueued });
    console.log("granted", lock.fencingToken, (await Promise.all(others))[0].isHeld);
    await client.close();`;
  const busy = start(t, script(url, body));
  await busy.expect(/blocked/);
  const later = await client.lock("k", { onQueued: () => void held.unlock() });
  await later.unlock();
  const [, token] = await busy.expect(/granted (\d+) true/);
  assert(
    Number(token) < later.fencingToken,
    "the busy program has lost its turn",
  );
});

test("a program keeps its locks if each turn of its event loop takes a quarter of the lease", async (t) => {
  const body = `
    const lock = await client.lock("k", { ttlMs: 12_000 });
    for (let turn = 0; turn < 6; turn++) {
      // Unlike a timer, a new immediate never runs in the current turn.
      await new Promise((resolve) => setImmediate(resolve));
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3_000);
    }
    console.log("released", await lock.release());`;
  assert.equal(
    (
      await start(t, script((await serve(t)).url, body)).expect(
        /released (\w+)/,
      )
    )[1],
    "true",
  );
});

test("a program that has missed its grant queues again", async (t) => {
  const { url } = await serve(t);
  const holder = start(
    t,
    script(
      url,
      'await client.lock("k", { ttlMs: 4_000 }); console.log("held"); setInterval(() => {}, 1_000);',
    ),
  );
  await holder.expect(/held/);
  // The next process only gets the lock when the server has withdrawn the grant of this one.
  const [command, ...parameters] = script(
    url,
    'await client.withLock("k", () => {});',
  );
  const onQueued = (): void => {
    holder.process.kill("SIGKILL");
    execFileSync(command!, parameters);
  };
  assert(
    await (
      await connect(t, url).lock("k", {
        ttlMs: 5_000,
        recordRun: true,
        onQueued,
      })
    ).release(),
  );
});

test("close tells a holder before the next one starts, and a later unlock does nothing", async (t) => {
  const { url } = await serve(t);
  const [client, other] = [connect(t, url), connect(t, url)];
  const [lock, unwatched] = [
    await client.lock("k", { lockDelayMs: 60_000 }),
    await client.lock("unwatched"),
  ];
  const events: string[] = [];
  lock.signal.addEventListener("abort", () =>
    events.push(lock.signal.reason.reason),
  );
  await other
    .lock("k", { waitTimeoutMs: 30_000, onQueued: () => void client.close() })
    .then(() => events.push("next"));
  assert.deepEqual(
    [
      events,
      await lossOf(unwatched),
      await lock.unlock(),
      await lock.release(),
    ],
    [["CLOSED", "next"], "CLOSED", undefined, false],
  );
});

test("release returns false if another program has just freed the lock", async (t) => {
  const { url } = await serve(t);
  const lock = await connect(t, url).lock("k");
  const [command, ...parameters] = script(
    url,
    `await client.unlockToken("k", ${lock.fencingToken}); await client.lock("k");`,
  );
  // This blocks the event loop, so the client does not read the event before it sends its unlock.
  execFileSync(command!, parameters);
  assert.deepEqual(
    [await lock.release(), await lossOf(lock)],
    [false, "UNLOCKED"],
  );
});

test("withLock returns the result or the error of its work, and reports a loss", async (t) => {
  const client = connect(t, (await serve(t)).url);
  assert.equal(await client.withLock("k", (lock) => lock.isHeld), true);
  await assert.rejects(
    client.withLock("k", { waitTimeoutMs: 0 }, () =>
      Promise.reject(new RangeError()),
    ),
    RangeError,
  );
  await assert.rejects(
    client.withLock("k", { waitTimeoutMs: 0 }, (lock) =>
      client.unlockToken("k", lock.fencingToken),
    ),
    LockLost,
  );
});

test("withLock reports that close has released the lock during the work, also in a re-entry", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const loss = { name: "LockLost", reason: "CLOSED" };
  const enter = (): Promise<void> =>
    client.withLock("k", { reentrant: true }, () => client.close());
  let inner = Promise.resolve();
  await assert.rejects(
    client.withLock("k", () => (inner = enter()).catch(() => undefined)),
    loss,
  );
  await assert.rejects(inner, loss);
});

test("only the task that holds a lock enters it again, and the last callback releases it", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const options = { reentrant: true, waitTimeoutMs: 0 };
  let [enter, leave] = [(): void => {}, (): void => {}];
  const stranger = new Promise<void>((resolve) => (enter = resolve)).then(() =>
    client.withLock("k", options, () => {}),
  );
  const { inner, token } = await client.withLock(
    "k",
    options,
    async (outer) => {
      enter();
      await assert.rejects(stranger, { reason: "WOULD_WAIT" });
      const inner = client.withLock(
        "k",
        options,
        (lock) =>
          new Promise((resolve) => (leave = () => resolve(lock.fencingToken))),
      );
      return { inner, token: outer.fencingToken };
    },
  );
  assert.equal(await client.tryLock("k"), null);
  await assert.rejects(client.lock("k", { waitTimeoutMs: null as never }), {
    reason: "WOULD_WAIT",
  });
  leave();
  assert.equal(await inner, token);
  const upgrade = client.withLock("k", { ...options, shared: true }, () =>
    client.withLock("k", options, () => {}),
  );
  await assert.rejects(
    upgrade,
    /reentrant: lock k is already held in SHARED mode/,
  );
});

test("a re-entry needs the permits and the capacity of its lock", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const options = { reentrant: true, permits: 1, capacity: 3 };
  await client.withLock("k", options, async (outer) => {
    const enter = (changes: LockOptions): Promise<boolean> =>
      client.withLock(
        "k",
        { ...options, ...changes },
        (lock) => lock === outer,
      );
    await assert.rejects(
      enter({ permits: 2 }),
      /different values of permits or capacity/,
    );
    await assert.rejects(
      enter({ capacity: 4 }),
      /different values of permits or capacity/,
    );
    assert.deepEqual(
      [await enter({}), await enter({ permits: undefined })],
      [true, true],
    );
  });
});

test("a callback keeps the context and the options of its request", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const [storage, seen] = [new AsyncLocalStorage<string>(), [] as unknown[]];
  const held = await storage.run("connection", () => client.lock("k"));
  const record = (name: string) => (): void => {
    seen.push(name, storage.getStore());
    void held.unlock();
  };
  const options = { onQueued: record("first") };
  const next = storage.run("request", () => client.lock("k", options));
  options.onQueued = record("replaced");
  await next;
  assert.deepEqual(seen, ["first", "request"]);
});

test("a task that waits for its own lock gets a warning", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const warned = once(process, "warning");
  await assert.rejects(
    client.withLock("k", () => client.lock("k", { waitTimeoutMs: 1 })),
    { reason: "WAIT_TIMEOUT" },
  );
  assert.match(
    (await warned)[0].message,
    /waiting for lock k, which it already holds/,
  );
});

test("a key that would turn into another one is rejected, but an ID works", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const keyOf = (key: unknown) => client.run(key as string, (lock) => lock.key);
  for (const key of [["a", "b"], ["a"], new Set(["a"])]) {
    await assert.rejects(keyOf(key), /key: .*runMany/);
  }
  await assert.rejects(
    client.runMany([["a", "b"]] as never, () => {}),
    /key: /,
  );
  for (const key of [NaN, 2 ** 53, false, new Date(), new Error(), {}]) {
    await assert.rejects(keyOf(key), /key: expected a string/);
  }
  const ids = [7, 7n, { toString: () => "7" }];
  assert.deepEqual(await Promise.all(ids.map(keyOf)), ["7", "7", "7"]);
  assert.equal(await keyOf("a,b"), "a,b");
});

test("an unknown option is rejected with the name to use", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const cases: [object, RegExp][] = [
    [{ ttl: 5 }, /ttl: .*use ttlMs/],
    [{ max_hold_seconds: 5 }, /use maxHoldMs/],
    [{ onLost() {} }, /lock.signal/],
    [{ onec: "today" }, /onec: .*one of .*once/],
    [
      new (class {
        waitTimeout = 5;
      })(),
      /use waitTimeoutMs/,
    ],
    [AbortSignal.abort(), /pass { signal }/],
  ];
  for (const [options, message] of cases) {
    await assert.rejects(client.lock("k", options), message);
    await assert.rejects(
      client.run("k", options, () => {}),
      message,
    );
  }
  for (const options of [{ sucess: false }, new Error(), "failed"]) {
    const lock = await client.lock("k", { ttl: undefined } as never);
    await assert.rejects(lock.unlock(options as never), /success|options/);
  }
  assert.throws(
    () => new Client(null, { endpoint: url } as never),
    /first argument/,
  );
  assert.throws(
    () => new Client(url, { token_file: "t" } as never),
    /use tokenFile/,
  );
  assert.equal(
    new Client(url, { owner: "ann", ofSubclass: 1 } as never).owner,
    "ann",
  );
});

test("each odd value has an error that names its option", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const numbers = [NaN, -1, "soon", {}, true];
  const odd = {
    waitTimeoutMs: numbers,
    maxHoldMs: numbers,
    minHoldMs: [-1, "soon", {}, true],
    lockDelayMs: [-1, "soon", {}, true],
    ...Object.fromEntries(
      [
        "shared",
        "newest",
        "autoRenew",
        "onQueued",
        "onWaitDetails",
        "onContended",
        "onReleaseRequested",
      ].map((name) => [name, ["false", "exclusive"]]),
    ),
    ttlMs: [...numbers, Infinity],
    permits: [...numbers, 0.5],
    capacity: [...numbers, 2 ** 32],
    signal: [new AbortController()],
    metadata: ["text", new Map(), { nested: {} }],
    reentrant: [true],
  };
  for (const [name, values] of Object.entries(odd)) {
    for (const value of values) {
      await assert.rejects(
        client.lock("k", { [name]: value }),
        new RegExp(`: ${name}[:.]`),
      );
    }
  }
  await assert.rejects(
    client.lock(undefined as never),
    /key: expected a string/,
  );
  await assert.rejects(
    client.withLock("k", {} as never),
    /work: expected a function/,
  );
  await assert.rejects(client.renew("k", 1.5), /fencingToken: 1.5/);
  for (const name of [
    "owner",
    "timeoutMs",
    "token",
    "tokenFile",
    "ca",
    "cert",
    "certKey",
    "followPartitions",
  ]) {
    assert.throws(
      () => new Client(null, { [name]: {} }),
      new RegExp(`: ${name}: expected`),
    );
  }
  assert.throws(
    () => new Client({ owner: "ann" } as never),
    /endpoints: expected/,
  );
  const lenient = {
    waitTimeoutMs: Infinity,
    maxHoldMs: Infinity,
    ttlMs: "60000",
    metadata: { pid: 1 },
    minHoldMs: null,
  };
  assert((await client.lock("k", lenient as never)).validForMs > 30_000);
});

test("a program can pass null for the endpoints, and options with methods", async (t) => {
  process.env.TICKETLOCK_ENDPOINT = (await serve(t)).url;
  const client = new Client(null);
  delete process.env.TICKETLOCK_ENDPOINT;
  class Options implements LockOptions {
    constructor(private readonly held: { unlock(): Promise<void> }) {}

    onQueued(): void {
      void this.held.unlock();
    }
  }
  assert((await client.lock("k", new Options(await client.lock("k")))).isHeld);
  await client.close();
});

test("plain JavaScript can pass texts as flags, and the results of calculations", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const cases: [object, string][] = [
    [{ shared: "1" }, "SHARED"],
    [{ shared: "", autoRenew: "" }, "EXCLUSIVE"],
    [{ capacity: 2.5, permits: 2.5 }, "PERMITS"],
    [{ minHoldMs: NaN, lockDelayMs: NaN }, "EXCLUSIVE"],
  ];
  for (const [options, mode] of cases) {
    const lock = await client.lock("k", options);
    await lock.extend();
    const { holders } = await client.get("k");
    assert.equal(holders[0]?.mode, mode);
    await lock.unlock();
  }
});

test("the result of the work can serve as its success", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const cases: [unknown, string][] = [
    [{ success: 3 }, "SUCCESS"],
    [{ success: "report.pdf" }, "SUCCESS"],
    [{ success: ["match"] }, "SUCCESS"],
    [{ success: null }, "FAILURE"],
    [{ success: "" }, "FAILURE"],
    [true, "SUCCESS"],
  ];
  for (const [options, status] of cases) {
    const lock = await client.lock("k");
    await lock.unlock(options as never);
    const history = await run(BINARY, [
      "history",
      "k",
      "-o",
      "json",
      "--endpoint",
      url,
    ]);
    const [latest] = history.stdout.split("\n");
    assert.equal(JSON.parse(latest!).outcome.status, status);
  }
  for (const options of [
    false,
    { success: "false" },
    { success: "f" },
    { success: new Error() },
    { success: "None" },
    { success: Promise.resolve(false) },
  ]) {
    const lock = await client.lock("k");
    await assert.rejects(lock.unlock(options as never), TypeError);
  }
  for (const options of [true, { success: new Error() }, { success: {} }]) {
    const job = await client.lock("k", { once: "today" });
    await assert.rejects(job.unlock(options as never), TypeError);
  }
});
