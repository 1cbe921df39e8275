package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.Pipe;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: {@link Client#run} keeps its own interrupts to itself, and passes on all others. */
class WorkIT extends WithServers {
  private Server server;
  private Client client;
  private Client other;

  @BeforeEach
  void start() throws IOException {
    server = serve("");
    client = connect(server.address());
    other = connect(server.address());
  }

  @Test
  void theResultOfFinishedWorkIsUnchanged() throws Exception {
    assertEquals("k", client.run("k", Lock::key));
    assertTrue(client.run("k", Lock::release));
    assertThrows(
        IOException.class,
        () ->
            client.run(
                "k",
                lock -> {
                  throw new IOException();
                }));
    assertThrows(
        StackOverflowError.class,
        () ->
            client.run(
                "k",
                lock -> {
                  lose(lock);
                  throw new StackOverflowError();
                }));
    assertFalse(Thread.interrupted());
  }

  @Test
  void aLossThatRacesWithTheEndLeavesNoInterrupt() {
    for (int turn = 0; turn < 100; turn++) {
      assertInterrupted("UNLOCKED", lock -> other.unlockToken("k", lock.fencingToken()));
      assertFalse(Thread.interrupted());
    }
  }

  @Test
  void aCallbackThatHangsDoesNotDelayTheSignal() {
    CompletableFuture<Void> end = new CompletableFuture<>();
    client.sessions.callbacks.run(end::join);
    assertInstanceOf(LockLostException.class, assertInterrupted("UNLOCKED", this::lose));
    end.complete(null);
  }

  @Test
  void anInterruptFromOutsideStays() {
    Throwable cause =
        assertInterrupted(
            "CANCELLED",
            lock -> {
              interruptFromOutside();
              return new CompletableFuture<>().get();
            });
    assertInstanceOf(InterruptedException.class, cause);
    assertThrows(InterruptedException.class, () -> client.run("k", lock -> fail()));
    assertFalse(Thread.interrupted());
  }

  @Test
  void anInterruptFromOutsideStaysAfterALoss() {
    assertInterrupted(
        "UNLOCKED",
        lock -> {
          lose(lock);
          interruptFromOutside();
          return null;
        });
    assertTrue(Thread.interrupted());
  }

  @Test
  void anInterruptFromOutsideStaysAfterChannelIo() throws Exception {
    Pipe pipe = Pipe.open();
    closedLater(pipe.source());
    closedLater(pipe.sink());
    assertInterrupted(
        "CANCELLED",
        lock -> {
          pipe.sink().write(ByteBuffer.allocate(1));
          interruptFromOutside();
          return pipe.source().read(ByteBuffer.allocate(1));
        });
    assertTrue(Thread.interrupted());
  }

  @Test
  void anInnerLossDoesNotStopTheOuterWork() throws Exception {
    client.run(
        "outer",
        outer -> {
          assertInterrupted("UNLOCKED", this::lose);
          return client.run("k", Lock::key);
        });
    assertFalse(Thread.interrupted());
  }

  @Test
  void anOuterLossReachesTheWorkOfAnotherClient() {
    assertInterrupted(
        "UNLOCKED",
        outer -> {
          other.run("inner", inner -> lose(outer));
          assertTrue(Thread.interrupted());
          assertFalse(outer.isHeld());
          assertFails("UNLOCKED", client.reentrantLock("k")::lock);
          return assertThrows(
              InterruptedException.class, () -> other.run("inner", inner -> fail()));
        });
    assertFalse(Thread.interrupted());
  }

  @Test
  void theErrorOfANestedRequestIsNotThatOfTheCall() {
    assertInterrupted(
        "WAIT_TIMEOUT",
        lock -> other.run("free", new LockOptions(), Duration.ZERO, inner -> fail()));
    other.close();
    assertInterrupted("CLOSED", lock -> other.lock("free"));
  }

  @Test
  void workThatClosesItsClientKeepsTheLock() {
    assertInterrupted(
        "CLOSED",
        lock -> {
          client.close();
          return null;
        });
    assertFalse(Thread.interrupted());
    assertEquals(1, other.get("k").getHoldersCount());
  }

  @Test
  void anUnconfirmedJobKeepsItsValue() {
    Client.Work<String, InterruptedException> job =
        lock -> {
          server.kill();
          interruptFromOutside();
          return "value";
        };
    WorkUnconfirmedException error =
        assertThrows(
            WorkUnconfirmedException.class,
            () -> client.run("k", new LockOptions().once("1"), job));
    assertEquals("value", error.value());
    assertTrue(Thread.interrupted());
  }

  @Test
  void aLeaderOutlastsALossButNotAnInterruptDuringIt() {
    AtomicInteger terms = new AtomicInteger();
    Client.Work<Void, IOException> work =
        lock -> {
          lose(lock);
          if (terms.incrementAndGet() == 2) {
            interruptFromOutside();
          }
          throw new IOException();
        };
    assertThrows(WorkInterruptedException.class, () -> client.lead("k", work));
    assertEquals(2, terms.get());
    assertTrue(Thread.interrupted());
  }

  @Test
  void aLeaderDoesNotRepeatAHopelessRequest() throws Exception {
    assertFails("MESSAGE_TOO_LARGE", () -> client.lead("k".repeat(100_000), lock -> fail()));

    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    Lock outer = client.lock("k", new LockOptions().onLost(lost::complete));
    other.unlockToken("k", outer.fencingToken());
    lost.get();
    assertFails("UNLOCKED", () -> client.lead("k", new LockOptions().reentrant(), lock -> fail()));
  }

  /** Returns the cause. */
  private Throwable assertInterrupted(String reason, Client.Work<Object, Exception> work) {
    WorkInterruptedException error =
        assertThrows(WorkInterruptedException.class, () -> client.run("k", work));
    assertEquals(reason, error.reason());
    return error.getCause();
  }

  /** Waits for the signal, and restores the status as well-behaved work does. */
  private Void lose(Lock lock) {
    other.unlockToken(lock.key(), lock.fencingToken());
    assertThrows(InterruptedException.class, new CompletableFuture<>()::get);
    Thread.currentThread().interrupt();
    return null;
  }

  private static void interruptFromOutside() {
    CompletableFuture.runAsync(
            Thread.currentThread()::interrupt, task -> Loop.daemon(task, "test").start())
        .join();
  }
}
