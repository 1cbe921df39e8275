// Replaces `main` of the example. See driver.py.

import { existsSync } from "node:fs";
import { createInterface } from "node:readline";

async function run(name, key, timeout, gate) {
  async function work(token, renew) {
    await renew();
    console.log(`enter ${name} ${token}`);
    do await sleep(10);
    while (!existsSync(gate));
    console.log(`leave ${name}`);
  }

  const started = performance.now();
  let outcome = "ok";
  let message = "";
  // A signal also limits the wait. The key decides which of the two ways a call uses.
  const limit = key.startsWith("cancelled/")
    ? { signal: AbortSignal.timeout(Math.ceil(timeout * 1000)) }
    : { timeoutMs: timeout * 1000 };
  try {
    const metadata = { traceparent: process.env.TRACEPARENT };
    await withLock(key, work, { ...limit, metadata });
  } catch (error) {
    outcome = error instanceof NotAcquired ? "not-acquired" : "failed";
    message = error.message;
  }
  const seconds = ((performance.now() - started) / 1000).toFixed(3);
  console.log(`done ${name} ${outcome} ${seconds} ${message}`);
}

for await (const line of createInterface(process.stdin))
  run(...line.split(" "));
