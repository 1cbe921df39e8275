package io.ticketlock;

import static io.ticketlock.Messages.toProto;

import io.ticketlock.v1.LockMode;
import io.ticketlock.v1.LockRequest;
import java.time.Duration;
import java.util.Map;
import java.util.function.Consumer;
import java.util.function.LongConsumer;

/** The options of {@link Client#lock(String, LockOptions)}. Callbacks run in a thread of the client. */
public final class LockOptions {
    final LockRequest.Builder request = LockRequest.newBuilder();
    LongConsumer onQueued;
    Consumer<LockLostException> onLost;
    LongConsumer onContended;
    Consumer<ReleaseRequest> onReleaseRequested;
    boolean autoRenew = true;

    /** Limits the time in the queue. Zero means that the request never waits. Default: no limit. */
    public LockOptions waitTimeout(Duration timeout) {
        request.setWaitTimeout(toProto(timeout));
        return this;
    }

    /**
     * The length of the lease. If this process dies or becomes unreachable, the lock ends after at most this time.
     * Default: 30 s.
     */
    public LockOptions ttl(Duration ttl) {
        request.setTtl(toProto(ttl));
        return this;
    }

    /** The lock blocks others for at least this time, even if it is released earlier. Default: zero. */
    public LockOptions minHold(Duration minHold) {
        request.setMinHold(toProto(minHold));
        return this;
    }

    /** The lock is lost after this time, even if it is renewed. Default: no limit. */
    public LockOptions maxHold(Duration maxHold) {
        request.setMaxHold(toProto(maxHold));
        return this;
    }

    /** If the lock is lost, it still blocks others for this time. Default: zero. */
    public LockOptions lockDelay(Duration delay) {
        request.setLockDelay(toProto(delay));
        return this;
    }

    /** If false, the lock ends with its lease unless the application calls {@link Lock#extend}. Default: true. */
    public LockOptions autoRenew(boolean autoRenew) {
        this.autoRenew = autoRenew;
        return this;
    }

    /** Other shared requests can hold the key at the same time. */
    public LockOptions shared() {
        request.setMode(LockMode.LOCK_MODE_SHARED).clearPermits().clearCapacity();
        return this;
    }

    /** Makes the key a semaphore with {@code capacity} permits, and takes some of them. */
    public LockOptions permits(int permits, int capacity) {
        request.setMode(LockMode.LOCK_MODE_PERMITS).setPermits(permits).setCapacity(capacity);
        return this;
    }

    /** A newer request with this option replaces this one while it waits. */
    public LockOptions newest() {
        request.setNewest(true);
        return this;
    }

    /** Information for everybody who can see the lock. */
    public LockOptions metadata(Map<String, String> metadata) {
        request.putAllMetadata(metadata);
        return this;
    }

    /** Called with the number of requests ahead, whenever it changes. */
    public LockOptions onQueued(LongConsumer onQueued) {
        this.onQueued = onQueued;
        request.getEventsBuilder().setQueueUpdates(true);
        return this;
    }

    /** Called if the lock is lost. */
    public LockOptions onLost(Consumer<LockLostException> onLost) {
        this.onLost = onLost;
        return this;
    }

    /** Called with the number of waiters while the lock is held. */
    public LockOptions onContended(LongConsumer onContended) {
        this.onContended = onContended;
        request.getEventsBuilder().setContended(true);
        return this;
    }

    /** Called if an operator asks for the lock. */
    public LockOptions onReleaseRequested(Consumer<ReleaseRequest> onReleaseRequested) {
        this.onReleaseRequested = onReleaseRequested;
        return this;
    }
}
