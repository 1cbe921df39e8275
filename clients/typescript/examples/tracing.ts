// An observer that records OpenTelemetry spans and Prometheus histograms. Copy it into your application, and import the type from
// "ticketlock". main.ts shows the setup.

import { context, propagation, ROOT_CONTEXT, trace } from "@opentelemetry/api";
import { Histogram } from "prom-client";

import type { Observation } from "../dist/index.js";

const tracer = trace.getTracer("ticketlock");
const waits = new Histogram({
  name: "lock_wait_seconds",
  help: "Time spent waiting for a lock",
  labelNames: ["result"],
});
const holds = new Histogram({
  name: "lock_hold_seconds",
  help: "Time spent holding a lock",
  labelNames: ["result"],
});

export function observer(event: Observation): void {
  if (event.kind === "waiting") {
    // Requests that wait for this one will find its `traceparent` in `blocker`.
    propagation.inject(context.active(), event.metadata);
    return;
  }

  const isWait = event.kind === "granted" || event.kind === "refused";
  const milliseconds = isWait ? event.waitedMs : event.heldMs;
  const result = event.result || "GRANTED";
  (isWait ? waits : holds).observe({ result }, milliseconds / 1000);

  const carrier = event.blocker?.metadata ?? {};
  const blocker = trace.getSpanContext(
    propagation.extract(ROOT_CONTEXT, carrier),
  );
  const now = Date.now();
  const span = tracer.startSpan(isWait ? "lock wait" : "lock hold", {
    startTime: new Date(now - milliseconds),
    attributes: { "lock.key": event.key, "lock.result": result },
    links: blocker ? [{ context: blocker }] : [],
  });
  span.end(new Date(now));
}
