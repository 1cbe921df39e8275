package net.javacrumbs.shedlock.core;

import java.time.Instant;

/** See LockProvider. */
public interface LockConfiguration {
    String getName();

    Instant getLockAtLeastUntil();

    default Instant getLockAtMostUntil() {
        return Instant.now().plusSeconds(3_600);
    }
}
