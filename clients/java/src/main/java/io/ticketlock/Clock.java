package io.ticketlock;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Measures leases, in seconds. They also end while the machine sleeps, but {@link System#nanoTime} can stop then. The uptime of Linux
 * includes this time. Reading it is slow, so that only happens if the time of day has jumped. On other systems, the client notices a loss
 * during sleep with its next renewal.
 */
final class Clock {
    static final double NEVER = Double.POSITIVE_INFINITY;
    private static final double UPTIME_RESOLUTION_SECONDS = 0.01;
    /** The time of day has a resolution of 1 ms. */
    private static final double JUMP_SECONDS = 0.003;
    private static final long ORIGIN = System.nanoTime();
    private static final double UPTIME_AT_ORIGIN = uptimeAhead();
    private static final AtomicReference<Offsets> OFFSETS = new AtomicReference<>(new Offsets(0, 0));

    /** How far the time of day was ahead of the monotonic time when the client last measured the sleep of the machine. */
    private record Offsets(double dayAhead, double slept) {}

    private Clock() {}

    static double now() {
        double monotonic = monotonic();
        double dayAhead = System.currentTimeMillis() / 1e3 - monotonic;
        Offsets offsets = OFFSETS.get();
        if (Math.abs(dayAhead - offsets.dayAhead()) > JUMP_SECONDS) {
            double slept = uptimeAhead() - UPTIME_AT_ORIGIN + UPTIME_RESOLUTION_SECONDS;
            offsets = OFFSETS.updateAndGet(old -> new Offsets(dayAhead, slept > old.slept() ? slept : old.slept()));
        }
        return monotonic + offsets.slept();
    }

    static double seconds(Duration duration) {
        return duration.getSeconds() + duration.getNano() / 1e9;
    }

    static Duration duration(double seconds) {
        return Duration.ofNanos((long) (seconds * 1e9));
    }

    private static double monotonic() {
        return (System.nanoTime() - ORIGIN) / 1e9;
    }

    /** Returns how far the uptime is ahead of the monotonic time, or NaN without an uptime. */
    private static double uptimeAhead() {
        double ahead = Double.NEGATIVE_INFINITY;
        // A pause of this thread makes a result too small, so the largest one is the best.
        for (int attempt = 0; attempt < 3; attempt++) {
            try (InputStream file = new FileInputStream("/proc/uptime")) {
                // Seconds with two decimals, such as "350735.47 234388.90".
                String text = new String(file.readNBytes(64), StandardCharsets.US_ASCII);
                ahead = Math.max(ahead, Double.parseDouble(text.split(" ")[0]) - monotonic());
            } catch (IOException | NumberFormatException error) {
                return Double.NaN;
            }
        }
        return ahead;
    }
}
