import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanBuilder;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.TextMapPropagator;
import io.prometheus.metrics.core.metrics.Histogram;
import io.prometheus.metrics.model.registry.PrometheusRegistry;
import io.ticketlock.Observation;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.function.Consumer;

/**
 * An example of a Ticketlock observer for OpenTelemetry and Prometheus. It records a span and a
 * histogram sample for each wait and each hold. The span of a wait links to the trace that held the
 * lock. Copy it into your application:
 *
 * <pre>{@code
 * var observer = new Tracing(GlobalOpenTelemetry.get(), PrometheusRegistry.defaultRegistry);
 * var client = new Client("", new ClientOptions().observer(observer));
 * }</pre>
 */
final class Tracing implements Consumer<Observation> {
  private static final TextMapPropagator PROPAGATOR = W3CTraceContextPropagator.getInstance();

  private final Tracer tracer;
  private final Histogram waits;
  private final Histogram holds;

  Tracing(OpenTelemetry traces, PrometheusRegistry metrics) {
    tracer = traces.getTracer("ticketlock");
    waits = histogram("lock_wait_seconds", metrics);
    holds = histogram("lock_hold_seconds", metrics);
  }

  private static Histogram histogram(String name, PrometheusRegistry metrics) {
    // Keys are not labels, because their number is unbounded.
    return Histogram.builder()
        .name(name)
        .labelNames("result")
        .classicUpperBounds(0.001, 0.01, 0.1, 0.5, 1, 5, 10, 30, 60, 120, 300, 600)
        .register(metrics);
  }

  @Override
  public void accept(Observation event) {
    switch (event.kind()) {
      case WAITING -> PROPAGATOR.inject(Context.current(), event.metadata(), Map::put);
      case GRANTED, REFUSED -> record(event, "lock wait", event.waited(), waits);
      case RELEASED, LOST -> record(event, "lock hold", event.held(), holds);
      default -> {}
    }
  }

  private void record(Observation event, String name, Duration duration, Histogram histogram) {
    String result = event.result().isEmpty() ? "GRANTED" : event.result();
    histogram.labelValues(result).observe(duration.toNanos() / 1e9);

    // The wait or hold is already over, so its span starts in the past.
    SpanBuilder span = tracer.spanBuilder(name).setStartTimestamp(Instant.now().minus(duration));
    if (event.blocker().isPresent()) {
      Map<String, String> metadata = event.blocker().get().getMetadataMap();
      Context holder = PROPAGATOR.extract(Context.root(), metadata, Map::get);
      span.addLink(Span.fromContext(holder).getSpanContext());
    }
    span.setAttribute("lock.key", event.key()).setAttribute("lock.result", result);
    span.startSpan().end();
  }
}
