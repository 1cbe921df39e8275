// Replaces the last statement of the minimal program. See driver.py.

import { createInterface } from "node:readline";

const gate = Promise.withResolvers();

async function run(key, rounds) {
  async function work(token) {
    console.log(`enter ${key} ${token}`);
    await gate.promise;
    await new Promise(setImmediate);
    console.log(`leave ${key}`);
    if (key === "failing") throw new Error("the work failed");
  }

  try {
    for (let round = 0; round < rounds; round++)
      await withLock(locks, key, work);
    console.log("done ok");
  } catch (error) {
    console.log(`done failed ${error.message}`);
  }
}

for await (const line of createInterface(process.stdin)) {
  const [command, key, rounds] = line.split(" ");
  if (command === "lock") run(key, Number(rounds));
  else gate.resolve();
}
