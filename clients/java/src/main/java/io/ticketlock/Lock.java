package io.ticketlock;

import com.google.protobuf.ByteString;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Status;
import io.ticketlock.v1.AttachMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.LockResponse;
import io.ticketlock.v1.LockServiceGrpc;
import io.ticketlock.v1.Lost;
import io.ticketlock.v1.LostReason;
import io.ticketlock.v1.OnDisconnect;
import io.ticketlock.v1.Operator;
import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.OutcomeStatus;
import io.ticketlock.v1.Refused;
import io.ticketlock.v1.RevokeRequested;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.UnlockResponse;
import io.ticketlock.v1.UnlockResult;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * A lock that this client holds. It is renewed until it is released or lost.
 *
 * <p>Invariant: only the thread of the client changes a lock. The fields that other threads read are volatile.
 */
public final class Lock implements AutoCloseable {
    private static final System.Logger LOG = System.getLogger("io.ticketlock");
    private static final SecureRandom RANDOM = new SecureRandom();
    /** The maximum time until the first server responds. */
    private static final long CONNECT_MS = 5_000;
    /** Without a server, a request with a wait timeout fails this long after its timeout. */
    private static final long EXTRA_MS = 3_000;
    /** The maximum time for the release of a request to which no server has ever responded. Probably none knows it. */
    private static final long UNKNOWN_REQUEST_MS = 1_000;
    /** The codes of a stream that a proxy has ended. */
    private static final Set<Status.Code> RESET = Set.of(Status.Code.CANCELLED, Status.Code.INTERNAL, Status.Code.UNKNOWN);

    private final Client client;
    private final LockOptions options;
    private final LockRequest.Builder request;
    private final Lease lease;
    private final CompletableFuture<Void> granted = new CompletableFuture<>();
    /** Has no error if the lock was released. */
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    /** Set when the release starts. */
    private CompletableFuture<Void> releasing;
    private ByteString storeId = ByteString.EMPTY;
    private ClientCall<LockRequest, LockResponse> stream;
    /** Completed by the first response of the stream, or if there is none in time. */
    private CompletableFuture<Void> responded;
    /** True if the current stream has received an event. */
    private boolean hasEvents;
    /**
     * The stream has ended without an error or a last event. Either another program has released the lock, or a proxy
     * has ended the stream. The next stream tells which.
     */
    private boolean mayBeUnlocked;
    /** The earliest time for the next stream. */
    private long retryAt;
    /** Without a connection, a request that waits fails at this time. */
    private long unavailableAt;
    /** The same for a request with a wait timeout, even if it was connected before. */
    private long giveUpAt = Long.MAX_VALUE;
    /** The number of attempts that the server has refused with a delay. They have changed nothing. */
    private long refusals;
    private volatile OptionalInt slot = OptionalInt.empty();

    Lock(Client client, LockOptions options, LockRequest.Builder request) {
        byte[] id = new byte[16];
        RANDOM.nextBytes(id);
        this.client = client;
        this.options = options;
        this.request = request.setOwner(client.owner)
                .setRequestId(ByteString.copyFrom(id))
                .setClientRenews(true)
                .setOnDisconnect(OnDisconnect.ON_DISCONNECT_GRACE);
        lease = new Lease(client, request, options.autoRenew, this::onLeaseEnded);
    }

    /** The name of the lock. */
    public String key() {
        return request.getKey();
    }

    /**
     * Higher than all earlier tokens of this key. Resources should refuse writes with a smaller token than the highest
     * one that they have seen.
     */
    public long fencingToken() {
        return lease.fencingToken;
    }

    /** With permits: a number from 0 to capacity - 1 that no other holder has. */
    public OptionalInt slot() {
        return slot;
    }

    /** True if the lock is certainly held at this moment. */
    public boolean isHeld() {
        return lease.validForMs() > 0;
    }

    /** The time for which the lock is certainly held without another renewal. */
    public Duration validFor() {
        return Duration.ofMillis(lease.validForMs());
    }

    /** Starts a new lease now. The lock never ends earlier for it. Throws {@link LockLostException} if it has ended. */
    public void extend(Duration ttl) {
        Client.join(client.submit(() -> {
            checkHeld();
            return lease.renew(ttl, Math.min(lease.validForMs(), client.timeoutMs));
        }));
    }

    /**
     * Leaves the lock to its lease. Returns the fencing token, with which any client can call {@link Client#renew} and
     * {@link Client#unlockToken}.
     */
    public long detach() {
        return Client.join(client.submit(() -> {
            checkHeld();
            end(null);
            return CompletableFuture.completedFuture(fencingToken());
        }));
    }

    /**
     * Releases the lock after successful work. Throws {@link LockLostException} if it was lost before. After
     * {@link UnavailableException}, the release continues in the background.
     */
    public void unlock() {
        unlock(true, "");
    }

    /** Releases the lock, and tells the next holder whether the work was successful. */
    public void unlock(boolean success, String note) {
        finish(Messages.outcome(success, note));
    }

    /** Like {@link #unlock()}, but returns false if there was nothing to release, because the lock was released or lost before. */
    public boolean release() {
        try {
            return finish(Messages.outcome(true, ""));
        } catch (LockLostException error) {
            return false;
        }
    }

    /**
     * Releases the lock. Throws {@link LockLostException} if it was lost before. If no server responds, the release
     * continues in the background.
     */
    @Override
    public void close() {
        try {
            finish(Outcome.getDefaultInstance());
        } catch (UnavailableException error) {
            LOG.log(System.Logger.Level.WARNING, error.getMessage());
        }
    }

    private void checkHeld() {
        // Throws the reason of a loss.
        ended.getNow(null);
        if (!isHeld()) {
            throw lost(LostReason.LOST_REASON_EXPIRED, "has ended");
        }
    }

    /** Returns true if this call has started the release. */
    private boolean finish(Outcome outcome) {
        // A lock that has ended needs no server, so its client may be closed.
        Boolean isFirst = ended.isDone() ? Boolean.FALSE : Client.join(client.submit(() -> {
            boolean wasRunning = !lease.isStopped;
            return (ended.isDone() ? ended : startRelease(outcome)).thenApply(ignored -> wasRunning);
        }).completeOnTimeout(null, client.timeoutMs, TimeUnit.MILLISECONDS));
        if (isFirst == null) {
            throw new UnavailableException(
                    "UNAVAILABLE", "no server has confirmed the release of " + key() + "; the client tries until it is closed");
        }
        Client.join(ended);
        return isFirst;
    }

    /** Waits until the lock is held. */
    Lock acquire() throws InterruptedException {
        try {
            client.submit(this::start).get();
            return this;
        } catch (InterruptedException error) {
            client.submit(() -> {
                leave();
                return ended;
            });
            throw error;
        } catch (ExecutionException error) {
            throw Client.withStackTrace(error.getCause());
        }
    }

    private CompletableFuture<Void> start() {
        if (client.isClosing) {
            throw new IllegalStateException("the client is closed");
        }
        client.locks.add(this);
        unavailableAt = Clock.millis() + Math.min(CONNECT_MS, client.timeoutMs);
        if (request.hasWaitTimeout()) {
            giveUpAt = Clock.millis() + Messages.fromProto(request.getWaitTimeout()).toMillis() + EXTRA_MS;
        }
        follow();
        // Only the response to a renewal tells for how long the lock is held.
        return granted.thenCompose(ignored -> lease.renew(null, client.timeoutMs)).whenComplete((ignored, error) -> {
            if (error != null && (error.getCause() instanceof UnavailableException || fencingToken() != 0)) {
                leave();
            } else if (error != null) {
                end(null);
            }
        });
    }

    /**
     * Releases the lock or leaves the queue in the background. After an error, the lock ends with its lease, or the
     * request with its connection.
     */
    void leave() {
        if (!lease.isStopped && stream != null) {
            releaseIfKnown();
            end(null);
            granted.completeExceptionally(new IllegalStateException("the client is closed"));
        }
    }

    private void releaseIfKnown() {
        if (request.getAttach().getNumber() > refusals) {
            startRelease(Outcome.getDefaultInstance());
        }
    }

    /** Releases the lock or leaves the queue. From now on, only the response tells whether the lock was lost. */
    private CompletableFuture<Void> startRelease(Outcome outcome) {
        if (releasing == null) {
            boolean wasHeld = isHeld();
            Outcome none = Outcome.getDefaultInstance();
            lease.stop();
            // Order: an unlock that overtakes its request has no effect.
            releasing = responded.exceptionally(timeout -> null)
                    .thenComposeAsync(ignored -> sendUnlock(outcome, false), client.executor)
                    // The lock must not stay held because of a note that is too long.
                    .exceptionallyCompose(error -> outcome.equals(none) ? CompletableFuture.failedFuture(error)
                            : sendUnlock(none, false).thenCompose(ignored -> CompletableFuture.failedFuture(error)))
                    .thenAccept(response -> onReleased(response, wasHeld))
                    .whenComplete((ignored, error) -> {
                        end(null);
                        stream.cancel("the request has ended", null);
                    });
            track(releasing);
        }
        return releasing;
    }

    /** Reports the loss. Also tells the server, which starts the lease again if it restarts. */
    private void onLeaseEnded(LockLostException error) {
        if (lease.serverEnd != 0) {
            Outcome.Builder outcome = Outcome.newBuilder();
            if (!Messages.fromProto(request.getLockDelay()).isZero()) {
                // Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
                outcome.setStatus(OutcomeStatus.OUTCOME_STATUS_LOST);
            }
            Executor afterLease = task -> client.executor.schedule(task, lease.serverEnd - Clock.millis(), TimeUnit.MILLISECONDS);
            track(granted.thenComposeAsync(ignored -> sendUnlock(outcome.build(), true), afterLease));
        }
        end(error);
    }

    private CompletableFuture<UnlockResponse> sendUnlock(Outcome outcome, boolean abandoned) {
        UnlockRequest unlock = UnlockRequest.newBuilder()
                .setKey(request.getKey())
                .setOwner(request.getOwner())
                .setRequestId(request.getRequestId())
                .setFencingToken(fencingToken())
                .setOutcome(outcome)
                .setAbandoned(abandoned)
                .build();
        long deadline = storeId.isEmpty() ? Clock.millis() + UNKNOWN_REQUEST_MS : Long.MAX_VALUE;
        return client.servers.call(LockServiceGrpc.getUnlockMethod(), unlock, deadline, false);
    }

    /** Lets {@link Client#close} wait for a release. */
    private void track(CompletableFuture<?> release) {
        client.releases.add(release);
        release.whenComplete((ignored, error) -> client.releases.remove(release));
    }

    private void onReleased(UnlockResponse response, boolean wasHeld) {
        LostReason reason = response.getEndedBy();
        boolean hasReason = reason != LostReason.LOST_REASON_UNSPECIFIED;
        UnlockResult result = response.getResult();
        // The result of a repeated unlock is ALREADY_RELEASED if the first response was lost.
        boolean isRepeated = result == UnlockResult.UNLOCK_RESULT_ALREADY_RELEASED && wasHeld && !hasReason;
        boolean isReleased = result == UnlockResult.UNLOCK_RESULT_RELEASED || isRepeated;
        end(isReleased ? null : lost(hasReason ? reason : LostReason.LOST_REASON_EXPIRED, "was lost"));
    }

    /** Opens a stream with the events of the request. After a lost connection, the same request continues. */
    private void follow() {
        if (!lease.isStopped) {
            Servers.Route route = client.servers.route();
            hasEvents = false;
            retryAt = Clock.millis() + Servers.RETRY_MS;
            request.getAttachBuilder().setNumber(request.getAttach().getNumber() + 1);
            stream = client.servers.start(route, LockServiceGrpc.getLockMethod(), request.build(), CallOptions.DEFAULT,
                    this::onResponse, error -> onDisconnect(route, error), () -> onCompleted(route));
            // A server that works responds at once.
            responded = new CompletableFuture<Void>().orTimeout(Servers.CALL_MS, TimeUnit.MILLISECONDS);
            responded.exceptionallyAsync(timeout -> {
                stream.cancel("the server does not respond", null);
                return null;
            }, client.executor);
        }
    }

    private void onDisconnect(Servers.Route route, Throwable error) {
        responded.complete(null);
        if (lease.isStopped) {
            return;
        }
        Optional<Duration> delay = TicketlockException.backOffDelay(error);
        if (delay.isPresent()) {
            backOff(error, delay.get());
            return;
        }
        // A lock that is already held only depends on its renewals.
        if (!TicketlockException.isTransient(error) && !granted.isDone()) {
            granted.completeExceptionally(TicketlockException.fromGrpc(error));
            return;
        }
        // If a proxy ends a stream that has worked, the address is probably still the right one.
        client.servers.failOver(route, error, hasEvents && RESET.contains(Status.fromThrowable(error).getCode()));
        long now = Clock.millis();
        if (now > Math.min(unavailableAt, giveUpAt) && !granted.isDone()) {
            granted.completeExceptionally(TicketlockException.fromGrpc(error));
        } else {
            unavailableAt = Math.min(unavailableAt, now + client.timeoutMs);
            client.executor.schedule(this::follow, retryAt - now, TimeUnit.MILLISECONDS);
        }
    }

    /** Repeats a refused request after a pause, or reports the error if the wait for the lock would end before. */
    private void backOff(Throwable error, Duration delay) {
        refusals++;
        unavailableAt = Long.MAX_VALUE;
        // The random part keeps the clients from coming back together.
        long pauseMs = (long) Math.ceil(delay.toMillis() * (1 + RANDOM.nextDouble() / 2));
        if (request.hasWaitTimeout() && !granted.isDone()) {
            long leftMs = giveUpAt - EXTRA_MS - Clock.millis() - pauseMs;
            if (leftMs <= 0) {
                releaseIfKnown();
                granted.completeExceptionally(TicketlockException.fromGrpc(error));
                return;
            }
            request.setWaitTimeout(Messages.toProto(Duration.ofMillis(leftMs)));
        }
        client.executor.schedule(this::follow, pauseMs, TimeUnit.MILLISECONDS);
    }

    private void onCompleted(Servers.Route route) {
        mayBeUnlocked |= hasEvents;
        onDisconnect(route, Servers.ENDED_EARLY.asRuntimeException());
    }

    private void onResponse(LockResponse response) {
        responded.complete(null);
        hasEvents = true;
        unavailableAt = Long.MAX_VALUE;
        if (lease.isStopped) {
            return;
        }
        ByteString store = response.getStoreId();
        if (granted.isDone() && !store.isEmpty() && !store.equals(storeId)) {
            end(lost(LostReason.LOST_REASON_STORE_CHANGED, "is not in the store of the server"));
        }
        storeId = store.isEmpty() ? storeId : store;
        switch (response.getEventCase()) {
            case QUEUED -> client.callbacks.execute(() -> {
                // After the wait, the position would only be confusing.
                if (options.onQueued != null && !granted.isDone()) {
                    options.onQueued.accept(response.getQueued().getPosition());
                }
            });
            case GRANTED -> {
                mayBeUnlocked = false;
                lease.fencingToken = response.getGranted().getFencingToken();
                slot = response.getGranted().hasSlot() ? OptionalInt.of(response.getGranted().getSlot()) : OptionalInt.empty();
                // From now on, a repeated request must not wait for another lock.
                request.getAttachBuilder().setMode(AttachMode.ATTACH_MODE_ONLY);
                granted.complete(null);
            }
            case CONTENDED ->
                    callBack(options.onContended == null ? null : options.onContended::accept, response.getContended().getWaiters());
            case REVOKE_REQUESTED -> {
                RevokeRequested asked = response.getRevokeRequested();
                Duration within = Messages.fromProto(asked.getTimeLeft());
                callBack(options.onReleaseRequested, new ReleaseRequest(asked.getBy(), asked.getReason(), within));
            }
            case LOST -> {
                Lost lost = response.getLost();
                String details = lost.getBy().isEmpty() ? "" : ": " + lost.getBy() + ": " + lost.getMessage();
                LockLostException error = lost(lost.getReason(), "was lost" + details);
                end(error);
                // The grant itself may have been lost with an earlier stream.
                granted.completeExceptionally(error);
            }
            case REFUSED -> {
                if (granted.isDone() && mayBeUnlocked) {
                    end(new LockLostException("UNLOCKED", "another program has released the lock " + key()));
                } else if (granted.isDone()) {
                    end(lost(LostReason.LOST_REASON_EXPIRED, "has ended while the connection was lost"));
                } else {
                    granted.completeExceptionally(notAcquired(response.getRefused()));
                }
            }
            default -> { }
        }
    }

    /** Ends the lock with an error if it was lost. */
    private void end(LockLostException error) {
        if (!ended.isDone()) {
            lease.stop();
            if (releasing == null) {
                stream.cancel("the lock has ended", null);
            }
            client.locks.remove(this);
            if (error == null) {
                ended.complete(null);
            } else {
                ended.completeExceptionally(error);
                callBack(options.onLost, error);
            }
        }
    }

    private <T> void callBack(Consumer<T> callback, T value) {
        if (callback != null) {
            client.callbacks.execute(() -> callback.accept(value));
        }
    }

    private LockLostException lost(LostReason reason, String problem) {
        return new LockLostException(withoutPrefix(reason), "the lock " + key() + " " + problem);
    }

    private NotAcquiredException notAcquired(Refused refused) {
        String text = "the lock " + key() + " was not acquired";
        if (refused.getObstacle().hasHolder()) {
            text += ", because " + refused.getObstacle().getHolder().getOwner() + " holds it";
        } else if (refused.getObstacle().hasOperator()) {
            Operator operator = refused.getObstacle().getOperator();
            text += ": " + operator.getBy() + ": " + operator.getMessage();
        }
        return new NotAcquiredException(withoutPrefix(refused.getReason()), text);
    }

    /** Returns the name of a reason, such as {@code WAIT_TIMEOUT}. */
    private static String withoutPrefix(Enum<?> reason) {
        return reason.name().replaceFirst("^[A-Z]+_REASON_", "");
    }
}
