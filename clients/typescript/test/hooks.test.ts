// Goal: a function for the token can change its result, fail or hang without harm to held locks, and no hook reveals a secret.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";

import { Client, type ClientOptions } from "../dist/index.js";
import {
  BINARY,
  connect,
  folder,
  lossOf,
  reserveAddress,
  run,
  serve,
} from "./servers.js";

const SECRET = "Zq7secret";

/** Starts a server at which Ann can lock the keys below ann/, and Bob all keys. */
async function serveWithTokens(
  t: TestContext,
): Promise<{ url: string; ann: string; annsOther: string; bob: string }> {
  const access = join(folder(), "access");
  writeFileSync(
    access,
    '[[rule]]\nidentity = "ann"\nprefix = "ann/"\nallow = ["acquire"]\n[[rule]]\nidentity = "bob"\nallow = ["acquire"]\n',
  );
  const ann = await run(BINARY, ["new-token", "ann", "--access", access]);
  const other = await run(BINARY, ["new-token", "ann", "--access", access]);
  const bob = await run(BINARY, ["new-token", "bob", "--access", access]);
  const { url } = await serve(t, ["--access", access]);
  return { url, ann: ann.stdout, annsOther: other.stdout, bob: bob.stdout };
}

test("a denied request is repeated if the function has a new token", async (t) => {
  const { url, ann, bob } = await serveWithTokens(t);
  let token = ann;
  const client = connect(t, url, { tokenFunction: () => sleep(20, token) });
  await assert.rejects(client.lock("k"), { reason: "PERMISSION_DENIED" });
  token = bob;
  assert(await (await client.lock("k")).release());
});

test("a denial reaches the caller if the function has a new token for each call", async (t) => {
  const { url, ann, annsOther } = await serveWithTokens(t);
  let calls = 0;
  const tokenFunction = (): string => {
    calls += 1;
    return calls % 2 === 0 ? ann : annsOther;
  };
  const client = connect(t, url, { tokenFunction });
  await assert.rejects(client.lock("k"), { reason: "PERMISSION_DENIED" });
});

test("a new token waits for the confirmation of a job", async (t) => {
  const { url } = await serve(t);
  let supply = () => Promise.resolve("first");
  const client = connect(t, url, { tokenFunction: () => supply() });
  await client.withLock("k", { once: "monday" }, async () => {
    await new Promise<void>((endJob) => {
      supply = async () => {
        supply = () => Promise.resolve("second");
        endJob();
        await setImmediate();
        await setImmediate();
        // The event loop is blocked until the server has executed the unlock, so the token arrives before the response.
        const command = ["lock", "k", "--endpoint", url, "--", "true"];
        execFileSync(BINARY, command, { timeout: 60_000 });
        return "second";
      };
    });
  });
});

test("a failure of the function only fails one attempt", async (t) => {
  const { url, ann } = await serveWithTokens(t);
  let failures = 2;
  const tokenFunction = (): string => {
    if (failures > 0) {
      failures -= 1;
      throw new Error(SECRET);
    }
    return ann;
  };
  const client = connect(t, url, { tokenFunction });
  const token = await (await client.lock("ann/detached")).handOver();
  failures = 2;
  assert(await client.unlockToken("ann/detached", token));
  const held = await client.lock("ann/held");
  failures = Infinity;
  await assert.rejects(client.lock("k"), { reason: "PERMISSION_DENIED" });
  await held.extend();
  await held.unlock();
});

test("if the function keeps failing, the error says so without its text", async (t) => {
  const { url } = await serve(t);
  const functions = [
    () => Promise.reject(new Error(SECRET)),
    () => `${SECRET}\n${SECRET}`,
    () => "",
    () => ({ SECRET }) as never,
  ];
  const isExpected = (error: Error): boolean =>
    /^Unavailable: .*tokenFunction/.test(String(error)) &&
    !inspect(error).includes(SECRET);
  for (const tokenFunction of functions) {
    const client = connect(t, url, { tokenFunction, timeoutMs: 0 });
    await assert.rejects(client.lock("k"), isExpected);
    await assert.rejects(client.get("k"), isExpected);
  }
});

test("while the function fails or hangs, the previous token keeps the locks", async (t) => {
  const troubles = [
    () => Promise.reject(new Error(SECRET)),
    () => new Promise<string>(() => undefined),
  ];
  for (const trouble of troubles) {
    const store = `file:${folder()}/store`;
    const address = await reserveAddress();
    const server = await serve(t, [], store, address);
    let supply = () => Promise.resolve("first");
    const client = connect(t, server.url, { tokenFunction: () => supply() });
    const lock = await client.lock("k");
    supply = trouble;
    server.process.kill("SIGKILL");
    await once(server.process, "exit");
    await serve(t, [], store, address);
    assert.equal((await client.get("k")).holders.length, 1);
    assert(await lock.release());
  }
});

test("if the server refuses the previous token, the client waits for a new one", async (t) => {
  const { url, bob } = await serveWithTokens(t);
  let failures = 0;
  let token = "outdated";
  const tokenFunction = (): string => {
    if (failures > 0) {
      failures -= 1;
      throw new Error(SECRET);
    }
    return token;
  };
  const patient = connect(t, url, { tokenFunction });
  const impatient = connect(t, url, { tokenFunction, timeoutMs: 0 });
  for (const client of [patient, impatient]) {
    await assert.rejects(client.get("k"), { reason: "UNAUTHENTICATED" });
  }
  failures = Infinity;
  const error = {
    name: "Unavailable",
    message: /failed with Error, and the server rejected the previous token/,
  };
  await assert.rejects(impatient.get("k"), error);
  await assert.rejects(impatient.lock("k"), error);
  failures = 2;
  token = bob;
  assert(await (await patient.lock("k")).release());
});

test("a call of the function that hangs is given up", async (t) => {
  let token = new Promise<string>(() => undefined);
  const client = connect(t, (await serve(t)).url, {
    tokenFunction: () => token,
    timeoutMs: 0,
  });
  await assert.rejects(client.get("k"), /tokenFunction: timed out/);
  token = Promise.resolve("second");
  await client.get("k");
});

test("a function that hangs does not keep a loss from being reported", async (t) => {
  const server = await serve(t);
  let token = Promise.resolve("first");
  const client = connect(t, server.url, { tokenFunction: () => token });
  const lock = await client.lock("k", { ttlMs: 5_000 });
  token = new Promise(() => undefined);
  server.process.kill("SIGKILL");
  assert.equal(await lossOf(lock), "EXPIRED");
});

test("invalid hooks are named, and no value is shown", () => {
  const cases: object[] = [
    { tokenFunction: SECRET },
    { tls: { key: SECRET } },
    { headers: new Headers({ "x-team": SECRET }) },
    { headers: { "x-team": undefined } },
    { headers: { "x-team-bin": SECRET } },
    { headers: { "x-team-bin": Buffer.from(SECRET) } },
    { headers: { "http2-settings": SECRET } },
    { headers: { "content-length": SECRET } },
    { headers: { ":path": SECRET } },
    { headers: { "X-Team": SECRET, "x-team": SECRET } },
    { headers: { [`Authorization: Bearer ${SECRET}`]: "" } },
  ];
  for (const options of cases) {
    const [name] = Object.keys(options);
    assert.throws(
      () => new Client(null, options as ClientOptions),
      (error: Error) =>
        error.message.startsWith(`${name}: `) &&
        !inspect(error).toLowerCase().includes(SECRET.toLowerCase()),
    );
  }
  const client = new Client(null, { headers: { "X-Team": ` ${SECRET} ` } });
  assert(!inspect(client, { depth: null }).includes(SECRET));
});

test("tls and headers are ignored unless they are objects", async (t) => {
  const { url } = await serve(t);
  for (const value of [true, false, "", "on"]) {
    const options = { tls: value, headers: value };
    await connect(t, url, options as never).get("k");
  }
});
