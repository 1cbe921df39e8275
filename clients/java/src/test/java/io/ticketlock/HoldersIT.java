package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/**
 * Goal: a client keeps the locks that it should, also if it is busy, and tells a holder about each
 * end.
 */
class HoldersIT extends WithServers {
  @Test
  void moreLocksThanASessionCanHave() throws Exception {
    Client client = connect(serve("--locks-per-connection-max 3").address());
    for (Future<Lock> lock :
        lockAll(client, IntStream.range(0, 10).mapToObj(String::valueOf).toList())) {
      assertTrue(lock.get().isHeld());
    }
  }

  @Test
  void aLargeRequestDoesNotHarmOthers() throws Exception {
    Client client = connect(serve("--request-bytes-max 2048").address());
    Lock held = client.lock("held");
    CompletableFuture<Void> pause = pause(client);
    List<Claim> claims =
        IntStream.range(0, 100)
            .mapToObj(number ->
                new Claim(
                    client.sessions,
                    number + "k".repeat(number == 50 ? 100_000 : 100),
                    new LockOptions()))
            .toList();
    claims.forEach(claim -> client.sessions.loop.post(claim::acquire));
    pause.complete(null);
    for (Claim claim : claims) {
      if (claim == claims.get(50)) {
        assertFails("MESSAGE_TOO_LARGE", () -> Sessions.join(claim.answer));
      } else {
        assertTrue(claim.answer.get().release());
      }
    }
    assertTrue(held.release());
  }

  @Test
  void renewalsLeaveOutDetachedAndManualLocks() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    Duration ttl = Duration.ofSeconds(9);
    Lock renewed = client.lock("renewed", new LockOptions().ttl(ttl));
    client.lock("detached", new LockOptions().ttl(ttl)).detach();
    Lock manual = client.lock("manual", new LockOptions().ttl(ttl).autoRenew(false));
    Client other = connect(address);
    other.lock("detached");
    other.lock("manual");
    assertFails("EXPIRED", manual::unlock);
    assertTrue(renewed.release());
  }

  @Test
  void aPausedWaiterKeepsItsTurnAndItsConnection() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    Client other = connect(address);
    Lock holder = other.lock("k");
    // The grant of a job needs an acknowledgement.
    Future<Lock> waiting = queue(client, "k", new LockOptions().recordRun());
    queue(other, "k");
    String connection = other.get("k").getWaiters(0).getAddress();
    CompletableFuture<Void> pause = pause(client);
    holder.unlock();
    long token = other.get("k").getHolders(0).getFencingToken();
    // This exceeds both the server's ack timeout and the client's response timeout.
    pause.completeOnTimeout(null, 2_500, TimeUnit.MILLISECONDS);
    assertEquals(token, waiting.get().fencingToken());
    assertEquals(connection, other.get("k").getHolders(0).getAddress());
  }

  @Test
  void aSlowStartDoesNotCountAgainstTheServer() throws Exception {
    Client client = connect(serve("").address(), new ClientOptions().timeout(Duration.ZERO));
    CompletableFuture<Void> start = pause(client);
    Claim claim = new Claim(client.sessions, "k", new LockOptions().waitTimeout(Duration.ZERO));
    client.sessions.loop.post(() -> {
      claim.acquire();
      // This follows the step that begins to connect, as the loading of classes does.
      client.sessions.loop.events.execute(
          () -> new CompletableFuture<>().completeOnTimeout(null, 5, TimeUnit.SECONDS).join());
    });
    start.complete(null);
    assertTrue(claim.answer.get().release());
  }

  @Test
  void closeTellsAHolderBeforeItReleasesTheLock() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    Client other = connect(address);
    other.lock("taken");
    CompletableFuture<String> seen = new CompletableFuture<>();
    Lock lock =
        client.lock(
            "k",
            new LockOptions()
                .onLost(error ->
                    seen.complete(error.reason() + " " + other.get("k").getHoldersCount())));
    Future<Lock> waiting = queue(client, "taken");
    client.close();
    assertEquals("CLOSED 1", seen.getNow("not told"));
    assertInstanceOf(
        IllegalStateException.class,
        assertThrows(ExecutionException.class, waiting::get).getCause());

    assertTrue(client.sessions.loop.events.awaitTermination(60, TimeUnit.SECONDS));
    lock.unlock();
    assertFalse(lock.release());
    assertThrows(IllegalStateException.class, () -> lock.extend(Duration.ofSeconds(1)));
    assertThrows(IllegalStateException.class, () -> client.lock("k"));
    assertThrows(IllegalStateException.class, () -> client.get("k"));
  }

  @Test
  void aCallbackCanCloseTheClient() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    CompletableFuture<LockLostException> told = new CompletableFuture<>();
    CompletableFuture<Boolean> wasTold = new CompletableFuture<>();
    client.lock("second", new LockOptions().onLost(told::complete));
    Lock first =
        client.lock(
            "first",
            new LockOptions()
                .onLost(error -> {
                  client.close();
                  wasTold.complete(told.isDone());
                }));
    assertTrue(connect(address).unlockToken("first", first.fencingToken()));
    assertTrue(wasTold.get());
  }

  @Test
  void aCallbackThatHangsDoesNotKeepTheLock() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    CompletableFuture<Void> never = new CompletableFuture<>();
    client.lock("k", new LockOptions().onLost(error -> never.join()));
    client.close();
    assertNotNull(connect(address).tryLock("k"));
    never.complete(null);
  }

  @Test
  void releaseNoticesAnUnlockBySomebodyElse() throws Exception {
    String address = serve("").address();
    Client client = connect(address);
    Client other = connect(address);
    Lock lock = client.lock("k");
    assertTrue(other.unlockToken("k", lock.fencingToken()));
    Lock taken = other.lock("k");
    assertFalse(lock.release());
    assertFails("UNLOCKED", lock::unlock);
    assertTrue(taken.release());
  }

  private static List<Future<Lock>> lockAll(Client client, List<String> keys) {
    return keys.stream()
        .<Callable<Lock>>map(key -> () -> client.lock(key))
        .map(WithServers::inThread)
        .toList();
  }

  /** Stops the thread of a client, as a garbage collection does, until the result is completed. */
  private static CompletableFuture<Void> pause(Client client) {
    CompletableFuture<Void> end = new CompletableFuture<>();
    CompletableFuture<Void> started = new CompletableFuture<>();
    client.sessions.loop.post(() -> {
      started.complete(null);
      end.join();
    });
    started.join();
    return end;
  }
}
