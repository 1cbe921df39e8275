package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Path;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: closing the client tells a {@link Client#withLock} callback, but leaves it its lock. */
class BlocksIT extends WithServers {
  private String address;
  private Client client;
  private Client other;

  @BeforeEach
  void start() throws IOException {
    address = serve("").address();
    client = connect(address);
    other = connect(address);
    other.get("k");
  }

  @Test
  void aJobKeepsItsLockUntilItReturnsAndRunsAgain() throws Exception {
    client.lock("bare");
    CompletableFuture<Lock> held = new CompletableFuture<>();
    CompletableFuture<String> told = new CompletableFuture<>();
    LockOptions options =
        job()
            .onLost(loss -> {
              held.join().close();
              told.complete(loss.reason());
            });
    Client.Task<Exception> task =
        lock -> {
          held.complete(lock);
          Threads.daemon(client::close, "test").start();
          assertEquals("CLOSED", told.get());
          assertTrue(lock.isStopRequested());
          assertFalse(lock.isHeld());
          other.lock("bare");
          assertNull(other.tryLock("k"));
        };
    assertFails("CLOSED", () -> client.runWithLock("k", options, task));
    assertNotNull(other.tryLock("k", job()));
  }

  @Test
  void aBlockThatClosesTheClientStillReleasesItsLock() throws Exception {
    client.lock("bare");
    client.runWithLock(
        "k",
        job(),
        lock -> {
          client.close();
          assertNotNull(other.tryLock("bare"));
          assertNull(other.tryLock("k"));
          lock.unlock(true, "");
        });
    assertFails("ALREADY_DONE", () -> other.tryLock("k", job()));
  }

  @Test
  void aShutdownHookReleasesTheLockOfABlockThatExits() throws Exception {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    String path = System.getProperty("java.class.path");
    run(java, "-XX:TieredStopAtLevel=1", "-cp", path, Exiting.class.getName(), address);
    assertNotNull(other.tryLock("k"));
  }

  private static LockOptions job() {
    return new LockOptions().once("monday");
  }

  static final class Exiting {
    public static void main(String[] arguments) throws InterruptedException {
      Client client = new Client(arguments[0]);
      Runtime.getRuntime().addShutdownHook(new Thread(client::close));
      client.runWithLock("k", lock -> System.exit(0));
    }
  }
}
