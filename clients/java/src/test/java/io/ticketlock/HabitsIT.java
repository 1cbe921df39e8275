package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/**
 * Goal: lambdas, re-entry, {@link java.util.concurrent.locks.Lock} and odd values work as a Java
 * programmer expects.
 */
class HabitsIT extends WithServers {
  private Client client;
  private Client other;
  private int counter;

  @BeforeEach
  void start() throws IOException {
    String address = serve("").address();
    client = connect(address);
    other = connect(address);
  }

  @Test
  void workRunsUnderItsLock() throws Exception {
    assertEquals(
        "k", client.withLock("k", lock -> other.tryLock("k") == null ? lock.key() : "not locked"));
    assertThrows(
        IOException.class,
        () ->
            client.runWithLock(
                "k",
                lock -> {
                  throw new IOException();
                }));
    assertNotNull(other.tryLock("k"));
  }

  @Test
  void workReportsThatItWasNotProtected() {
    assertFails(
        "UNLOCKED",
        () -> client.runWithLock("k", lock -> other.unlockToken("k", lock.fencingToken())));
    IOException error =
        assertThrows(
            IOException.class,
            () ->
                client.runWithLock(
                    "k",
                    lock -> {
                      other.unlockToken("k", lock.fencingToken());
                      throw new IOException();
                    }));
    assertEquals("UNLOCKED", ((LockLostException) error.getSuppressed()[0]).reason());
    assertFails("CLOSED", () -> client.runWithLock("k", lock -> client.close()));
  }

  @Test
  void onlyTheSameThreadEntersAgain() throws Exception {
    LockOptions reentrant = new LockOptions().reentrant();
    Lock outer = client.lock("k");
    Lock inner = client.lock("k", reentrant);
    assertEquals(outer.fencingToken(), inner.fencingToken());
    assertNull(inThread(() -> client.tryLock("k", reentrant)).get());
    assertFails(
        "MODE_MISMATCH", () -> client.lock("k", new LockOptions().reentrant().permits(1, 2)));
    assertThrows(IllegalStateException.class, inner::detach);
    assertTrue(outer.release());
    assertEquals(List.of(false, true), List.of(outer.isHeld(), inner.isHeld()));
    assertNull(other.tryLock("k"));
    assertTrue(inner.release());
    assertNotNull(other.tryLock("k"));
  }

  @Test
  void aThreadThatWaitsForItselfIsWarned() throws Exception {
    Future<String> warning = warning("own key");
    client.lock("own key");
    assertFails(
        "WAIT_TIMEOUT",
        () -> client.lock("own key", new LockOptions().waitTimeout(Duration.ofSeconds(1))));
    assertTrue(warning.get().contains("reentrant"));
  }

  @Test
  void aStandardLockBelongsToItsThread() throws Exception {
    ReentrantKeyLock lock = client.reentrantLock("k");
    lock.lock();
    assertTrue(client.reentrantLock("k").tryLock());
    assertEquals(other.get("k").getHolders(0).getFencingToken(), lock.fencingToken());
    assertFalse(
        inThread(() ->
                lock.isHeldByCurrentThread()
                    || lock.tryLock()
                    || lock.tryLock(1, TimeUnit.MILLISECONDS))
            .get());
    inThread(() -> assertThrows(IllegalMonitorStateException.class, lock::unlock)).get();
    lock.unlock();
    assertFalse(other.reentrantLock("k").tryLock(-1, TimeUnit.SECONDS));
    lock.unlock();
    assertThrows(IllegalMonitorStateException.class, lock::unlock);
    assertThrows(UnsupportedOperationException.class, lock::newCondition);

    assertTrue(lock.tryLock(Long.MAX_VALUE, TimeUnit.DAYS));
    other.unlockToken("k", lock.fencingToken());
    assertFails("UNLOCKED", lock::unlock);
    assertFalse(lock.isHeldByCurrentThread());
  }

  @Test
  void aStandardLockExcludesThreads() throws Exception {
    java.util.concurrent.locks.Lock lock = client.reentrantLock("k");
    List<Future<?>> workers = new ArrayList<>();
    for (int worker = 0; worker < 8; worker++) {
      workers.add(
          inThread(() -> {
            for (int turn = 0; turn < 10; turn++) {
              lock.lock();
              int before = counter;
              client.get("k");
              counter = before + 1;
              lock.unlock();
            }
            return null;
          }));
    }
    for (Future<?> worker : workers) {
      worker.get();
    }
    assertEquals(80, counter);
  }

  @Test
  void anInterruptOnlyEndsAnInterruptibleWait() throws Exception {
    Lock holder = other.lock("k");
    CompletableFuture<Long> queued = new CompletableFuture<>();
    ReentrantKeyLock lock = client.reentrantLock("k", new LockOptions().onQueued(queued::complete));
    Future<Boolean> worker =
        inThread(() -> {
          Thread.currentThread().interrupt();
          assertThrows(InterruptedException.class, lock::lockInterruptibly);
          Thread.currentThread().interrupt();
          lock.lock();
          lock.unlock();
          return Thread.interrupted();
        });
    assertEquals(0, queued.get());
    holder.unlock();
    assertTrue(worker.get());
  }

  @Test
  void anEndlessTimeMeansNoLimit() throws Exception {
    Duration forever = ChronoUnit.FOREVER.getDuration();
    Client patient = connect(serve("").address(), new ClientOptions().timeout(forever));
    assertTrue(
        patient.lock("k", new LockOptions().waitTimeout(forever).maxHold(forever)).release());
  }

  @Test
  void anErrorNamesTheOption() {
    Duration negative = Duration.ofSeconds(-1);
    Map<String, Executable> cases =
        Map.ofEntries(
            Map.entry("key", () -> client.lock(null)),
            Map.entry("options", () -> client.tryLock("k", null)),
            Map.entry("work", () -> client.withLock("k", null)),
            Map.entry("minHold", () -> new LockOptions().minHold(null)),
            Map.entry(
                "metadata a",
                () -> new LockOptions().metadata(Collections.singletonMap("a", null))),
            Map.entry("note", () -> client.lock("noted").unlock(true, null)),
            Map.entry("timeout", () -> new ClientOptions().timeout(negative)),
            Map.entry("endpoint", () -> new Client("http://127.0.0.1:99999")),
            Map.entry(
                "owner",
                () -> connect(serve("").address(), new ClientOptions().owner("")).lock("k")),
            Map.entry(
                "ttl",
                () -> client.lock("k", new LockOptions().ttl(ChronoUnit.FOREVER.getDuration()))),
            Map.entry(
                "wait_timeout", () -> client.lock("k", new LockOptions().waitTimeout(negative))),
            Map.entry("permits", () -> client.lock("k", new LockOptions().permits(-1, 3))));
    cases.forEach((option, call) -> {
      String message = assertThrows(RuntimeException.class, call, option).getMessage();
      assertTrue(message.contains(option), message);
    });
  }
}
