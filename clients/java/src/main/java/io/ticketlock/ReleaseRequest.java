package io.ticketlock;

import java.time.Duration;

/** An operator asks for a lock. It is revoked unless it is released {@code within} this time. */
public record ReleaseRequest(String by, String message, Duration within) {}
