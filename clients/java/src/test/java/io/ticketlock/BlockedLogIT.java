package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** Goal: a log handler that blocks or throws holds up neither the client nor its loss signal. */
class BlockedLogIT extends WithServers {
  @Test
  void aLossIsSignalledWhileAWarningAboutAWaitIsBlocked() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    Future<Void> blocked = blockLogAt("blocked/self");
    inThread(() -> {
      client.lock("blocked/self", new LockOptions().onLost(lost::complete));
      return client.lock("blocked/self");
    });
    blocked.get();

    Client other = connect(address);
    other.unlockToken("blocked/self", other.get("blocked/self").getHolders(0).getFencingToken());
    assertEquals("UNLOCKED", lost.get(30, TimeUnit.SECONDS).reason());
  }

  @Test
  void aLossIsSignalledWhileAWarningOfGrpcIsBlocked() throws Exception {
    String address = serve("").address();
    FrameRelay proxy = closedLater(new FrameRelay(address));
    Client client = connect(proxy.address());
    Client rival = connect(address);
    LockOptions options = new LockOptions().ttl(Duration.ofSeconds(12));
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    Lock lock = client.lock("listener", options.copy().onLost(lost::complete));
    Future<Void> blocked = blockLogAt(Logger.getLogger("io.grpc"), "blocked/goaway");

    Client.Work<Void, Exception> work =
        inner -> {
          proxy.holdResponses().sendCalmDown("blocked/goaway");
          blocked.get();
          assertThrows(
              InterruptedException.class, () -> new CountDownLatch(1).await(30, TimeUnit.SECONDS));
          assertTrue(inner.isStopRequested());
          assertNull(rival.tryLock("callback"), "the callback got no margin");
          return null;
        };
    assertFails("EXPIRED", () -> client.run("callback", options, work));
    assertEquals("EXPIRED", lost.get(30, TimeUnit.SECONDS).reason());
    assertTrue(lock.isStopRequested());
  }

  @Test
  void aClientWorksAndClosesWhileAWarningIsBlocked() throws Exception {
    Client client = connect(serve("").address());
    Future<Void> blocked = blockLogAt("blocked/close");
    inThread(() -> {
      client.lock("blocked/close");
      return client.lock("blocked/close");
    });
    blocked.get();
    assertTrue(inThread(() -> client.lock("k").release()).get(30, TimeUnit.SECONDS));
    client.close();
  }

  @Test
  void aHandlerThatThrowsStopsNeitherTheClientNorTheLog() throws Exception {
    Client client = connect(serve("").address());
    Future<String> later = warning("throwing/second");
    onLog(
        "throwing/first",
        message -> {
          throw new AssertionError("the log is broken");
        });
    for (String key : List.of("throwing/first", "throwing/second")) {
      client.lock(key);
      assertFails(
          "WAIT_TIMEOUT",
          () -> client.lock(key, new LockOptions().waitTimeout(Duration.ofSeconds(1))));
    }
    later.get();
  }

  @Test
  void recordsKeepTheirOrderAndDropsAreCounted() throws Exception {
    Log log = new Log();
    CompletableFuture<Void> blocked = new CompletableFuture<>();
    CompletableFuture<Void> resumed = new CompletableFuture<>();
    log.submit(() -> {
      blocked.complete(null);
      resumed.join();
    });
    blocked.get();

    // At 50 ms for each record, this would take longer than the test's timeout.
    List<Integer> written = new CopyOnWriteArrayList<>();
    IntStream.range(0, 5_000).forEach(number -> log.submit(() -> written.add(number)));
    Future<String> summary = warning("dropped 3976 log records");
    assertFalse(summary.isDone());
    resumed.complete(null);
    summary.get();
    assertEquals(IntStream.range(0, 1_024).boxed().toList(), written);
  }

  /** Blocks the record with the text until the test ends. The result completes at that record. */
  private Future<Void> blockLogAt(String text) {
    return blockLogAt(Logger.getLogger("io.ticketlock"), text);
  }

  private Future<Void> blockLogAt(Logger logger, String text) {
    CompletableFuture<Void> blocked = new CompletableFuture<>();
    CompletableFuture<Void> resumed = new CompletableFuture<>();
    closedLater(() -> resumed.complete(null));
    onLog(
        logger,
        text,
        message -> {
          blocked.complete(null);
          resumed.join();
        });
    return blocked;
  }
}
