package io.ticketlock.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatExceptionOfType;

import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.tracing.Tracer;
import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.sdk.testing.exporter.InMemorySpanExporter;
import io.opentelemetry.sdk.trace.SpanProcessor;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import io.ticketlock.Client;
import io.ticketlock.Lock;
import io.ticketlock.LockOptions;
import io.ticketlock.NotAcquiredException;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.ApplicationContext;

/**
 * Goal: waits and holds have the spans and histograms of the tracing guide. Needs a server in
 * TICKETLOCK_ENDPOINT.
 */
class ObservationsIT {
  private static final Duration WAIT = Duration.ofMillis(300);

  @EnableAutoConfiguration
  static class Application {}

  private final InMemorySpanExporter spans = InMemorySpanExporter.create();
  private final ApplicationContextRunner runner =
      new ApplicationContextRunner()
          .withUserConfiguration(Application.class)
          .withBean(SpanProcessor.class, () -> SimpleSpanProcessor.create(spans))
          .withPropertyValues("management.tracing.sampling.probability=1");

  @AutoClose private final Client other = new Client();

  @Test
  void aWaitLinksToTheTraceOfTheHolder() {
    runner.run(context -> {
      Client client = context.getBean(Client.class);
      Observation holder = request(context, "holder").start();
      Lock lock = holder.scopedChecked(() -> client.lock("linked"));
      Thread waiter =
          Thread.startVirtualThread(
              () -> request(context, "waiter").observe(() -> timeOut(client, "linked")));
      waiter.join();
      holder.scoped(() -> lock.unlock());
      holder.stop();

      SpanData wait = span("lock wait", "WAIT_TIMEOUT");
      SpanData hold = span("lock hold", "SUCCESS");
      assertThat(wait.getParentSpanId()).isEqualTo(span("waiter", null).getSpanId());
      assertThat(hold.getParentSpanId()).isEqualTo(span("holder", null).getSpanId());
      assertThat(wait.getLinks().getFirst().getSpanContext().getSpanId())
          .isEqualTo(hold.getParentSpanId());
      assertThat(wait.getLinks().getFirst().getSpanContext().getTraceId())
          .isEqualTo(hold.getTraceId());
      assertThat(wait.getAttributes().get(AttributeKey.stringKey("lock.key"))).isEqualTo("linked");
      assertThat(hold.getEndEpochNanos() - hold.getStartEpochNanos())
          .isGreaterThanOrEqualTo(WAIT.toNanos());

      checkTimer(context, "lock.wait", "WAIT_TIMEOUT");
      checkTimer(context, "lock.hold", "SUCCESS");
    });
  }

  @Test
  void baggageStaysOutOfTheLock() {
    runner
        .withPropertyValues("management.tracing.baggage.remote-fields=email")
        .run(context ->
            request(context, "holder")
                .observeChecked(() -> {
                  Tracer tracer = context.getBean(Tracer.class);
                  try (var _ = tracer.createBaggageInScope("email", "ann@example.com");
                      var _ = context.getBean(Client.class).lock("baggage")) {
                    assertThat(other.get("baggage").getHolders(0).getMetadataMap())
                        .containsOnlyKeys("traceparent");
                  }
                }));
  }

  @Test
  void aMalformedTraceparentOnlyCostsTheLink() {
    runner.run(context -> {
      var options = new LockOptions().metadata(Map.of("traceparent", "00-x"));
      try (var _ = other.lock("malformed", options)) {
        timeOut(context.getBean(Client.class), "malformed");
      }
      assertThat(span("lock wait", "WAIT_TIMEOUT").getLinks()).isEmpty();
      checkTimer(context, "lock.wait", "WAIT_TIMEOUT");
    });
  }

  private static Observation request(ApplicationContext context, String name) {
    return Observation.createNotStarted(name, context.getBean(ObservationRegistry.class));
  }

  private static void timeOut(Client client, String key) {
    assertThatExceptionOfType(NotAcquiredException.class)
        .isThrownBy(() -> client.lock(key, new LockOptions().waitTimeout(WAIT)));
  }

  private static void checkTimer(ApplicationContext context, String name, String result) {
    Timer timer = context.getBean(MeterRegistry.class).get(name).tag("result", result).timer();
    assertThat(timer.count()).isOne();
    assertThat(timer.totalTime(TimeUnit.MILLISECONDS)).isGreaterThanOrEqualTo(WAIT.toMillis());
    assertThat(timer.getId().getTags()).hasSize(1);
  }

  private SpanData span(String name, String result) {
    AttributeKey<String> attribute = AttributeKey.stringKey("lock.result");
    return spans.getFinishedSpanItems().stream()
        .filter(span -> span.getName().equals(name))
        .filter(span -> result == null || result.equals(span.getAttributes().get(attribute)))
        .findFirst()
        .orElseThrow();
  }
}
