package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CountDownLatch;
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
    client.runWithLock("k", monday(), lock -> assertNull(client.tryLock("k", monday())));
    assertThrows(AlreadyDoneException.class, () -> client.tryLock("k", monday()));
    client.runWithLock(
        "k", new LockOptions().once("tuesday"), lock -> lock.unlock(true, "reported twice"));
  }

  @Test
  void aJobThatSwallowsAnInterruptRunsAgain() throws Exception {
    Client client = connect(serve("").address());
    Client.Work<String, RuntimeException> stopEarly =
        lock -> {
          Threads.daemon(Thread.currentThread()::interrupt, "test").start();
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
          return "stopped";
        };
    for (LockOptions job : List.of(monday(), new LockOptions().sequence(7))) {
      assertFails("CANCELLED", () -> client.run("k", job, stopEarly));
      client.run(
          "k",
          job,
          lock -> {
            stopEarly.run(lock);
            lock.unlock(true, "");
            return null;
          });
    }
    assertThrows(AlreadyDoneException.class, () -> client.tryLock("k", monday()));
    assertEquals("stopped", client.run("k", new LockOptions().recordRun(), stopEarly));
  }

  @Test
  void aBlockThatReturnsWithTheInterruptStatusRunsAgain() throws Exception {
    Client client = connect(serve("").address());
    Client.Task<RuntimeException> stopEarly = lock -> Thread.currentThread().interrupt();
    for (LockOptions job : List.of(monday(), new LockOptions().sequence(7))) {
      assertFails("CANCELLED", () -> client.runWithLock("k", job, stopEarly));
      assertTrue(Thread.interrupted());
      client.runWithLock(
          "k",
          job,
          lock -> {
            stopEarly.run(lock);
            lock.unlock(true, "");
          });
      assertTrue(Thread.interrupted());
    }
    assertThrows(AlreadyDoneException.class, () -> client.tryLock("k", monday()));

    client.runWithLock("k", new LockOptions().recordRun(), stopEarly);
    assertTrue(Thread.interrupted());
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
