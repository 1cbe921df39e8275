package io.ticketlock.spring;

import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;
import io.micrometer.core.instrument.observation.MeterObservationHandler;
import io.micrometer.observation.Observation;
import java.time.Duration;
import java.util.stream.LongStream;

/** Records the duration of each {@link LockContext} in a histogram. */
final class MeterHandler implements MeterObservationHandler<LockContext> {
  private static final Duration[] BUCKETS =
      LongStream.of(1, 5, 25, 100, 250, 1_000, 2_500, 10_000, 30_000, 60_000, 300_000, 900_000)
          .mapToObj(Duration::ofMillis)
          .toArray(Duration[]::new);

  private final MeterRegistry registry;

  MeterHandler(MeterRegistry registry) {
    this.registry = registry;
  }

  @Override
  public boolean supportsContext(Observation.Context context) {
    return context instanceof LockContext;
  }

  @Override
  public void onStop(LockContext context) {
    Timer.Builder timer = Timer.builder(context.getName()).serviceLevelObjectives(BUCKETS);
    context.getLowCardinalityKeyValues().forEach(tag -> timer.tag(tag.getKey(), tag.getValue()));
    timer.register(registry).record(context.duration);
  }
}
