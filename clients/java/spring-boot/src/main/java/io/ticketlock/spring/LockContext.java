package io.ticketlock.spring;

import io.micrometer.observation.Observation;
import java.time.Duration;

/**
 * A wait or hold that has ended. Its observation starts only then, because a span's link must be
 * known at its start, and because the client does not report the end of every hold.
 */
final class LockContext extends Observation.Context {
  final Duration duration;

  /** The W3C trace context of the holder that a request waited for, or an empty string. */
  final String blockerTraceparent;

  LockContext(Duration duration, String blockerTraceparent) {
    this.duration = duration;
    this.blockerTraceparent = blockerTraceparent;
  }
}
