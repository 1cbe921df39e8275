package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import io.ticketlock.v1.LockRequest;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** Goal: a request names the locks that its thread still holds, and is never refused for that. */
class NestingIT extends WithServers {
  @Test
  void onlyHeldLocksOfTheThreadAreNamed() throws Exception {
    Client client = connect(serve("").address());
    inThread(() -> client.lock("taken")).get();
    assertFalse(waitingRequest(client).hasEnclosing());

    Lock first = client.lock("first");
    client.lock("outer");
    Lock middle = client.lock("middle");
    client.lock("inner");
    client.lock("detached").detach();
    middle.unlock();
    first.unlock();
    assertEquals(List.of("outer", "inner"), waitingRequest(client).getEnclosing().getKeysList());
  }

  @Test
  void onlyTheInnermostLocksAreNamed() throws Exception {
    Client client = connect(serve("").address());
    inThread(() -> client.lock("taken")).get();
    Client.ManyWork<List<String>, RuntimeException> named =
        locks -> waitingRequest(client).getEnclosing().getKeysList();
    assertEquals(keys(120, 4).subList(20, 120), client.runMany(keys(120, 4), named));
    assertEquals(keys(30, 256).subList(6, 30), client.runMany(keys(30, 256), named));
  }

  @Test
  void aSmallLimitForMessagesRefusesNoNestedRequest() throws Exception {
    Client client = connect(serve("--request-bytes-max 2048").address());
    int count = client.runMany(keys(30, 200), Map::size);
    assertEquals(30, count);
  }

  @Test
  void keysAreSortedByTheirBytes() throws Exception {
    Client client = connect(serve("").address());
    List<String> order =
        client.runMany(List.of("😀", "～", "a", "～"), locks -> List.copyOf(locks.keySet()));
    assertEquals(List.of("a", "～", "😀"), order);
  }

  @Test
  void aReentryHasTheFactsOfTheGrant() throws Exception {
    Client client = connect(serve("").address());
    Lock previous = inThread(() -> client.lock("k")).get();
    Lock lock =
        client.lock("k", new LockOptions().onQueued(ahead -> previous.unlock(false, "disk full")));
    ReentrantKeyLock again = client.reentrantLock("k");
    again.lock();
    assertEquals(lock.fencingToken(), again.lowestValid());
    assertEquals(
        new PreviousOutcome(PreviousOutcome.Status.FAILURE, "disk full"), again.previousOutcome());
  }

  private static List<String> keys(int count, int bytes) {
    return IntStream.range(1_000, 1_000 + count)
        .mapToObj(number -> number + "k".repeat(bytes - 4))
        .toList();
  }

  /** Returns the message with which this thread would wait for the key "taken". */
  private static LockRequest waitingRequest(Client client) {
    Claim claim = new Claim(client.sessions, "taken", new LockOptions());
    return client.sessions.ask(result -> {
      claim.acquire();
      for (Hold hold : client.sessions.holds) {
        if (hold.claims.contains(claim)) {
          result.complete((LockRequest) Call.lock(hold.ticket, Integer.MAX_VALUE).body);
        }
      }
      claim.unlock(null, new CompletableFuture<>());
    });
  }
}
