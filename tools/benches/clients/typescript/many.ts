// Times `runMany` with empty work for several numbers of free keys, including the release, and prints the medians.
//
// Usage, after `npm run build` here and in clients/typescript: node many.js ENDPOINT

import { Client } from "../../../../clients/typescript/dist/index.js";

const KEY_COUNTS = [1, 2, 10, 100];
const WARM_UP_MS = 5_000;
const MEASURE_MS = 5_000;

interface Series {
  keys: string[];
  timesMs: number[];
}

/** The numbers of keys take turns, so that a change of the machine's load affects all alike. */
async function measure(client: Client, durationMs: number): Promise<Series[]> {
  const series: Series[] = KEY_COUNTS.map((length) => ({
    keys: Array.from({ length }, (_, number) => `bench/${number}`),
    timesMs: [],
  }));

  const end = performance.now() + durationMs;
  while (performance.now() < end) {
    for (const { keys, timesMs } of series) {
      const start = performance.now();
      await client.runMany(keys, () => undefined);
      timesMs.push(performance.now() - start);
    }
  }
  return series;
}

const client = new Client(process.argv[2]);
await measure(client, WARM_UP_MS);
for (const { keys, timesMs } of await measure(client, MEASURE_MS)) {
  timesMs.sort((first, second) => first - second);
  const medianMs = timesMs[Math.floor(timesMs.length / 2)];
  console.log(`${keys.length} keys: ${medianMs.toFixed(2)} ms`);
}
await client.close();
