import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.context.Scope;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.testing.exporter.InMemorySpanExporter;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import io.prometheus.metrics.model.registry.PrometheusRegistry;
import io.prometheus.metrics.model.snapshots.HistogramSnapshot;
import io.prometheus.metrics.model.snapshots.MetricSnapshot;
import io.ticketlock.Client;
import io.ticketlock.ClientOptions;
import io.ticketlock.Lock;
import io.ticketlock.LockOptions;
import io.ticketlock.NotAcquiredException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

/**
 * Goal: with the real SDKs and the server in TICKETLOCK_ENDPOINT, a waiter's trace links to the
 * holder's, and the histograms count both.
 */
class TracingIT {
  private static final Duration WAIT_TIMEOUT = Duration.ofMillis(200);

  private final InMemorySpanExporter exporter = InMemorySpanExporter.create();
  private final SdkTracerProvider provider =
      SdkTracerProvider.builder().addSpanProcessor(SimpleSpanProcessor.create(exporter)).build();
  private final OpenTelemetrySdk traces =
      OpenTelemetrySdk.builder().setTracerProvider(provider).build();
  private final PrometheusRegistry metrics = new PrometheusRegistry();

  @Test
  void aWaiterLinksToTheHolder() throws Exception {
    Span holder = traces.getTracer("test").spanBuilder("holder").startSpan();
    Span waiter = traces.getTracer("test").spanBuilder("waiter").startSpan();
    String holderTrace = holder.getSpanContext().getTraceId();
    try (Client client =
            new Client("", new ClientOptions().observer(new Tracing(traces, metrics)));
        Scope inHolder = holder.makeCurrent();
        Lock lock = client.lock("accounts/42");
        Scope inWaiter = waiter.makeCurrent()) {
      LockOptions options = new LockOptions().waitTimeout(WAIT_TIMEOUT);
      Exception refusal =
          assertThrows(NotAcquiredException.class, () -> client.lock("accounts/42", options));
      assertTrue(refusal.getMessage().contains(holderTrace), refusal.getMessage());
    }

    List<SpanData> spans = exporter.getFinishedSpanItems();
    assertEquals(
        List.of("lock wait", "lock wait", "lock hold"),
        spans.stream().map(SpanData::getName).toList());
    assertEquals(
        List.of(holder.getSpanContext(), waiter.getSpanContext(), holder.getSpanContext()),
        spans.stream().map(SpanData::getParentSpanContext).toList());
    assertEquals(List.of(0, 1, 0), spans.stream().map(span -> span.getLinks().size()).toList());

    SpanData wait = spans.get(1);
    SpanContext link = wait.getLinks().get(0).getSpanContext();
    assertEquals(holderTrace, link.getTraceId());
    assertEquals(holder.getSpanContext().getSpanId(), link.getSpanId());
    assertTrue(wait.getEndEpochNanos() - wait.getStartEpochNanos() > WAIT_TIMEOUT.toNanos() / 2);
    assertEquals(
        List.of(
            "lock_hold_seconds UNSPECIFIED 1",
            "lock_wait_seconds GRANTED 1",
            "lock_wait_seconds WAIT_TIMEOUT 1"),
        sampleCounts());
    for (MetricSnapshot metric : metrics.scrape()) {
      var buckets = ((HistogramSnapshot) metric).getDataPoints().getFirst().getClassicBuckets();
      assertTrue(buckets.stream().anyMatch(bucket -> bucket.getUpperBound() == 600));
    }
  }

  private List<String> sampleCounts() {
    List<String> counts = new ArrayList<>();
    for (MetricSnapshot metric : metrics.scrape()) {
      for (var point : ((HistogramSnapshot) metric).getDataPoints()) {
        String result = point.getLabels().get("result");
        counts.add(metric.getMetadata().getName() + " " + result + " " + point.getCount());
      }
    }
    return counts;
  }
}
