import io.ticketlock.Client;
import io.ticketlock.Lock;
import io.ticketlock.LockLostException;
import io.ticketlock.LockOptions;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Lets ShedLock use Ticketlock. Copy this class to your application, and return an object of it as the bean of the type
 * {@code LockProvider}.
 *
 * <p>The lock of a task that hangs is released after {@code lockAtMostFor}, and that of a process that dies within 30 s.
 * The server keeps it for {@code lockAtLeastFor}, also if the process ends before. {@code LockExtender} sets both times
 * again, but cannot shorten the first {@code lockAtLeastFor}.
 */
public final class TicketlockLockProvider implements LockProvider {
    private static final long TTL_MIN_MS = 1_000;
    private static final long TTL_MAX_MS = 30_000;

    private final Client client;

    public TicketlockLockProvider(Client client) {
        this.client = client;
    }

    @Override
    public Optional<SimpleLock> lock(LockConfiguration configuration) {
        Instant atMostUntil = configuration.getLockAtMostUntil();
        LockOptions options = new LockOptions()
                .ttl(Duration.ofMillis(Math.max(TTL_MIN_MS, Math.min(TTL_MAX_MS, millisUntil(atMostUntil)))))
                .minHold(Duration.ofMillis(millisUntil(configuration.getLockAtLeastUntil())));
        try {
            Lock lock = client.tryLock(configuration.getName(), options);
            return lock == null ? Optional.empty() : Optional.of(new TaskLock(lock, atMostUntil, Instant.EPOCH));
        } catch (InterruptedException error) {
            Thread.currentThread().interrupt();
            return Optional.empty();
        }
    }

    private static long millisUntil(Instant time) {
        return Math.max(0, Duration.between(Instant.now(), time).toMillis());
    }

    /** Runs an action at this time, unless the result is cancelled before. */
    private static CompletableFuture<Void> at(Instant time, Runnable action) {
        CompletableFuture<Void> timer = new CompletableFuture<>();
        timer.thenRunAsync(action, task -> new Thread(task, "ticketlock-shedlock").start());
        return timer.completeOnTimeout(null, millisUntil(time), TimeUnit.MILLISECONDS);
    }

    /** As ShedLock requires, each object can be unlocked or extended once. */
    private final class TaskLock implements SimpleLock {
        private final Lock lock;
        private final Instant atMostUntil;
        /** The minimum of an extension, which the server does not know. */
        private final Instant atLeastUntil;
        private final CompletableFuture<Void> limit;
        private boolean isUsed;

        TaskLock(Lock lock, Instant atMostUntil, Instant atLeastUntil) {
            this.lock = lock;
            this.atMostUntil = atMostUntil;
            this.atLeastUntil = atLeastUntil;
            limit = at(atMostUntil, () -> lock.unlock(false, "lockAtMostFor is over"));
        }

        @Override
        public void unlock() {
            if (use() && millisUntil(atLeastUntil) > 0) {
                // The lease keeps the lock if this process ends. It can be too long, so the lock is also released on time.
                lock.extend(Duration.ofMillis(Math.max(TTL_MIN_MS, millisUntil(atLeastUntil))));
                long token = lock.detach();
                at(atLeastUntil, () -> client.unlockToken(lock.key(), token));
            } else {
                lock.close();
            }
        }

        @Override
        public Optional<SimpleLock> extend(Duration lockAtMostFor, Duration lockAtLeastFor) {
            Instant now = Instant.now();
            if (use()) {
                return Optional.of(new TaskLock(lock, now.plus(lockAtMostFor), now.plus(lockAtLeastFor)));
            }
            try {
                lock.close();
            } catch (LockLostException error) {
                // The empty result reports it.
            }
            return Optional.empty();
        }

        /** Stops the timer. Returns true if the lock is still held. */
        private synchronized boolean use() {
            if (isUsed) {
                throw new IllegalStateException("the lock " + lock.key() + " was already unlocked or extended");
            }
            isUsed = true;
            return millisUntil(atMostUntil) > 0 && limit.cancel(false) && lock.isHeld();
        }
    }
}
