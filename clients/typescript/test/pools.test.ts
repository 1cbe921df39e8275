// Goal: the client names the member of a pool, and shows the freezes and promotions that affect a request.

import assert from "node:assert/strict";
import { EventEmitter, on, once } from "node:events";
import { test } from "node:test";

import type { Lock, WaitDetails } from "../dist/index.js";
import {
  BINARY,
  connect,
  folder,
  reserveAddress,
  run,
  serve,
} from "./servers.js";

const MEMBER = { permits: 1 };

async function operate(url: string, command: string): Promise<string> {
  return (
    await run(BINARY, [
      ...command.split(" "),
      "--endpoint",
      url,
      "--owner",
      "ann",
    ])
  ).stdout;
}

test("a re-entry has the member of its lock, and a semaphore has none", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  const semaphore = await client.lock("other", { capacity: 2 });
  assert.equal(semaphore.member, undefined);
  assert.deepEqual(semaphore.members, []);
  await operate(url, "pool set k --members a");
  const reentry = { ...MEMBER, reentrant: true };
  await client.withLock("k", MEMBER, async () => {
    const member = await client.withLock("k", reentry, (lock) => lock.member);
    assert.equal(member, "a");
    assert.equal(await client.tryLock("k", MEMBER), null);
  });
});

test("members survive a restart", async (t) => {
  const store = `file:${folder()}/store`;
  const address = await reserveAddress();
  const server = await serve(t, [], store, address);
  const client = connect(t, server.url);
  await operate(server.url, "pool set k --members a");
  const held = await client.lock("k", MEMBER);
  let waiter!: Promise<Lock>;
  await new Promise(
    (onQueued) => (waiter = client.lock("k", { ...MEMBER, onQueued })),
  );
  server.process.kill("SIGKILL");
  await once(server.process, "exit");
  await serve(t, [], store, address);
  await held.unlock();
  assert.deepEqual([held.member, (await waiter).member], ["a", "a"]);
});

test("a refusal names the freeze", async (t) => {
  const { url } = await serve(t);
  const client = connect(t, url);
  await operate(url, "freeze deploy/ --for 1h --reason release");
  assert.equal(await client.tryLock("deploy/web"), null);
  const message = /frozen until 2[\d:T-]+Z by ann: release$/;
  await assert.rejects(client.lock("deploy/web", { waitTimeoutMs: 0 }), {
    reason: "WOULD_WAIT",
    message,
  });
  await assert.rejects(client.lock("deploy/web", { waitTimeoutMs: 10 }), {
    reason: "WAIT_TIMEOUT",
    message,
  });
});

test("a waiter sees a freeze, a promotion and a thaw", async (t) => {
  const { url } = await serve(t);
  const [client, emitter] = [
    connect(t, url, { owner: "job" }),
    new EventEmitter(),
  ];
  const seen = on(emitter, "details");
  const next = async (): Promise<WaitDetails> => (await seen.next()).value?.[0];
  await operate(url, "freeze deploy/ --for 1h --reason release");
  const waiter = client.lock("deploy/web", {
    onWaitDetails: (details) => emitter.emit("details", details),
  });
  const freeze = (await next()).freeze!;
  assert.deepEqual(freeze, {
    prefix: "deploy/",
    isExact: false,
    by: "ann",
    reason: "release",
    until: freeze.until,
  });
  assert(Math.abs(freeze.until.getTime() - Date.now() - 3_600_000) < 600_000);

  let hotfix!: Promise<Lock>;
  await new Promise(
    (onQueued) => (hotfix = client.lock("deploy/web", { onQueued })),
  );
  const ticket = Number(
    JSON.parse(await operate(url, "show deploy/web -o json")).waiters[1].ticket,
  );
  await operate(url, `promote deploy/web --ticket ${ticket} --reason hotfix`);
  const promotion = { ticket, owner: "job", by: "ann", reason: "hotfix" };
  assert.deepEqual(await next(), { freeze, promotion });
  await operate(url, "thaw deploy/");
  assert.deepEqual(await next(), { freeze: undefined, promotion });
  await (await hotfix).unlock();
  await (await waiter).unlock();
});
