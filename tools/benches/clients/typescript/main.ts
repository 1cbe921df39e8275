// The program of the TypeScript client for compare.py, which describes the tasks.
//
// The rival is ioredis with its defaults: `SET NX PX`, and DELEX or a script that compares and deletes. It polls a taken lock every
// millisecond. The rival `autopipelining` is the same with automatic pipelining, which sends the commands of all workers together.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { Redis } from "ioredis";

import {
  Client,
  type Lock,
} from "../../../../clients/typescript/dist/index.js";

const WARM_UP_MS = 1_000;
const POLL_MS = 1;
const RELEASE =
  'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end';

type Result = Record<string, number>;
/** Locks a key, and unlocks it. */
type Pair = (key: string) => Promise<void>;

async function ticketlock(address: string): Promise<Pair> {
  const client = new Client(address);
  const options = { ttlMs: 30_000 };
  if (process.env.BENCH_FORM === "plain") {
    return async (key) => (await client.lock(key, options)).unlock();
  }
  return (key) => client.run(key, options, () => undefined);
}

async function redis(
  address: string,
  enableAutoPipelining: boolean,
): Promise<Pair> {
  const client = new Redis(`redis://${address}`, { enableAutoPipelining });
  const release = String(await client.script("LOAD", RELEASE));
  const hasDelex = "HAS_DELEX" in process.env;
  return async (key) => {
    const value = randomUUID();
    while (!(await client.set(key, value, "PX", 30_000, "NX"))) {
      await sleep(POLL_MS);
    }
    await (hasDelex
      ? client.call("DELEX", key, "IFEQ", value)
      : client.evalsha(release, 1, key, value));
  };
}

function connect(service: string, address: string): Promise<Pair> {
  return service === "ticketlock"
    ? ticketlock(address)
    : redis(address, service === "autopipelining");
}

async function serve(service: string, address: string): Promise<Result> {
  const pair = await connect(service, address);
  for await (const key of createInterface({ input: process.stdin })) {
    void pair(key).then(() => process.stdout.write(`${key}\n`));
  }
  return {};
}

async function pairs(
  service: string,
  address: string,
  workers: string,
  keys: string,
  seconds: string,
): Promise<Result> {
  const pair = await connect(service, address);
  const start = performance.now() + WARM_UP_MS;
  const end = start + Number(seconds) * 1000;
  const durations: number[] = [];
  await times(workers, async (number) => {
    const key = `key/${number % Number(keys)}`;
    for (let started = performance.now(); started < end;) {
      await pair(key);
      const now = performance.now();
      if (now >= start && now < end) {
        durations.push(now - started);
      }
      started = now;
    }
  });
  const median = Float64Array.from(durations).sort()[durations.length >> 1];
  return {
    pairs_per_second: durations.length / Number(seconds),
    median_microseconds: median * 1000,
  };
}

async function burst(address: string, count: string): Promise<Result> {
  const [client, started] = [new Client(address), performance.now()];
  const locks = await times(count, (number) =>
    client.lock(`key/${number}`).catch(() => undefined),
  );
  return {
    failures: await countUnreleased(locks),
    seconds: (performance.now() - started) / 1000,
  };
}

async function hold(
  address: string,
  count: string,
  ttl: string,
  seconds: string,
): Promise<Result> {
  const client = new Client(address);
  const locks = await times(count, (number) =>
    client.lock(`key/${number}`, { ttlMs: Number(ttl) * 1000 }),
  );
  const before = process.cpuUsage();
  await sleep(Number(seconds) * 1000);
  const { user, system } = process.cpuUsage(before);
  return {
    lost: await countUnreleased(locks),
    cpu_percent: (user + system) / 1e4 / Number(seconds),
  };
}

async function countUnreleased(locks: (Lock | undefined)[]): Promise<number> {
  const results = await Promise.all(
    locks.map((lock) => lock?.release().catch(() => false)),
  );
  return results.filter((isReleased) => !isReleased).length;
}

function times<T>(
  count: string,
  work: (number: number) => Promise<T>,
): Promise<T[]> {
  return Promise.all(
    Array.from({ length: Number(count) }, (_, number) => work(number)),
  );
}

const [task, ...parameters] = process.argv.slice(2);
const tasks: Record<string, (...parameters: string[]) => Promise<Result>> = {
  pairs,
  serve,
  burst,
  hold,
};
process.stdout.write(
  `${JSON.stringify(await tasks[task](...parameters))}\n`,
  () => process.exit(),
);
