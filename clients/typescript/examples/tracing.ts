// An observer that records OpenTelemetry spans and Prometheus histograms. Copy it into your application, and import the type from
// "ticketlock". main.ts shows the setup.

import {
  context,
  defaultTextMapGetter,
  defaultTextMapSetter,
  ROOT_CONTEXT,
  trace,
} from "@opentelemetry/api";
import { W3CTraceContextPropagator } from "@opentelemetry/core";
import { Histogram } from "prom-client";

import type { Observation } from "../dist/index.js";

const tracer = trace.getTracer("ticketlock");
// The global propagator would also copy baggage, which other clients could then read.
const propagator = new W3CTraceContextPropagator();
const buckets = [0.001, 0.01, 0.1, 0.5, 1, 5, 10, 30, 60, 120, 300, 600];
const waits = new Histogram({
  name: "lock_wait_seconds",
  help: "Time spent waiting for a lock",
  labelNames: ["result"],
  buckets,
});
const holds = new Histogram({
  name: "lock_hold_seconds",
  help: "Time spent holding a lock",
  labelNames: ["result"],
  buckets,
});

export function observer(event: Observation): void {
  if (event.kind === "waiting") {
    // Requests that wait for this one will find its `traceparent` in `blocker`.
    propagator.inject(context.active(), event.metadata, defaultTextMapSetter);
    return;
  }

  const isWait = event.kind === "granted" || event.kind === "refused";
  const milliseconds = isWait ? event.waitedMs : event.heldMs;
  const result = event.result || "GRANTED";
  (isWait ? waits : holds).observe({ result }, milliseconds / 1000);

  const carrier = event.blocker?.metadata ?? {};
  const blocker = trace.getSpanContext(
    propagator.extract(ROOT_CONTEXT, carrier, defaultTextMapGetter),
  );
  const now = Date.now();
  const span = tracer.startSpan(isWait ? "lock wait" : "lock hold", {
    startTime: new Date(now - milliseconds),
    attributes: { "lock.key": event.key, "lock.result": result },
    links: blocker ? [{ context: blocker }] : [],
  });
  span.end(new Date(now));
}
