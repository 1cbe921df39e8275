package io.ticketlock.shedlock;

import io.ticketlock.Client;
import io.ticketlock.Lock;
import io.ticketlock.LockLostException;
import io.ticketlock.LockOptions;
import io.ticketlock.TicketlockException;
import java.time.Duration;
import java.time.Instant;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Lets ShedLock use Ticketlock. Return an object of this class as the bean of the type {@code LockProvider}. The name of a task is its key.
 *
 * <p>The lock of a task that hangs is released after {@code lockAtMostFor}, and that of a process that dies within 30 s. The server keeps
 * it for {@code lockAtLeastFor}, also if the process ends before. {@code LockExtender} sets both times again, but cannot shorten the first
 * {@code lockAtLeastFor}. ShedLock cannot tell a task that it has lost its lock, so a loss is logged, and later extensions fail.
 */
public final class TicketlockLockProvider implements ExtensibleLockProvider {
    private static final System.Logger LOG = System.getLogger("io.ticketlock");
    private static final long TTL_MIN_MS = 1_000;
    private static final long TTL_MAX_MS = 30_000;

    private final Client client;

    /** The application still owns the client, and closes it after its tasks have ended. */
    public TicketlockLockProvider(Client client) {
        this.client = Objects.requireNonNull(client, "client: expected a value, not null");
    }

    @Override
    public Optional<SimpleLock> lock(LockConfiguration configuration) {
        Instant atMostUntil = configuration.getLockAtMostUntil();
        LockOptions options = new LockOptions()
                .ttl(Duration.ofMillis(Math.max(TTL_MIN_MS, Math.min(TTL_MAX_MS, millisUntil(atMostUntil)))))
                .minHold(Duration.ofMillis(millisUntil(configuration.getLockAtLeastUntil())))
                .onLost(error -> LOG.log(System.Logger.Level.WARNING, "a task is not protected any more: " + error.getMessage()));
        try {
            Lock lock = client.tryLock(configuration.getName(), options);
            return lock == null ? Optional.empty() : Optional.of(new TaskLock(lock, atMostUntil, Instant.EPOCH));
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
            return Optional.empty();
        }
    }

    private static long millisUntil(Instant time) {
        Instant now = ClockProvider.now();
        return time.isAfter(now) ? Duration.between(now, time).toMillis() : 0;
    }

    /** Runs a release at this time, unless the result is cancelled before. It needs a thread of its own, because it waits for a server. */
    private static CompletableFuture<Void> at(Instant time, Runnable release) {
        CompletableFuture<Void> timer = new CompletableFuture<>();
        timer.thenRun(() -> {
            Thread thread = new Thread(() -> {
                try {
                    release.run();
                } catch (TicketlockException | IllegalStateException error) {
                    LOG.log(System.Logger.Level.DEBUG, "the lock of a task has ended, or ends with its lease", error);
                }
            }, "ticketlock-shedlock");
            thread.setDaemon(true);
            thread.start();
        });
        return timer.completeOnTimeout(null, millisUntil(time), TimeUnit.MILLISECONDS);
    }

    /**
     * As ShedLock requires, an extension replaces this object. Unlike with {@code AbstractSimpleLock}, one that fails does not, because
     * ShedLock still unlocks this object after the task, and an error there would hide that of the task.
     */
    private final class TaskLock implements SimpleLock {
        private final Lock lock;
        /** The minimum of an extension, which the server does not know. */
        private final Instant atLeastUntil;
        /** Releases the lock after {@code lockAtMostFor}. */
        private final CompletableFuture<Void> limit;
        private final AtomicBoolean isUsed = new AtomicBoolean();

        TaskLock(Lock lock, Instant atMostUntil, Instant atLeastUntil) {
            this.lock = lock;
            this.atLeastUntil = atLeastUntil;
            limit = at(atMostUntil, () -> {
                LOG.log(System.Logger.Level.WARNING, "the task " + lock.key() + " is not protected any more: lockAtMostFor is over");
                lock.unlock(false, "lockAtMostFor is over");
            });
        }

        @Override
        public void unlock() {
            boolean isHeld = use();
            try (lock) {
                if (isHeld && millisUntil(atLeastUntil) > 0) {
                    // The lease keeps the lock if this process ends. It can be too long, so the lock is also released on time.
                    lock.extend(Duration.ofMillis(Math.max(TTL_MIN_MS, millisUntil(atLeastUntil))));
                    long token = lock.detach();
                    at(atLeastUntil, () -> client.unlockToken(lock.key(), token));
                }
            } catch (LockLostException ignored) {
                // The callback logs it.
            }
        }

        @Override
        public Optional<SimpleLock> extend(Duration lockAtMostFor, Duration lockAtLeastFor) {
            // This checks the arguments.
            LockConfiguration next = new LockConfiguration(ClockProvider.now(), lock.key(), lockAtMostFor, lockAtLeastFor);
            if (use()) {
                return Optional.of(new TaskLock(lock, next.getLockAtMostUntil(), next.getLockAtLeastUntil()));
            }
            isUsed.set(false);
            return Optional.empty();
        }

        /** Stops the timer. Returns true if the lock is still held. */
        private boolean use() {
            if (isUsed.getAndSet(true)) {
                throw new IllegalStateException("the lock " + lock.key() + " was already unlocked or extended");
            }
            return limit.cancel(false) && lock.isHeld();
        }
    }
}
