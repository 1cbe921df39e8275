// Goal: a job runs until it has succeeded, and the client reports no success that the caller or the server has not confirmed.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";

import {
  AlreadyDone,
  Unavailable,
  type WithLockOptions,
} from "../dist/index.js";
import { BINARY, connect, lossOf, serve } from "./servers.js";

const JOB = { once: "monday" };

test("a job runs until it has succeeded", async (t) => {
  const client = connect(t, (await serve(t)).url);
  await assert.rejects(
    client.withLock("k", JOB, () => assert.fail("the job has failed")),
    /the job has failed/,
  );
  await (await client.lock("k", JOB)).unlock({ note: "no outcome" });
  assert(await (await client.lock("k", JOB)).release());
  await (await client.lock("k", JOB))[Symbol.asyncDispose]();
  await client.withLock("k", JOB, async () => {
    assert.equal(await client.tryLock("k", JOB), null);
  });
  await assert.rejects(client.tryLock("k", JOB), {
    name: "AlreadyDone",
    reason: "ALREADY_DONE",
  });
});

test("a request with a number queues again after its grant was withdrawn", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const token = await (await client.lock("k")).handOver();
  const onQueued = (): void => {
    // The event loop is blocked until the server has withdrawn the grant, and has given the lock to the command.
    execFileSync(
      BINARY,
      [
        "force-unlock",
        "k",
        "--token",
        String(token),
        "--reason",
        "test",
        "--endpoint",
        url,
      ],
      { stdio: "ignore" },
    );
    execFileSync(BINARY, ["lock", "k", "--endpoint", url, "--", "true"], {
      stdio: "ignore",
    });
  };
  assert(
    (await client.lock("k", { sequence: 0, ttlMs: 1_000, onQueued }))
      .fencingToken >
      token + 2,
  );
});

test("invalid options are named", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const cases = [
    ...["", true, 1, new Date(), "x".repeat(129)].map((once) => ({ once })),
    ...["", false, 1.5, -1, 2 ** 53, new Date()].map((sequence) => ({
      sequence,
    })),
    ...[JOB, { sequence: 0 }].flatMap((job) =>
      [{ shared: true }, { capacity: 2 }, { reentrant: true }].map((it) => ({
        ...job,
        ...it,
      })),
    ),
    { recordRun: "false" },
    { recordRun: true, reentrant: true },
  ];
  for (const options of cases) {
    const result = client.withLock(
      "k",
      options as WithLockOptions,
      () => undefined,
    );
    await assert.rejects(result, new RegExp(`: ${Object.keys(options)[0]}: `));
  }
});

test("only the job itself reports its success", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const [outerHasEnded, reentrant] = [
    new AbortController(),
    { reentrant: true },
  ];
  let inner: Promise<unknown> | undefined;
  const outer = client.withLock(
    "k",
    JOB,
    () =>
      void (inner = client.withLock("k", reentrant, () =>
        once(outerHasEnded.signal, "abort"),
      )),
  );
  await assert.rejects(outer, /other reentrant claims/);
  outerHasEnded.abort();
  await inner;
  await assert.rejects(
    client.withLock("k", JOB, (lock) => lock.unlock()),
    /without an outcome/,
  );
  await client.withLock("k", JOB, () =>
    client.withLock("k", reentrant, () => undefined),
  );
  await assert.rejects(client.lock("k", JOB), AlreadyDone);
});

test("a re-entry that ends last cannot undo the failure of its job", async (t) => {
  const client = connect(t, (await serve(t)).url);
  for (const doesJobThrow of [true, false]) {
    const jobHasEnded = new AbortController();
    let inner: Promise<void> | undefined;
    const job = client.withLock("k", JOB, () => {
      inner = client.withLock("k", { reentrant: true }, async (lock) => {
        await once(jobHasEnded.signal, "abort");
        await lock.unlock({ success: true });
      });
      assert(!doesJobThrow, "the job has failed");
    });
    await assert.rejects(
      job,
      doesJobThrow ? /has failed/ : /other reentrant claims/,
    );
    jobHasEnded.abort();
    await inner;
  }
  assert(await client.tryLock("k", JOB));
});

test("the refusal of a lower number names the winner and the way out", async (t) => {
  const client = connect(t, (await serve(t)).url, { owner: "ann" });
  await client.withLock("k", { sequence: 7 }, () => undefined);
  await assert.rejects(client.lock("k", { sequence: 6 }), {
    reason: "REPLACED",
    message: /ann: the higher sequence 7 has succeeded at .*ticketlock forget/,
  });
});

test("an unconfirmed success is an error", async (t) => {
  const server = await serve(t);
  const [client, closed] = [
    connect(t, server.url, { timeoutMs: 500 }),
    connect(t, server.url),
  ];
  const [lost, released] = [
    await closed.lock("lost", JOB),
    await closed.lock("closed", JOB),
  ];
  await closed.unlockToken("lost", lost.fencingToken, { success: false });
  await lossOf(lost);
  await assert.rejects(lost.release({ success: true }), { reason: "UNLOCKED" });
  await closed.close();
  await assert.rejects(released.unlock({ success: true }), {
    reason: "CLOSED",
  });
  const result = client.withLock("k", { recordRun: true }, () => {
    server.process.kill("SIGKILL");
    return once(server.process, "exit");
  });
  await assert.rejects(
    result,
    (error) =>
      error instanceof Unavailable &&
      /no server (has )?acknowledged/.test(error.message),
  );
});

test("a cancelled job needs an explicit success for each key", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const finish = (keys: string[], finished: string[]): Promise<string> => {
    const stop = new AbortController();
    const options = { ...JOB, signal: stop.signal };
    return client.runMany(keys, options, async (locks) => {
      stop.abort();
      for (const key of finished) {
        await locks.get(key)!.unlock({ success: true });
      }
      return "done";
    });
  };
  await assert.rejects(finish(["a", "b"], ["a"]), {
    name: "WorkInterrupted",
    reason: "CANCELLED",
    message: /success: true/,
  });
  assert.equal(await finish(["b", "c"], ["b", "c"]), "done");
  for (const key of ["a", "b", "c"]) {
    await assert.rejects(client.lock(key, JOB), AlreadyDone);
  }
});

test("only a boolean marks a job as done", async (t) => {
  const client = connect(t, (await serve(t)).url);
  for (const success of [new Error(), "failed", 1, 0, ["error"]] as never[]) {
    const lock = await client.lock("k", JOB);
    await assert.rejects(
      client.unlockToken("k", lock.fencingToken, { success }),
      /success: /,
    );
    await assert.rejects(lock.unlock({ success }), /success: /);
  }
  assert(await client.tryLock("k", JOB));
});

test("both signals announce maxHoldMs, and an explicit success still counts", async (t) => {
  const client = connect(t, (await serve(t)).url);
  await client.run("k", { ...JOB, maxHoldMs: 12_000 }, async (lock, signal) => {
    assert.equal(await lossOf(lock), "MAX_HOLD");
    assert(signal.aborted && lock.isHeld);
    await lock.unlock({ success: true });
  });
  await assert.rejects(client.lock("k", JOB), AlreadyDone);
});

test("an unlock by token needs the outcome of a job", async (t) => {
  const client = connect(t, (await serve(t)).url);
  const detach = async (options: WithLockOptions) =>
    (await client.lock("k", { ...options, waitTimeoutMs: 0 })).handOver();
  await assert.rejects(
    client.unlockToken("k", await detach(JOB), { note: "no outcome" }),
    /released.*success: true/,
  );
  assert(await client.unlockToken("k", await detach(JOB), { success: true }));
  await assert.rejects(detach(JOB), AlreadyDone);
  assert(await client.unlockToken("k", await detach({ recordRun: true })));
});
