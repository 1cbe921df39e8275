import io.ticketlock.Client;
import io.ticketlock.LockOptions;
import java.time.Duration;
import java.time.Instant;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;

/** Goal: the provider for ShedLock keeps both time limits, also after an extension. Needs a server in TICKETLOCK_ENDPOINT. */
final class ShedLockCheck {
    private static final Duration HOUR = Duration.ofHours(1);
    private static final LockOptions PATIENT = new LockOptions().waitTimeout(Duration.ofSeconds(20));

    private record Task(String getName, Instant getLockAtMostUntil, Instant getLockAtLeastUntil) implements LockConfiguration {
        Task(String name, long atMostSeconds, long atLeastSeconds) {
            this(name, Instant.now().plusSeconds(atMostSeconds), Instant.now().plusSeconds(atLeastSeconds));
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        try (Client other = new Client()) {
            try (Client client = new Client()) {
                LockProvider provider = new TicketlockLockProvider(client);
                provider.lock(new Task("minimum", 600, 600)).orElseThrow().unlock();
                provider.lock(new Task("extended minimum", 600, 0)).orElseThrow().extend(HOUR, HOUR).orElseThrow().unlock();
                provider.lock(new Task("short minimum", 600, 0)).orElseThrow().extend(HOUR, Duration.ofSeconds(1)).orElseThrow().unlock();
                SimpleLock first = provider.lock(new Task("extended", 3, 0)).orElseThrow();
                SimpleLock extended = first.extend(HOUR, Duration.ZERO).orElseThrow();
                SimpleLock hanging = provider.lock(new Task("hanging", 4, 0)).orElseThrow();
                other.lock("short minimum", PATIENT);
                other.lock("hanging", PATIENT);
                check(hanging.extend(HOUR, Duration.ZERO).isEmpty(), "a lock that has ended is not extended");
                try {
                    first.unlock();
                    check(false, "an extension replaces the first object");
                } catch (IllegalStateException expected) {
                    check(provider.lock(new Task("extended", 600, 0)).isEmpty(), "an extended lock outlives its first limit");
                }
                extended.unlock();
                check(other.tryLock("extended") != null, "an extended lock is released");
            }
            check(other.tryLock("minimum") == null, "lockAtLeastFor outlives the client");
            check(other.get("extended minimum").getHolders(0).getLeaseLeft().getSeconds() > 600, "so does that of an extension");
        }
    }

    private static void check(boolean isTrue, String expected) {
        if (!isTrue) {
            throw new AssertionError(expected);
        }
    }
}
