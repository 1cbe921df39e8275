import io.ticketlock.*;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.CompletableFuture;

/** Uses the documented core API of the Java client. */
class Program {
    public static void main(String[] arguments) throws Exception {
        String endpoint = System.getenv("TICKETLOCK_ENDPOINT");
        new ClientOptions().ca(Path.of("ca.pem"));
        var settings = new ClientOptions().owner("ann").token("any").timeout(Duration.ofSeconds(20));
        try (var client = new Client(endpoint, settings); var second = new Client(endpoint); var third = new Client()) {
            var options = new LockOptions().ttl(Duration.ofSeconds(30)).minHold(Duration.ZERO).metadata(Map.of("a", "b"));
            try (Lock lock = client.lock("java", options)) {
                assert lock.key().equals("java") && lock.isHeld() && second.tryLock("java") == null;
                var ahead = new CompletableFuture<Long>();
                try {
                    second.lock("java", new LockOptions().waitTimeout(Duration.ofSeconds(1)).onQueued(ahead::complete));
                    assert false : "granted twice";
                } catch (NotAcquiredException error) {
                    assert error.reason().equals("WAIT_TIMEOUT") && ahead.get() == 0;
                }
            }
            third.lock("java").unlock(false, "half done");
            var lost = new CompletableFuture<LockLostException>();
            Lock lock = client.tryLock("java", new LockOptions().onLost(lost::complete));
            new ProcessBuilder(System.getenv("COMMAND"), "force-unlock", "java", "--token=" + lock.fencingToken(), "--reason=test").start();
            assert lost.get().reason().equals("REVOKED");
            try {
                lock.unlock();
                assert false : "the loss was not reported";
            } catch (TicketlockException error) {
                assert error instanceof LockLostException && !(error instanceof UnavailableException);
            }
        }
        System.out.println("done");
    }
}
