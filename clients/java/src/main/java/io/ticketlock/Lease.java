package io.ticketlock;

import io.ticketlock.v1.LockRequestOrBuilder;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * Renews the lease of a lock, and reports its end.
 *
 * <p>Invariant: only the thread of the client changes it.
 */
final class Lease {
    /** The time in which the reason of a loss can still arrive after a refused renewal. */
    private static final long REASON_MS = 1_000;
    /** The shortest pause between renewals. */
    private static final long RENEW_MS = 50;

    private final Client client;
    private final String key;
    private final boolean autoRenew;
    private final boolean hasMaxHold;
    private final Consumer<LockLostException> onEnded;
    private Future<?> timer = CompletableFuture.completedFuture(null);
    private long ttlMs;
    private String expiryReason = "EXPIRED";
    private volatile long heldUntil;
    /** The latest time at which the server ends the lease, unless it restarts. Zero if it has done so. */
    long serverEnd;
    volatile long fencingToken;
    /** True if the lock is not renewed any more, and its events are ignored. */
    volatile boolean isStopped;

    Lease(Client client, LockRequestOrBuilder request, boolean autoRenew, Consumer<LockLostException> onEnded) {
        this.client = client;
        this.autoRenew = autoRenew;
        this.onEnded = onEnded;
        key = request.getKey();
        hasMaxHold = request.hasMaxHold();
        ttlMs = request.hasTtl() ? Messages.fromProto(request.getTtl()).toMillis() : 30_000;
    }

    /** The clocks of client and server may differ by 1 %, so the client counts on a shorter lease. */
    static long certainPart(long milliseconds) {
        return milliseconds - milliseconds / 50 - Clock.RESOLUTION_MS;
    }

    long validForMs() {
        return isStopped || heldUntil == 0 ? 0 : Math.max(0, heldUntil - Clock.millis());
    }

    /** Extends the lease, and determines until when the lock is held. Without {@code ttl}, it keeps its length. */
    CompletableFuture<Void> renew(Duration ttl, long timeoutMs) {
        long sent = Clock.millis();
        return client.sendRenewal(key, fencingToken, ttl, sent + timeoutMs, true).thenAccept(milliseconds -> {
            if (isStopped || milliseconds == 0) {
                heldUntil = 0;
                serverEnd = 0;
                // The stream tells the reason, if there is one.
                schedule(() -> onEnded.accept(lost("has ended")), REASON_MS);
                throw lost("has ended");
            }
            ttlMs = ttl == null ? ttlMs : ttl.toMillis();
            if (hasMaxHold && milliseconds < certainPart(ttlMs)) {
                expiryReason = "MAX_HOLD";
            }
            heldUntil = Math.max(heldUntil, sent + certainPart(milliseconds));
            serverEnd = Math.max(serverEnd, Clock.millis() + milliseconds + Clock.RESOLUTION_MS);
            if (autoRenew) {
                schedule(this::renewAgain, Math.max(RENEW_MS, validForMs() / 3));
            } else {
                schedule(() -> onEnded.accept(lost("was not extended in time")), validForMs());
            }
        });
    }

    void stop() {
        isStopped = true;
        timer.cancel(false);
    }

    private void renewAgain() {
        long before = heldUntil;
        renew(null, validForMs()).exceptionally(failure -> {
            // Otherwise, a response has already scheduled the next step.
            if (heldUntil == before) {
                schedule(() -> onEnded.accept(lost("could not be renewed: " + failure.getCause().getMessage())), validForMs());
            }
            return null;
        });
    }

    private void schedule(Runnable task, long milliseconds) {
        timer.cancel(false);
        if (!isStopped) {
            timer = client.executor.schedule(task, milliseconds, TimeUnit.MILLISECONDS);
        }
    }

    private LockLostException lost(String problem) {
        return new LockLostException(expiryReason, "the lock " + key + " " + problem);
    }
}
