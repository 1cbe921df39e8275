// Goal: errors name the holder, and the observer sees each request's events in its caller's context without affecting the lock.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { inspect } from "node:util";

import {
  Client,
  type Lock,
  type NotAcquired,
  type Observation,
} from "../dist/index.js";
import { connect, lossOf, run, serve } from "./servers.js";

interface Scene {
  client: Client;
  /** A client without an observer. */
  other: Client;
  events: Observation[];
  /** Returns the events since the last call, each as its key, kind, result and blocker. */
  told(): string[];
}

async function setUp(
  t: TestContext,
  act: (event: Observation) => unknown = () => undefined,
  flags: string[] = [],
): Promise<Scene> {
  const { url } = await serve(t, flags);
  const events: Observation[] = [];
  const observer = (event: Observation): unknown => {
    events.push(event);
    return act(event);
  };
  const describe = ({ key, kind, result, blocker }: Observation): string =>
    [key, kind, result, blocker?.owner].filter(Boolean).join(" ");
  return {
    client: connect(t, url, { observer }),
    other: connect(t, url, { owner: "other" }),
    events,
    told: () => events.splice(0).map(describe),
  };
}

function cycle(key: string, end = "released SUCCESS"): string[] {
  return [`${key} waiting`, `${key} granted`, `${key} ${end}`];
}

async function metadataOf(client: Client, key: string): Promise<unknown> {
  return (await client.get(key)).holders[0]!.metadata;
}

test("a refusal names the holder, and keeps its command out of logs", async (t) => {
  const { client, other } = await setUp(t);
  const metadata = { trace: "abc", note: "a\nb", command: "deploy secret" };
  const { fencingToken } = await other.lock("k", { metadata });
  const held = String.raw`held by other for [\d.]+m?s with fencing token ${fencingToken} \(note=a\\u000ab, trace=abc\)$`;
  for (const waitTimeoutMs of [0, 50]) {
    const refusal = client.lock("k", { waitTimeoutMs });
    await assert.rejects(refusal, (error: NotAcquired) => {
      assert.match(error.message, new RegExp(`: lock k .*: ${held}`));
      assert.deepEqual(error.holder?.metadata, metadata);
      assert(error.holder!.heldMs >= waitTimeoutMs / 2);
      assert.doesNotMatch(inspect(error) + JSON.stringify(error), /secret/);
      return true;
    });
  }
});

test("each way to acquire a lock reports in its caller's context", async (t) => {
  const context = new AsyncLocalStorage<string>();
  const contexts = new Set<string | undefined>();
  const { client, told } = await setUp(t, () =>
    contexts.add(context.getStore()),
  );
  const unlockTwice = async (lock: Lock | null): Promise<void> => {
    await Promise.all([lock!.unlock(), lock!.unlock({ success: false })]);
  };
  const forms: Record<string, () => Promise<unknown>> = {
    lock: () => client.lock("k").then(unlockTwice),
    tryLock: () => client.tryLock("k").then(unlockTwice),
    withLock: () => client.withLock("k", () => undefined),
    run: () => client.run("k", () => undefined),
    early: () => client.run("k", (lock) => lock.unlock()),
    runMany: () => client.runMany(["k"], () => undefined),
    lead: () => client.lead("k", () => undefined),
    reentries: () =>
      client.run("k", { reentrant: true }, async () => {
        await client.run("k", { reentrant: true }, () => undefined);
        await client.withLock("k", { reentrant: true }, () => undefined);
      }),
  };
  for (const [name, form] of Object.entries(forms)) {
    contexts.clear();
    await context.run(name, form);
    assert.deepEqual([told(), [...contexts]], [cycle("k"), [name]]);
  }
});

test("the last event says how the hold ended", async (t) => {
  const { client, other, told } = await setUp(t);
  await assert.rejects(client.run("k", () => assert.fail()));
  assert.deepEqual(told(), cycle("k", "released FAILURE"));

  await (await client.lock("k"))[Symbol.asyncDispose]();
  assert.deepEqual(told(), cycle("k", "released UNSPECIFIED"));

  const handedOver = await client.lock("k");
  await client.unlockToken("k", await handedOver.handOver());
  await handedOver.unlock();
  assert.deepEqual(told(), ["k waiting", "k granted"]);

  const interrupted = client.run("k", async (lock) => {
    const reentry = client.withLock("k", { reentrant: true }, async () => {
      await other.unlockToken("k", lock.fencingToken);
      await lossOf(lock);
    });
    await assert.rejects(reentry, { reason: "UNLOCKED" });
    assert.deepEqual(told(), ["k waiting", "k granted"]);
  });
  await assert.rejects(interrupted, { reason: "UNLOCKED" });
  assert.deepEqual(told(), ["k lost UNLOCKED"]);
});

test("a grant has its blocker, token and durations", async (t) => {
  const { client, other, events } = await setUp(t);
  const first = await other.lock("k", { metadata: { trace: "abc" } });
  const onQueued = () => void sleep(100).then(() => first.unlock());
  const token = await client.run("k", { onQueued }, (lock) =>
    sleep(100, lock.fencingToken),
  );
  const [, granted, released] = events as [
    Observation,
    Observation,
    Observation,
  ];
  assert.deepEqual(granted.blocker?.metadata, { trace: "abc" });
  assert.deepEqual(
    [granted.fencingToken, released.fencingToken],
    [token, token],
  );
  assert.equal(released.waitedMs, granted.waitedMs);
  assert(granted.waitedMs >= 90 && released.heldMs >= 90, inspect(released));
});

test("each failed wait is one refusal, and an abort keeps its reason", async (t) => {
  const { client, other, told } = await setUp(t);
  await other.lock("k");
  assert.equal(await client.tryLock("k"), null);
  assert.deepEqual(told(), ["k waiting", "k refused WOULD_WAIT other"]);

  const timeout = AbortSignal.timeout(1);
  await Promise.all([once(timeout, "abort"), sleep(10)]);
  for (const [reason, result] of [
    ["shutdown", "CANCELLED"],
    [timeout.reason, "WAIT_TIMEOUT"],
  ]) {
    for (const form of ["run", "withLock"] as const) {
      const caller = new AbortController();
      const options = {
        signal: caller.signal,
        onQueued: () => caller.abort(reason),
      };
      await assert.rejects(
        (client[form] as Client["withLock"])("k", options, () => assert.fail()),
        (error) => error === reason,
      );
      assert.deepEqual(told(), ["k waiting", `k refused ${result} other`]);
    }
  }

  await assert.rejects(
    client.lock("k", { onQueued: () => void client.close() }),
  );
  assert.deepEqual(told(), ["k waiting", "k refused CLOSED other"]);
});

test("a multi-key call reports all keys together, and blames only the key that blocked it", async (t) => {
  const { client, other, told } = await setUp(t);
  const [a, b] = [await other.lock("a"), await other.lock("b")];
  const caller = new AbortController();
  const onQueued = () => void (a.isHeld ? a.unlock() : caller.abort());
  await assert.rejects(
    client.runMany(["a", "b", "c"], { signal: caller.signal, onQueued }, () =>
      assert.fail(),
    ),
  );
  assert.deepEqual(told(), [
    ...["a waiting", "b waiting", "c waiting"],
    ...[
      "a refused CANCELLED",
      "b refused CANCELLED other",
      "c refused CANCELLED",
    ],
  ]);

  await b.unlock();
  await client.runMany(["a", "b"], () => undefined);
  const events = told();
  assert.deepEqual(events.splice(0, 4), [
    "a waiting",
    "b waiting",
    "a granted",
    "b granted",
  ]);
  assert.deepEqual(events.sort(), ["a released SUCCESS", "b released SUCCESS"]);
});

test("each term of a leader has its own events and metadata", async (t) => {
  let terms = 0;
  const { client, other, told } = await setUp(t, ({ kind, metadata }) => {
    if (kind === "waiting") {
      terms += 1;
      metadata.term = String(terms);
    }
  });
  await client.lead("k", async (lock) => {
    if (terms === 1) {
      await other.unlockToken("k", lock.fencingToken);
      await lossOf(lock);
    } else {
      assert.deepEqual(await metadataOf(other, "k"), { term: "2" });
    }
  });
  assert.deepEqual(told(), [...cycle("k", "lost UNLOCKED"), ...cycle("k")]);
});

for (const limit of [1024, 100]) {
  test(`the observer's metadata never fails a request, with a limit of ${limit} bytes`, async (t) => {
    let added: Record<string, unknown> = {};
    const { client, other, told } = await setUp(
      t,
      ({ metadata }) => Object.assign(metadata, added),
      ["--metadata-bytes-max", String(limit)],
    );
    const own = Object.freeze({ a: "own" });
    const options = Object.freeze({ metadata: own });
    const fitting = "é".repeat((limit - 6) / 2);
    for (const [entries, expected] of [
      [
        { a: "observer", bb: fitting },
        { ...own, bb: fitting },
      ],
      [{ bb: fitting, c: "" }, own],
      [{ b: "text", c: 1 }, own],
    ]) {
      added = entries!;
      const seen = await client.runMany(["k", "l"], options, () =>
        Promise.all([metadataOf(other, "k"), metadataOf(other, "l")]),
      );
      assert.deepEqual(seen, [expected, expected]);
      told();
      const alone = await client.withLock("k", options, () =>
        metadataOf(other, "k"),
      );
      assert.deepEqual([alone, told()], [expected, cycle("k")]);
    }
  });
}

test("an observer that throws, rejects or never settles only causes one warning", async (t) => {
  const warn = t.mock.method(process, "emitWarning", () => undefined);
  for (const [act, warnings] of [
    [() => assert.fail("thrown"), 1],
    [() => Promise.reject(new Error("rejected")), 1],
    [() => new Promise(() => undefined), 0],
  ] as const) {
    warn.mock.resetCalls();
    const { client, told } = await setUp(t, act);
    assert.equal(await client.run("k", () => "done"), "done");
    assert.deepEqual([told(), warn.mock.callCount()], [cycle("k"), warnings]);
  }
  assert.throws(
    () => new Client(undefined, { observer: {} as never }),
    /observer: expected a function/,
  );
});

test("no callback starts with a lease that expired while the observer blocked", async (t) => {
  const { client, told } = await setUp(t, ({ kind }) => {
    if (kind === "granted") {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_100);
    }
  });
  for (const form of ["run", "withLock"] as const) {
    await assert.rejects(
      (client[form] as Client["withLock"])(form, { ttlMs: 1_000 }, () =>
        assert.fail(),
      ),
      { name: "LockLost", reason: "EXPIRED" },
    );
    assert.deepEqual(told(), cycle(form, "lost EXPIRED"));
  }
});

test("in the example, the waiter's trace links to the holder's", async (t) => {
  const { stdout } = await run("npm", ["start"], {
    cwd: fileURLToPath(new URL("../examples", import.meta.url)),
    env: { ...process.env, TICKETLOCK_ENDPOINT: (await serve(t)).url },
  });
  const holder = /trace (\w{32}): slow request/.exec(stdout)![1];
  const waiter = /trace (\w{32}): blocked request/.exec(stdout)![1];
  assert.notEqual(holder, waiter);
  for (const text of [
    `(traceparent=00-${holder}-`,
    `trace ${waiter}: lock wait, links to ${holder}\n`,
    `trace ${holder}: lock wait\n`,
    `trace ${holder}: lock hold\n`,
    'lock_wait_seconds_count{result="GRANTED"} 1\n',
    'lock_wait_seconds_count{result="WAIT_TIMEOUT"} 1\n',
    'lock_hold_seconds_count{result="SUCCESS"} 1\n',
    'lock_wait_seconds_bucket{le="600",result="GRANTED"} 1\n',
    'lock_hold_seconds_bucket{le="600",result="SUCCESS"} 1\n',
  ]) {
    assert(stdout.includes(text), `${text} is missing in:\n${stdout}`);
  }
  assert.doesNotMatch(stdout, /baggage|example\.com/);
});
