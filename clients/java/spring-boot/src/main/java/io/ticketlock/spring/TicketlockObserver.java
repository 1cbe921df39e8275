package io.ticketlock.spring;

import io.micrometer.observation.ObservationRegistry;
import io.ticketlock.ClientOptions;
import io.ticketlock.Observation;
import java.time.Duration;
import java.util.Optional;
import java.util.function.Consumer;
import org.springframework.beans.factory.ObjectProvider;

/**
 * Records waits and holds as the Micrometer observations {@code lock.wait} and {@code lock.hold}.
 * If you declare your own client, pass this bean to {@link ClientOptions#observer}.
 */
public final class TicketlockObserver implements Consumer<Observation> {
  /** Keeps this class independent of Micrometer Tracing, which is optional. */
  interface TraceSource {
    /** Returns the W3C trace context of the calling thread. */
    Optional<String> traceparent();
  }

  private static final String TRACEPARENT = "traceparent";

  private final ObservationRegistry registry;
  private final TraceSource traces;

  TicketlockObserver(
      ObjectProvider<ObservationRegistry> registry, ObjectProvider<TraceSource> traces) {
    this.registry = registry.getIfUnique(() -> ObservationRegistry.NOOP);
    this.traces = traces.getIfUnique(() -> Optional::empty);
  }

  @Override
  public void accept(Observation event) {
    switch (event.kind()) {
      case WAITING -> traces.traceparent().ifPresent(id -> event.metadata().put(TRACEPARENT, id));
      case GRANTED, REFUSED -> record(event, "wait", event.waited());
      case RELEASED, LOST -> record(event, "hold", event.held());
      default -> {}
    }
  }

  private void record(Observation event, String phase, Duration duration) {
    String result = event.result().isEmpty() ? "GRANTED" : event.result();
    String blocker =
        event.blocker().map(holder -> holder.getMetadataMap().get(TRACEPARENT)).orElse("");
    io.micrometer.observation.Observation.createNotStarted(
            "lock." + phase, () -> new LockContext(duration, blocker), registry)
        .contextualName("lock " + phase)
        .lowCardinalityKeyValue("result", result)
        .highCardinalityKeyValue("lock.key", event.key())
        .highCardinalityKeyValue("lock.result", result)
        .start()
        .stop();
  }
}
