package io.ticketlock;

import io.grpc.MethodDescriptor;
import io.ticketlock.v1.GetLockRequest;
import io.ticketlock.v1.LockInfo;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.LockServiceGrpc;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.RenewRequest;
import io.ticketlock.v1.RenewStatus;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.UnlockResult;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/**
 * Connects to the active one of several servers. Threads can share a client.
 *
 * <pre>{@code
 * try (var client = new Client(); var lock = client.lock("reports/daily")) {
 *     // Send lock.fencingToken() with each write.
 * }
 * }</pre>
 */
public final class Client implements AutoCloseable {
    /** The maximum time for which {@link #close} waits for releases. */
    private static final long CLOSE_MS = 5_000;
    private static final ThreadFactory THREADS = task -> {
        Thread thread = new Thread(task, "ticketlock");
        thread.setDaemon(true);
        return thread;
    };

    /** Its single thread makes all changes to locks and connections. */
    final ScheduledExecutorService executor = newExecutor();
    /** Runs the callbacks of the application, so that they can block. */
    final ExecutorService callbacks = Executors.newSingleThreadExecutor(THREADS);
    /** The requests that wait or hold a lock. */
    final Set<Lock> locks = new HashSet<>();
    /** Releases in progress. */
    final Set<CompletableFuture<?>> releases = new HashSet<>();
    final Servers servers;
    final String owner;
    final long timeoutMs;
    /** True if new requests are refused. */
    boolean isClosing;

    /** Connects to the servers in the variable TICKETLOCK_ENDPOINT, by default to {@code http://127.0.0.1:8476}. */
    public Client() {
        this("");
    }

    /** Connects to one or more servers, such as {@code http://a:8476,http://b:8476}. */
    public Client(String endpoints) {
        this(endpoints, new ClientOptions());
    }

    /** Connects with options, for example for TLS. If {@code endpoints} is empty, the default applies. */
    public Client(String endpoints, ClientOptions options) {
        servers = new Servers(endpoints, options, executor);
        owner = options.owner;
        timeoutMs = options.timeout.toMillis();
    }

    /** Waits for a lock. If the thread is interrupted, the request leaves the queue. */
    public Lock lock(String key) throws InterruptedException {
        return lock(key, new LockOptions());
    }

    /** Waits for a lock, with options. Throws {@link NotAcquiredException} if the request ends without a lock. */
    public Lock lock(String key, LockOptions options) throws InterruptedException {
        return new Lock(this, options, options.request.clone().setKey(key)).acquire();
    }

    /** Returns the lock if it is free, and {@code null} otherwise. */
    public Lock tryLock(String key) throws InterruptedException {
        return tryLock(key, new LockOptions());
    }

    /** Returns the lock if it is free, and {@code null} otherwise. */
    public Lock tryLock(String key, LockOptions options) throws InterruptedException {
        LockRequest.Builder request = options.request.clone().setKey(key);
        try {
            return new Lock(this, options, request.setWaitTimeout(Messages.toProto(Duration.ZERO))).acquire();
        } catch (NotAcquiredException error) {
            return null;
        }
    }

    /** Returns who holds the key, and its first 100 waiters in the order of the queue. */
    public LockInfo get(String key) {
        return call(LockServiceGrpc.getGetLockMethod(), GetLockRequest.newBuilder().setKey(key).build()).getLock();
    }

    /** Extends the lease of a detached lock. Returns the time for which it is certainly held, or zero if it has ended. */
    public Duration renew(String key, long fencingToken, Duration ttl) {
        long sent = Clock.millis();
        long milliseconds = join(submit(() -> sendRenewal(key, fencingToken, ttl, sent + timeoutMs, false)));
        return Duration.ofMillis(Math.max(0, sent + Lease.certainPart(milliseconds) - Clock.millis()));
    }

    /** Releases a detached lock. Returns false if it had already ended. */
    public boolean unlockToken(String key, long fencingToken) {
        UnlockRequest request = UnlockRequest.newBuilder().setKey(key).setFencingToken(fencingToken).build();
        return call(LockServiceGrpc.getUnlockMethod(), request).getResult() == UnlockResult.UNLOCK_RESULT_RELEASED;
    }

    /** Releases all locks, cancels all requests, and closes the connections. Waits at most 5 s for a server. */
    @Override
    public void close() {
        if (!executor.isShutdown()) {
            join(submit(() -> {
                isClosing = true;
                List.copyOf(locks).forEach(Lock::leave);
                return CompletableFuture.allOf(releases.toArray(CompletableFuture[]::new))
                        .orTimeout(CLOSE_MS, TimeUnit.MILLISECONDS)
                        .exceptionally(error -> null);
            }));
            join(submit(servers::close));
            executor.shutdown();
            callbacks.shutdown();
        }
    }

    /** The result is the length of the new lease in milliseconds, or zero if the lock has ended. A holder retries after all errors. */
    CompletableFuture<Long> sendRenewal(String key, long fencingToken, Duration ttl, long deadline, boolean isHolder) {
        RenewItem.Builder item = RenewItem.newBuilder().setKey(key).setFencingToken(fencingToken);
        RenewRequest request = RenewRequest.newBuilder()
                // A detached lock can have any owner. Servers of version 0.1 require one.
                .setOwner(isHolder ? owner : "")
                .addItems(ttl == null ? item : item.setTtl(Messages.toProto(ttl)))
                .build();
        return servers.call(LockServiceGrpc.getRenewMethod(), request, deadline, isHolder).thenApply(response -> {
            if (response.getResults(0).getStatus() == RenewStatus.RENEW_STATUS_INVALID_TTL) {
                throw new TicketlockException(
                        "INVALID_TTL", "ttl: " + ttl + " is out of range; by default, the server allows 100 ms to 24 h");
            }
            return Messages.fromProto(response.getResults(0).getTtl()).toMillis();
        });
    }

    private <Q, R> R call(MethodDescriptor<Q, R> method, Q request) {
        return join(submit(() -> servers.call(method, request, Clock.millis() + timeoutMs, false)));
    }

    /** Runs a task in the thread of the client. */
    <T> CompletableFuture<T> submit(Supplier<CompletableFuture<T>> task) {
        try {
            return CompletableFuture.supplyAsync(task, executor).thenCompose(result -> result);
        } catch (RejectedExecutionException error) {
            throw new IllegalStateException("the client is closed", error);
        }
    }

    /** Waits for a result, also if the thread is interrupted. */
    static <T> T join(CompletableFuture<T> result) {
        try {
            return result.join();
        } catch (CompletionException error) {
            throw withStackTrace(error.getCause());
        }
    }

    /** Returns an error of the client's thread with the stack trace of the current thread. */
    static RuntimeException withStackTrace(Throwable error) {
        error.fillInStackTrace();
        return error instanceof RuntimeException exception ? exception : new IllegalStateException(error);
    }

    private static ScheduledExecutorService newExecutor() {
        ScheduledThreadPoolExecutor executor = new ScheduledThreadPoolExecutor(1, THREADS);
        executor.setRemoveOnCancelPolicy(true);
        return executor;
    }
}
