"""The Python observer of the tracing guide works with the real SDKs, and links a waiter's trace to the holder's."""

import os
import sys
import threading
import unittest
from typing import Any
from unittest import mock

from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from processes import BOUND_SECONDS, Server
from prometheus_client import REGISTRY
from support.paths import ROOT

from manual.examples import blocks

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402

PAGE = "docs/guides/tracing.md"


class TracingTest(unittest.TestCase):
    def test_a_waiters_trace_links_to_the_holders(self) -> None:
        exporter = InMemorySpanExporter()
        provider = TracerProvider()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        trace.set_tracer_provider(provider)
        tracer = trace.get_tracer("service")

        server = self.enterContext(Server())
        example: dict[str, Any] = {}
        with mock.patch.dict(os.environ, TICKETLOCK_ENDPOINT=server.grpc):
            exec(blocks(PAGE, "python")[0], example)
        client = self.enterContext(example["client"])
        replica = self.enterContext(
            ticketlock.Client(server.grpc, observer=example["observe"])
        )

        token = context.attach(baggage.set_baggage("email", "ann@example.com"))
        with tracer.start_as_current_span("slow request") as slow:
            lock = replica.lock("accounts/42")
        context.detach(token)
        holder = slow.get_span_context()
        with (
            tracer.start_as_current_span("impatient request") as impatient,
            self.assertRaisesRegex(
                ticketlock.NotAcquired, f"traceparent=00-{holder.trace_id:032x}-"
            ) as refusal,
        ):
            client.run("accounts/42", self.fail, wait_timeout=0.2)
        self.assertNotIn("example.com", str(refusal.exception))

        released = threading.Event()

        def finish_slow_request(_: int) -> None:
            with trace.use_span(slow):
                lock.release()
            released.set()

        with tracer.start_as_current_span("patient request") as patient:
            client.run("accounts/42", lambda *_: None, on_queued=finish_slow_request)
        self.assertTrue(released.wait(BOUND_SECONDS))

        spans = {
            (span.parent.span_id, span.name): span
            for span in exporter.get_finished_spans()
            if span.parent
        }
        self.assertEqual(spans[holder.span_id, "lock wait"].links, ())
        hold = spans[holder.span_id, "lock hold"]
        self.assertGreaterEqual(hold.end_time - hold.start_time, 0.2e9)
        for request, result in [(impatient, "WAIT_TIMEOUT"), (patient, "GRANTED")]:
            wait = spans[request.get_span_context().span_id, "lock wait"]
            self.assertNotEqual(wait.context.trace_id, holder.trace_id)
            self.assertEqual(wait.attributes["lock.result"], result)
            self.assertEqual(
                [(link.context.trace_id, link.context.span_id) for link in wait.links],
                [(holder.trace_id, holder.span_id)],
            )

        for metric, result, count in [
            ("lock_wait_seconds", "GRANTED", 2),
            ("lock_wait_seconds", "WAIT_TIMEOUT", 1),
            ("lock_hold_seconds", "SUCCESS", 2),
        ]:
            labels = {"result": result}
            total = REGISTRY.get_sample_value(f"{metric}_count", labels)
            in_buckets = REGISTRY.get_sample_value(
                f"{metric}_bucket", labels | {"le": "600.0"}
            )
            self.assertEqual((total, in_buckets), (count, count))
