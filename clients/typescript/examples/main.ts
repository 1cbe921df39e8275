// One request times out behind another. The program prints their spans, in which the wait links to the holder's trace, and the metrics.
//
// Build the client with `npm ci` in the parent directory, start a server, and run `npm ci && npm start` here.

import { context, propagation, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import {
  CompositePropagator,
  W3CBaggagePropagator,
  W3CTraceContextPropagator,
} from "@opentelemetry/core";
import {
  InMemorySpanExporter,
  SimpleSpanProcessor,
  TracerProvider,
} from "@opentelemetry/sdk-trace";
import { register } from "prom-client";

import { Client, NotAcquired } from "../dist/index.js";
import { observer } from "./tracing.js";

// An application would export its spans to a collector instead.
const exporter = new InMemorySpanExporter();
const provider = new TracerProvider({
  spanProcessors: [new SimpleSpanProcessor({ exporter })],
});
trace.setGlobalTracerProvider(provider);
context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
propagation.setGlobalPropagator(
  new CompositePropagator({
    propagators: [new W3CTraceContextPropagator(), new W3CBaggagePropagator()],
  }),
);

const client = new Client(undefined, { observer });

/** Runs `handler` in a new trace, as an instrumented HTTP server does for each request. The baggage stays out of the lock. */
function handle(name: string, handler: () => Promise<void>): Promise<void> {
  const headers = { baggage: "email=ann%40example.com" };
  const request = propagation.extract(context.active(), headers);
  return trace
    .getTracer("example")
    .startActiveSpan(name, { root: true }, request, (span) =>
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
