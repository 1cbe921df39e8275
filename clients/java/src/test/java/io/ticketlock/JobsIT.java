package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/**
 * Goal: a job only counts as done after a success that its holder has reported and the server has
 * confirmed.
 */
class JobsIT extends WithServers {
  @Test
  void aJobRunsUntilItSucceeds() throws Exception {
    Client client = connect(serve("").address());
    client.lock("k", monday()).close();
    client.lock("k", monday()).unlock();
    assertTrue(client.lock("k", monday()).release());
    assertThrows(
        IOException.class,
        () ->
            client.runWithLock(
                "k",
                monday(),
                lock -> {
                  throw new IOException();
                }));
    Future<String> waiter =
        client.withLock(
            "k",
            monday(),
            lock -> {
              assertNull(client.tryLock("k", monday()));
              CompletableFuture<Long> queued = new CompletableFuture<>();
              LockOptions options = monday().onQueued(queued::complete);
              Future<String> reason =
                  inThread(
                      () ->
                          assertThrows(AlreadyDoneException.class, () -> client.lock("k", options))
                              .reason());
              queued.join();
              return reason;
            });
    assertEquals("ALREADY_DONE", waiter.get());
    assertThrows(AlreadyDoneException.class, () -> client.tryLock("k", monday()));
    assertNotNull(client.tryLock("k", new LockOptions().once("tuesday")));
  }

  @Test
  void aLowerSequenceIsReplaced() throws Exception {
    Client client = connect(serve("").address());
    client.runWithLock(
        "k", new LockOptions().sequence(0), lock -> lock.unlock(true, "reported twice"));
    try (Lock lock = client.tryLock("k", new LockOptions().sequence((1L << 53) - 1))) {
      lock.unlock(true, "");
    }
    assertFails("REPLACED", () -> client.lock("k", new LockOptions().sequence(0)));
    assertFails("REPLACED", () -> client.tryLock("k", new LockOptions().sequence(0)));
  }

  @Test
  void anUnconfirmedSuccessIsAnError() throws Exception {
    Server server = serve("");
    Client closed = connect(server.address());
    Lock held = closed.lock("closed", monday());
    closed.close();
    assertFails("CLOSED", () -> held.unlock(true, ""));
    Client client = connect(server.address(), new ClientOptions().timeout(Duration.ofSeconds(1)));
    assertFails("UNLOCKED", () -> client.runWithLock("k", monday(), Lock::close));
    assertThrows(
        UnavailableException.class,
        () -> client.runWithLock("k", new LockOptions().recordRun(), lock -> server.kill()));
  }

  @Test
  void theOptionsAreChecked() throws Exception {
    Client client = connect(serve("").address());
    for (String id : List.of("", "a\n", String.valueOf(Character.MIN_SURROGATE), "ä".repeat(65))) {
      assertInvalid("once", () -> new LockOptions().once(id));
    }
    assertInvalid("sequence", () -> new LockOptions().sequence(-1));
    assertInvalid("sequence", () -> new LockOptions().sequence(1L << 53));
    assertInvalid("once", () -> client.lock("k", monday().shared()));
    assertInvalid(
        "sequence", () -> client.tryLock("k", new LockOptions().permits(1, 2).sequence(0)));
    assertInvalid("once", () -> client.reentrantLock("k", monday()));
    assertInvalid("recordRun", () -> client.lock("k", new LockOptions().recordRun().reentrant()));
    client.lock("k", monday());
    assertFails("MODE_MISMATCH", () -> client.lock("k", new LockOptions().reentrant()));
  }

  private static LockOptions monday() {
    return new LockOptions().once("monday");
  }

  private static void assertInvalid(String option, Executable call) {
    assertEquals(
        option, assertThrows(IllegalArgumentException.class, call).getMessage().split(":")[0]);
  }
}
