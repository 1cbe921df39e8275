package io.ticketlock;

import java.time.Duration;
import java.util.Objects;

/** Checks the arguments of the application. Each error names its option. The server checks the ranges, because it has the limits. */
final class Arguments {
    /** Programs write "no limit" as {@code ChronoUnit.FOREVER.getDuration()}, or as {@code Long.MAX_VALUE} of some unit. */
    private static final Duration ENDLESS = Duration.ofDays(100 * 365);

    private Arguments() {}

    static <T> T required(String name, T value) {
        return Objects.requireNonNull(value, () -> name + ": expected a value, not null");
    }

    static com.google.protobuf.Duration duration(String name, Duration value) {
        return Messages.toProto(required(name, value));
    }

    static boolean isEndless(Duration value) {
        return value.compareTo(ENDLESS) >= 0;
    }
}
