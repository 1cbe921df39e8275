// One request times out behind another. The program prints their spans, in which the wait links to the holder's trace, and the metrics.
//
// Build the client with `npm ci` in the parent directory, start a server, and run `npm ci && npm start` here.

import { trace } from "@opentelemetry/api";
import {
  InMemorySpanExporter,
  NodeTracerProvider,
  SimpleSpanProcessor,
} from "@opentelemetry/sdk-trace-node";
import { register } from "prom-client";

import { Client, NotAcquired } from "../dist/index.js";
import { observer } from "./tracing.js";

// An application would export its spans to a collector instead.
const exporter = new InMemorySpanExporter();
const provider = new NodeTracerProvider({
  spanProcessors: [new SimpleSpanProcessor(exporter)],
});
provider.register();

const client = new Client(undefined, { observer });

/** Runs `handler` in a new trace, as an instrumented HTTP server does for each request. */
function handle(name: string, handler: () => Promise<void>): Promise<void> {
  return trace
    .getTracer("example")
    .startActiveSpan(name, { root: true }, (span) =>
      handler().finally(() => span.end()),
    );
}

await handle("slow request", async () => {
  const lock = await client.lock("jobs/accounts/42");
  await handle("blocked request", async () => {
    try {
      await client.run(
        "jobs/accounts/42",
        { waitTimeoutMs: 200 },
        () => undefined,
      );
    } catch (error) {
      if (!(error instanceof NotAcquired)) throw error;
      console.log(error.message);
    }
  });
  await lock.unlock();
});
await client.close();

await provider.forceFlush();
for (const span of exporter.getFinishedSpans()) {
  const links = span.links.map((link) => `, links to ${link.context.traceId}`);
  console.log(
    `trace ${span.spanContext().traceId}: ${span.name}${links.join("")}`,
  );
}
console.log(await register.metrics());
