package io.ticketlock.spring;

import io.micrometer.observation.Observation;
import io.micrometer.tracing.Link;
import io.micrometer.tracing.Span;
import io.micrometer.tracing.TraceContext;
import io.micrometer.tracing.Tracer;
import io.micrometer.tracing.handler.TracingObservationHandler;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.HexFormat;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Records a span for each {@link LockContext}, and links a wait to the holder's trace.
 *
 * <p>It does not use the application's propagator, which would copy baggage into the lock's
 * metadata, where other clients and the server's log can see it.
 */
final class TracingHandler
    implements TracingObservationHandler<LockContext>, TicketlockObserver.TraceSource {
  private static final Pattern TRACEPARENT =
      Pattern.compile("00-(?<trace>[0-9a-f]{32})-(?<span>[0-9a-f]{16})-(?<flags>[0-9a-f]{2})");

  private final Tracer tracer;

  TracingHandler(Tracer tracer) {
    this.tracer = tracer;
  }

  @Override
  public Tracer getTracer() {
    return tracer;
  }

  @Override
  public boolean supportsContext(Observation.Context context) {
    return context instanceof LockContext;
  }

  @Override
  public Optional<String> traceparent() {
    Span span = tracer.currentSpan();
    if (span == null || span.context().traceId().isEmpty()) {
      return Optional.empty();
    }

    TraceContext trace = span.context();
    // Brave can have 64-bit trace IDs.
    String traceId = "0".repeat(32 - trace.traceId().length()) + trace.traceId();
    String flags = Boolean.TRUE.equals(trace.sampled()) ? "01" : "00";
    return Optional.of(String.join("-", "00", traceId, trace.spanId(), flags));
  }

  @Override
  public void onStart(LockContext context) {
    long startMicros =
        ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now().minus(context.duration));
    Span.Builder span = tracer.spanBuilder().startTimestamp(startMicros, TimeUnit.MICROSECONDS);
    Span parent = tracer.currentSpan();
    if (parent != null) {
      span.setParent(parent.context());
    }

    Matcher blocker = TRACEPARENT.matcher(context.blockerTraceparent);
    if (blocker.matches()) {
      TraceContext holder =
          tracer
              .traceContextBuilder()
              .traceId(blocker.group("trace"))
              .spanId(blocker.group("span"))
              .sampled(HexFormat.fromHexDigits(blocker.group("flags")) % 2 == 1)
              .build();
      span.addLink(new Link(holder));
    }
    getTracingContext(context).setSpan(span.name(getSpanName(context)).start());
  }

  @Override
  public void onStop(LockContext context) {
    Span span = getRequiredSpan(context);
    tagSpan(context, span);
    endSpan(context, span);
  }
}
