package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.fail;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: only plain keys share a message, and closing leaves none of them behind. */
class ChainsIT extends WithServers {
  private static final List<String> KEYS = List.of("a", "b", "c");

  private FrameRelay relay;
  private Client client;
  private Client other;

  @BeforeEach
  void start() throws IOException {
    String address = serve("").address();
    relay = closedLater(new FrameRelay(address));
    client = connect(relay.address());
    other = connect(address);
    // Only a connected client forms chains.
    other.get("a");
    client.get("a");
  }

  @Test
  void plainKeysTakeOneMessageAndTheirReleaseAnother() throws Exception {
    assertEquals(2, countMessages(new LockOptions()));
    assertEquals(2, countMessages(new LockOptions().shared().waitTimeout(Duration.ZERO)));
    assertEquals(2, countMessages(new LockOptions().permits(1, 2)));
  }

  @Test
  void otherKeysTakeAMessageEach() throws Exception {
    Duration second = Duration.ofSeconds(1);
    assertEquals(4, countMessages(new LockOptions().recordRun()));
    assertEquals(4, countMessages(new LockOptions().newest()));
    assertEquals(4, countMessages(new LockOptions().reentrant()));
    assertEquals(4, countMessages(new LockOptions().lockDelay(second)));
    assertEquals(4, countMessages(new LockOptions().minHold(second)));
  }

  @Test
  void closingBeforeTheAnswersReleasesAllKeys() throws Exception {
    FrameRelay.Link link = relay.holdResponses();
    LockOptions options = new LockOptions().ttl(Duration.ofHours(1));
    Future<Object> call = inThread(() -> client.runMany(KEYS, options, locks -> fail()));
    while (other.get("c").getHoldersCount() == 0) {
      Thread.yield();
    }

    // Only start closing here. close() would block on the held responses until the client times
    // out.
    client.sessions.loop.post(() -> client.sessions.close(Thread.currentThread()));
    client.sessions.closing.await();
    link.resume();
    client.close();

    Throwable error = assertThrows(ExecutionException.class, call::get).getCause();
    assertEquals("CLOSED", assertInstanceOf(UnavailableException.class, error).reason());
    for (String key : KEYS) {
      assertEquals(0, other.get(key).getHoldersCount(), key);
    }
  }

  /** Takes the least of three calls, because a stall adds messages that test the server. */
  private long countMessages(LockOptions options) throws InterruptedException {
    long least = Long.MAX_VALUE;
    for (int call = 0; call < 3; call++) {
      long before = lastMessage();
      List<String> keys = KEYS.stream().map(key -> key + before).toList();
      client.runMany(keys, options, Map::size);
      least = Math.min(least, lastMessage() - before);
    }
    return least;
  }

  private long lastMessage() {
    Sessions sessions = client.sessions;
    return sessions.<Long>ask(
        result -> result.complete(sessions.connection("a", false).session.outbox.lastSent));
  }
}
