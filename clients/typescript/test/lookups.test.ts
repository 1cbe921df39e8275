// Goal: lookups that fail only change the time limits that they should. The test for all clients covers the other rules.

import assert from "node:assert/strict";
import dns from "node:dns";
import { syncBuiltinESMExports } from "node:module";
import { performance } from "node:perf_hooks";
import { test, type TestContext } from "node:test";

import { LOOKUPS_MS } from "../dist/session.js";
import { connect } from "./servers.js";

const ENDPOINT = "http://localhost:1";

/** Returns a function that counts the lookups so far. */
function failLookups(
  t: TestContext,
  code: string,
  delayMs: number,
): () => number {
  const error = Object.assign(new Error(code), { code });
  const fail = (
    _host: string,
    _options: unknown,
    done: (error: Error) => void,
  ) => setTimeout(done, delayMs, error);
  const { mock } = t.mock.method(dns, "lookup", fail);
  syncBuiltinESMExports();
  return () => mock.callCount();
}

test("a slow `no such name` only extends the limit once", async (t) => {
  failLookups(t, "ENOTFOUND", 600);
  const started = performance.now();
  await assert.rejects(
    connect(t, ENDPOINT).tryLock("k"),
    /DNS resolution of localhost/,
  );
  assert.ok(performance.now() - started < LOOKUPS_MS);
});

test("a call waits for its full timeout without DNS", async (t) => {
  const lookups = failLookups(t, "EAI_AGAIN", 0);
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + 6_000 * lookups());

  for (const timeoutMs of [undefined, 30_000]) {
    const started = performance.now();
    await assert.rejects(
      connect(t, ENDPOINT, { timeoutMs }).get("k"),
      /DNS resolution of localhost/,
    );
    assert.ok(performance.now() - started > 29_000);
  }
});

test("a call's timeout includes the first failed lookup", async (t) => {
  const lookups = failLookups(t, "EAI_AGAIN", 0);
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + 6_000 * lookups());

  await assert.rejects(
    connect(t, ENDPOINT, { timeoutMs: 5_000 }).get("k"),
    /DNS resolution of localhost/,
  );
  assert.equal(lookups(), 1);
});
