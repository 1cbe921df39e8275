package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/**
 * Goal: closing the client tells the code that runs under a lock, but leaves it its lock, and an
 * exit leaves no lock behind without a word.
 */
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
    inThread(() -> client.lock("bare")).get();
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
  void aReentrantLockStaysHeldUntilItsThreadUnlocks() throws Exception {
    CompletableFuture<String> told = new CompletableFuture<>();
    ReentrantKeyLock lock =
        client.reentrantLock("k", new LockOptions().onLost(loss -> told.complete(loss.reason())));
    lock.lock();
    inThread(() -> client.lock("bare")).get();
    Future<?> closing = inThread(Executors.callable(client::close));
    assertEquals("CLOSED", told.get());
    other.lock("bare");
    assertNull(other.tryLock("k"));

    assertFails("CLOSED", lock::unlock);
    closing.get();
    assertNotNull(other.tryLock("k"));
  }

  @Test
  void aLockIsReleasedIfItsThreadEndsDuringTheClose() throws Exception {
    CompletableFuture<Lock> held = new CompletableFuture<>();
    CompletableFuture<Object> told = new CompletableFuture<>();
    inThread(() -> {
      held.complete(client.lock("k", new LockOptions().onLost(told::complete)));
      return told.get();
    });
    held.get();
    client.close();
    assertNotNull(other.tryLock("k"));
  }

  @Test
  void aThreadThatJoinsTheCloseReleasesItsOwnLock() throws Exception {
    CompletableFuture<Object> told = new CompletableFuture<>();
    client.lock("k", new LockOptions().onLost(told::complete));
    inThread(Executors.callable(client::close));
    told.get();
    client.close();
    assertNotNull(other.tryLock("k"));
  }

  @Test
  void aShutdownHookReleasesTheLocksOfAThreadThatExits() throws Exception {
    assertEquals(0, launch(Exiting.class).waitFor());
    assertNotNull(other.tryLock("k"));
    assertNotNull(other.tryLock("scoped"));
  }

  @Test
  void aShutdownHookNamesTheLockThatItLeavesToExpire() throws Exception {
    Process program = launch(Lifelong.class);
    assertEquals("held", program.inputReader().readLine());
    program.toHandle().destroy();
    String log = program.errorReader().readAllAsString();
    assertTrue(log.contains("thread \"main\" still holds lock lifelong"), log);
    assertNull(other.tryLock("lifelong"));
  }

  @Test
  void theExitWaitsForTheUnlockOfAnInterruptedCallback() throws Exception {
    for (String end : List.of("return", "hook")) {
      String store = "--store file:" + end;
      Server server = serve(store);
      address = server.address();
      Process program = launch(Interrupted.class, end);
      assertEquals("held", program.inputReader().readLine());
      server.kill();
      program.getOutputStream().close();
      assertEquals("interrupted", program.inputReader().readLine());

      // A JVM that does not wait has exited by now.
      assertFalse(program.waitFor(1, TimeUnit.SECONDS));
      serve(store + " --listen " + address);
      program.waitFor();
      assertNotNull(connect(address).tryLock("k"));
    }
  }

  private Process launch(Class<?> program, String... arguments) throws IOException {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    String path = System.getProperty("java.class.path");
    List<String> command =
        new ArrayList<>(
            List.of(java, "-XX:TieredStopAtLevel=1", "-cp", path, program.getName(), address));
    command.addAll(List.of(arguments));
    Process process = new ProcessBuilder(command).start();
    closedLater(process::destroyForcibly);
    return process;
  }

  private static LockOptions job() {
    return new LockOptions().once("monday");
  }

  static final class Exiting {
    public static void main(String[] arguments) throws InterruptedException {
      Client client = new Client(arguments[0]);
      Runtime.getRuntime().addShutdownHook(new Thread(client::close));
      try (Lock scoped = client.lock("scoped")) {
        client.runWithLock("k", lock -> System.exit(0));
      }
    }
  }

  /** Interrupts its callback when standard input ends, either itself or in a shutdown hook. */
  static final class Interrupted {
    public static void main(String[] arguments) throws Exception {
      Client client = new Client(arguments[0]);
      Thread worker = Thread.ofVirtual().start(() -> work(client));
      System.in.read();
      Runnable stop =
          () -> {
            worker.interrupt();
            System.out.println("interrupted");
            assertDoesNotThrow(() -> worker.join());
          };
      if (arguments[1].equals("hook")) {
        Runtime.getRuntime().addShutdownHook(new Thread(stop));
      } else {
        stop.run();
      }
    }

    private static void work(Client client) {
      Client.Task<InterruptedException> task =
          lock -> {
            System.out.println("held");
            Thread.currentThread().join();
          };
      LockOptions options = new LockOptions().ttl(Duration.ofMinutes(10));
      assertThrows(InterruptedException.class, () -> client.runWithLock("k", options, task));
    }
  }

  static final class Lifelong {
    public static void main(String[] arguments) throws InterruptedException {
      Client client = new Client(arguments[0]);
      Runtime.getRuntime().addShutdownHook(new Thread(client::close));
      client.lock("lifelong");
      System.out.println("held");
      Thread.currentThread().join();
    }
  }
}
