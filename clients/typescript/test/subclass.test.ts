// Goal: an application can extend or wrap each exported class, because none of them has a private name.

import assert from "node:assert/strict";
import { test } from "node:test";

import * as exported from "../dist/index.js";
import { connect, serve } from "./servers.js";

const { Client, ...errorClasses } = exported;
/** `JSON.stringify` needs `toJSON`. All others are in the declarations. */
const CLIENT_NAMES =
  "close get lead lock owner renew run runMany timeoutMs toJSON tryLock unlockToken withLock";
const ERROR_NAMES =
  "cause message metadata name reason retryAfterMs stack value";

function namesOf(object: object): string[] {
  if (object === Object.prototype || object === Error.prototype) {
    return [];
  }
  const own = Object.getOwnPropertyNames(object).filter(
    (name) => name !== "constructor",
  );
  return [...own, ...namesOf(Object.getPrototypeOf(object))];
}

test("the exported classes only have public names", () => {
  const client = new Client("http://127.0.0.1:1");
  assert.deepEqual(namesOf(client).sort(), CLIENT_NAMES.split(" "));

  const names = Object.values(errorClasses).flatMap((kind) =>
    namesOf(new kind("REASON", "text")),
  );
  assert.deepEqual([...new Set(names)].sort(), ERROR_NAMES.split(" "));
});

test("a subclass has members of its own", async (t) => {
  class Jobs extends Client {
    readonly running = "jobs/";

    execute(name: string): Promise<string> {
      return this.run(this.running + name, (lock) => lock.key);
    }
  }
  const jobs = new Jobs((await serve(t)).url);
  assert.equal(await jobs.execute("daily"), "jobs/daily");
  await jobs.close();
});

test("a client works behind a Proxy", async (t) => {
  const client = new Proxy(connect(t, (await serve(t)).url), {});
  const key = await client.run("k", () =>
    client.withLock("k", { reentrant: true }, (lock) => lock.key),
  );
  assert.equal(key, "k");
});
