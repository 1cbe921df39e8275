package io.ticketlock;

import com.google.protobuf.ByteString;
import com.google.protobuf.Duration;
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
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.RenewRequest;
import io.ticketlock.v1.RenewResult;
import io.ticketlock.v1.RenewStatus;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.UnlockResponse;
import io.ticketlock.v1.UnlockResult;
import java.security.SecureRandom;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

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
    /** The time in which the reason of a loss can still arrive after a refused renewal. */
    private static final long REASON_MS = 1_000;
    /** The maximum time for releases in the background, because {@link Client#close} waits for them. */
    private static final long LEAVE_MS = 5_000;
    /** The shortest pause between renewals. */
    private static final long RENEW_MS = 50;
    /** The codes of a stream that a proxy has ended. */
    private static final Set<Status.Code> RESET = Set.of(Status.Code.CANCELLED, Status.Code.INTERNAL, Status.Code.UNKNOWN);

    private final Client client;
    private final LockOptions options;
    private final LockRequest.Builder request;
    private final CompletableFuture<Void> granted = new CompletableFuture<>();
    /** Has no error if the lock was released. */
    private final CompletableFuture<Void> ended = new CompletableFuture<>();
    /** Completed when {@link #leave} has finished. */
    private CompletableFuture<Void> left = CompletableFuture.completedFuture(null);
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
    private Future<?> renewal = CompletableFuture.completedFuture(null);
    /** True if the lock is not renewed any more, and its events are ignored. */
    private volatile boolean isStopped;
    private volatile long fencingToken;
    private volatile long heldUntil;

    Lock(Client client, LockOptions options, LockRequest.Builder request) {
        byte[] id = new byte[16];
        RANDOM.nextBytes(id);
        this.client = client;
        this.options = options;
        this.request = request.setOwner(client.owner)
                .setRequestId(ByteString.copyFrom(id))
                .setClientRenews(true)
                .setOnDisconnect(OnDisconnect.ON_DISCONNECT_GRACE);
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
        return fencingToken;
    }

    /** True if nobody else can hold the lock at this moment. */
    public boolean isHeld() {
        return !isStopped && Clock.millis() < heldUntil;
    }

    /** Releases the lock after successful work. Throws {@link LockLostException} if it was lost before. */
    public void unlock() {
        unlock(true, "");
    }

    /** Releases the lock, and tells the next holder whether the work was successful. */
    public void unlock(boolean success, String note) {
        OutcomeStatus status = success ? OutcomeStatus.OUTCOME_STATUS_SUCCESS : OutcomeStatus.OUTCOME_STATUS_FAILURE;
        finish(Outcome.newBuilder().setStatus(status).setNote(note).build());
    }

    /**
     * Releases the lock. Throws {@link LockLostException} if it was lost before. If no server responds, the lock ends
     * with its lease.
     */
    @Override
    public void close() {
        try {
            finish(Outcome.getDefaultInstance());
        } catch (UnavailableException error) {
            String text = "the lock " + key() + " was not released, so it ends with its lease: " + error.getMessage();
            LOG.log(System.Logger.Level.WARNING, text);
        }
    }

    private void finish(Outcome outcome) {
        // A lock that has ended needs no server, so its client may be closed.
        if (!ended.isDone()) {
            boolean wasHeld = Clock.millis() < heldUntil;
            Client.join(client.submit(() -> release(outcome, client.timeoutMs)
                    .thenAccept(response -> onReleased(response, wasHeld))));
        }
        Client.join(ended);
    }

    /** Waits until the lock is held. */
    Lock acquire() throws InterruptedException {
        try {
            client.submit(this::start).get();
            return this;
        } catch (InterruptedException error) {
            client.submit(this::leave);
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
            Duration wait = request.getWaitTimeout();
            giveUpAt = Clock.millis() + wait.getSeconds() * 1_000 + wait.getNanos() / 1_000_000 + EXTRA_MS;
        }
        follow();
        // Only the response to a renewal tells for how long the lock is held.
        return granted.thenCompose(ignored -> renew()).whenComplete((ignored, error) -> {
            if (error != null && error.getCause() instanceof UnavailableException) {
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
    CompletableFuture<Void> leave() {
        if (!ended.isDone()) {
            left = release(Outcome.getDefaultInstance(), storeId.isEmpty() ? REASON_MS : LEAVE_MS).handle((response, error) -> {
                client.locks.remove(this);
                return null;
            });
            ended.complete(null);
            granted.completeExceptionally(new IllegalStateException("the client is closed"));
        }
        return left;
    }

    /** Releases the lock or leaves the queue. From now on, only the response tells whether the lock was lost. */
    private CompletableFuture<UnlockResponse> release(Outcome outcome, long milliseconds) {
        stop();
        UnlockRequest unlock = UnlockRequest.newBuilder()
                .setKey(request.getKey())
                .setOwner(request.getOwner())
                .setRequestId(request.getRequestId())
                .setFencingToken(fencingToken)
                .setOutcome(outcome)
                .build();
        // Order: an unlock that overtakes its request has no effect.
        return responded.handle((response, timeout) -> Clock.millis() + milliseconds)
                .thenComposeAsync(deadline ->
                        client.servers.call(LockServiceGrpc.getUnlockMethod(), unlock, deadline), client.executor)
                .whenComplete((response, error) -> stream.cancel("the request has ended", null));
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
        if (!isStopped) {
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
        if (isStopped) {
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

    private void onCompleted(Servers.Route route) {
        mayBeUnlocked |= hasEvents;
        onDisconnect(route, Servers.ENDED_EARLY.asRuntimeException());
    }

    private void onResponse(LockResponse response) {
        responded.complete(null);
        hasEvents = true;
        unavailableAt = Long.MAX_VALUE;
        if (isStopped) {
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
                fencingToken = response.getGranted().getFencingToken();
                // From now on, a repeated request must not wait for another lock.
                request.getAttachBuilder().setMode(AttachMode.ATTACH_MODE_ONLY);
                granted.complete(null);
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

    /** Extends the lease, and determines until when the lock is held. */
    private CompletableFuture<Void> renew() {
        long sent = Clock.millis();
        RenewItem item = RenewItem.newBuilder().setKey(key()).setFencingToken(fencingToken).build();
        RenewRequest renew = RenewRequest.newBuilder().addItems(item).build();
        long deadline = heldUntil == 0 ? sent + client.timeoutMs : heldUntil;
        return client.servers.call(LockServiceGrpc.getRenewMethod(), renew, deadline).thenAccept(response -> {
            RenewResult result = response.getResults(0);
            if (isStopped || result.getStatus() != RenewStatus.RENEW_STATUS_RENEWED) {
                throw lost(LostReason.LOST_REASON_EXPIRED, "has ended");
            }
            Duration ttl = result.getTtl();
            long milliseconds = ttl.getSeconds() * 1000 + ttl.getNanos() / 1_000_000;
            // The clocks of client and server may differ by 1 %, so the client counts on a shorter lease.
            long end = sent + milliseconds - milliseconds / 50 - Clock.RESOLUTION_MS;
            heldUntil = end;
            schedule(this::renewAgain, Math.max(RENEW_MS, (end - Clock.millis()) / 3));
        });
    }

    private void renewAgain() {
        renew().exceptionally(failure -> {
            if (failure.getCause() instanceof LockLostException lost) {
                heldUntil = 0;
                // The stream tells the reason, if there is one.
                schedule(() -> end(lost), REASON_MS);
            } else {
                String problem = "could not be renewed: " + failure.getCause().getMessage();
                schedule(() -> end(lost(LostReason.LOST_REASON_EXPIRED, problem)), heldUntil - Clock.millis());
            }
            return null;
        });
    }

    private void schedule(Runnable task, long milliseconds) {
        if (!isStopped) {
            renewal = client.executor.schedule(task, milliseconds, TimeUnit.MILLISECONDS);
        }
    }

    /** Ends the lock with an error if it was lost. */
    private void end(LockLostException error) {
        if (!ended.isDone()) {
            stop();
            stream.cancel("the lock has ended", null);
            client.locks.remove(this);
            if (error == null) {
                ended.complete(null);
            } else {
                ended.completeExceptionally(error);
            }
            if (error != null && options.onLost != null) {
                client.callbacks.execute(() -> options.onLost.accept(error));
            }
        }
    }

    private void stop() {
        isStopped = true;
        renewal.cancel(false);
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
