package io.ticketlock;

import com.google.protobuf.Duration.Builder;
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

    private static Builder toProto(Duration duration) {
        return com.google.protobuf.Duration.newBuilder().setSeconds(duration.getSeconds()).setNanos(duration.getNano());
    }
}
