package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.Pipe;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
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
  void workCanReleaseItsLock() throws Exception {
    assertTrue(client.run("k", Lock::release));
  }

  @Test
  void aLossThatRacesWithTheEndLeavesNoInterrupt() {
    for (int turn = 0; turn < 100; turn++) {
      assertInterrupted("UNLOCKED", lock -> other.unlockToken("k", lock.fencingToken()));
      assertFalse(Thread.interrupted());
    }
  }

  @Test
  void aLockThatWasGivenUpIsFreeAfterItsLastEntry() throws Exception {
    Lock[] reentry = new Lock[1];
    Client.Work<Void, InterruptedException> work =
        lock -> {
          reentry[0] = client.lock("k", new LockOptions().reentrant());
          // The lease of an hour counts as unconfirmed now.
          client.sessions.loop.post(() -> {
            Hold hold = client.sessions.holds.iterator().next();
            hold.connection.expire(hold.ticket);
          });
          throw awaitInterrupt();
        };
    assertFails("EXPIRED", () -> client.run("k", new LockOptions().ttl(Duration.ofHours(1)), work));
    // An unlock would precede this request on the stream.
    assertNull(client.tryLock("k"));

    assertFalse(reentry[0].release());
    assertNotNull(client.tryLock("k"));
  }

  @Test
  void aReentryIsToldOfTheLimitButAPlainLockIsNot() throws Exception {
    LockOptions reentrant = new LockOptions().reentrant();
    try (Lock lock = client.lock("k", new LockOptions().maxHold(Duration.ofSeconds(12)))) {
      assertFails("MAX_HOLD", () -> client.run("k", reentrant, inner -> awaitInterrupt()));
      assertThrows(LockLostException.class, () -> client.run("k", reentrant, inner -> fail()));
      assertTrue(lock.isHeld());
      assertFalse(lock.isStopRequested());
    }
  }

  @Test
  void aJobCanReportItsSuccessInTheMargin() throws Exception {
    LockOptions job = new LockOptions().once("1").maxHold(Duration.ofSeconds(12));
    client.run(
        "k",
        job,
        lock -> {
          awaitInterrupt();
          lock.unlock(true, "");
          return null;
        });
    assertFails("ALREADY_DONE", () -> other.lock("k", job));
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
  void workThatThrowsAtItsSignalLeavesNoInterrupt() {
    for (int turn = 0; turn < 30; turn++) {
      boolean setsStatus = turn % 2 == 1;
      assertInterrupted(
          "UNLOCKED",
          lock -> {
            inThread(() -> other.unlockToken("k", lock.fencingToken()));
            while (!lock.isStopRequested()) {
              Thread.yield();
            }
            if (setsStatus) {
              Thread.currentThread().interrupt();
            }
            throw new InterruptedException();
          });
      assertFalse(Thread.interrupted());
    }
  }

  @Test
  void anInterruptThatEndsTheCleanUpEndsALeader() {
    Thread leader = Thread.currentThread();
    Executor later = CompletableFuture.delayedExecutor(5, TimeUnit.MILLISECONDS, Runnable::run);
    for (int turn = 0; turn < 20; turn++) {
      CompletableFuture<Void> cleanUp = new CompletableFuture<>();
      CompletableFuture<Void> interrupt = cleanUp.thenRunAsync(leader::interrupt, later);
      // On a busy machine, the interrupting thread could stall for longer than the leader's pause.
      warning("for cleaner: requeuing").thenRun(interrupt::join);
      Client.Work<Void, InterruptedException> work =
          lock -> {
            assertFalse(cleanUp.isDone(), "the leader has queued again");
            other.unlockToken("cleaner", lock.fencingToken());
            awaitInterrupt();
            cleanUp.complete(null);
            throw awaitInterrupt();
          };

      assertThrows(Exception.class, () -> client.lead("cleaner", work));
      interrupt.join();
      Thread.interrupted();
    }
  }

  @Test
  void aWrappedInterruptIsACancellation() {
    assertInterrupted(
        "CANCELLED",
        lock -> {
          interruptFromOutside();
          throw new IllegalStateException(awaitInterrupt());
        });
    assertTrue(Thread.interrupted());
  }

  @Test
  void aHandledInterruptIsNoCancellation() {
    Client.Work<Void, Exception> work =
        lock -> {
          interruptFromOutside();
          awaitInterrupt();
          assertFalse(lock.isStopRequested());
          client.run("inner", Lock::key);
          throw new IOException();
        };
    assertThrows(IOException.class, () -> client.run("k", work));
    assertFalse(Thread.interrupted());
  }

  @Test
  void theOuterWorkCanHandleTheCancellationOfANestedCall() throws Exception {
    AtomicInteger terms = new AtomicInteger();
    client.lead(
        "outer",
        outer -> {
          assertInterrupted(
              "UNLOCKED",
              inner -> {
                lose(inner);
                interruptFromOutside();
                return null;
              });
          assertTrue(Thread.interrupted());
          return terms.incrementAndGet() == 1 ? lose(outer) : null;
        });
    assertEquals(2, terms.get());
    assertFalse(Thread.interrupted());
  }

  @Test
  void theSignalOutlastsTheInterrupt() throws Exception {
    Client.Work<Boolean, RuntimeException> stopsWithItsLock =
        lock -> {
          awaitInterrupt();
          return lock.isStopRequested() && lock.isHeld();
        };
    assertTrue(client.run("k", new LockOptions(), Duration.ofSeconds(5), stopsWithItsLock));

    assertInterrupted(
        "UNLOCKED",
        outer -> {
          assertEquals(
              true,
              client.run(
                  "inner",
                  inner -> {
                    lose(outer);
                    return stopsWithItsLock.run(inner);
                  }));
          assertTrue(Thread.interrupted());
          assertTrue(outer.isStopRequested());
          return client.withLock("clean-up", lock -> null);
        });

    Lock plain = client.lock("plain");
    assertFalse(plain.isStopRequested());
    assertEquals(
        true,
        client.run(
            "k",
            lock -> {
              Threads.daemon(client::close, "test").start();
              return stopsWithItsLock.run(lock);
            }));
    client.close();
    assertTrue(plain.isStopRequested());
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
  void aLeaderDoesNotRepeatTheReentryOfALostLock() throws Exception {
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    Lock outer = client.lock("k", new LockOptions().onLost(lost::complete));
    other.unlockToken("k", outer.fencingToken());
    lost.get();
    assertFails("UNLOCKED", () -> client.lead("k", new LockOptions().reentrant(), lock -> fail()));
  }

  @Test
  void aNestedReentryReportsTheLoss() {
    LockOptions again = new LockOptions().reentrant();
    assertInterrupted(
        "UNLOCKED",
        outer -> {
          lose(outer);
          assertThrows(
              LockLostException.class,
              () -> client.runMany(List.of("a", "k"), again, locks -> fail()));
          assertThrows(LockLostException.class, () -> client.lead("k", again, lock -> fail()));
          assertTrue(Thread.interrupted());
          return null;
        });
    assertFalse(Thread.interrupted());
  }

  @Test
  void aLeaderLogsWhoHasAskedAndWhy() throws Exception {
    Future<String> logged = warning("leader election for revoked:");
    CompletableFuture<Void> began = new CompletableFuture<>();
    Client.Work<Void, RuntimeException> work =
        lock -> {
          if (began.complete(null)) {
            awaitInterrupt();
            assertTrue(lock.isStopRequested());
          }
          return null;
        };
    Future<Void> leader = inThread(() -> client.lead("revoked", work));
    began.get();
    run(PROGRAM, "revoke", "revoked", "--reason=update", "--endpoint", server.address());
    leader.get();
    assertTrue(
        logged.get().matches(".*REVOKED: .+ requested release of the lock: update"), logged.get());
  }

  @Test
  void aTimeoutNamesTheFreeze() throws Exception {
    run(PROGRAM, "freeze", "k", "--for=1h", "--reason=release", "--endpoint", server.address());
    String message = "";
    // On a busy machine, a short timeout can precede the server's response.
    for (long millis = 100; !message.matches("WAIT_TIMEOUT.*frozen.*: release"); millis *= 2) {
      assertTrue(millis < 60_000, message);
      Duration timeout = Duration.ofMillis(millis);
      message =
          assertThrows(
                  TicketlockException.class,
                  () -> client.run("k", new LockOptions(), timeout, lock -> fail()))
              .getMessage();
    }
  }

  @Test
  void anErrorOfTheServerNamesItsKey() {
    List<String> keys = List.of("a", "b".repeat(2000));
    String message =
        assertThrows(TicketlockException.class, () -> client.runMany(keys, locks -> fail()))
            .getMessage();
    assertTrue(message.matches("INVALID_KEY.*key \"b{200}\".*"), message);
  }

  @Test
  void aClosedClientIsUnavailable() throws Exception {
    other.lock("k");
    LockOptions closing = new LockOptions().onQueued(ahead -> client.close());
    assertThrows(UnavailableException.class, () -> client.lead("k", closing, lock -> fail()));
    assertFails("CLOSED", () -> client.run("k", lock -> fail()));
  }

  @Test
  void afterALossNoKeyRecordsTheJob() throws Exception {
    List<String> keys = List.of("a", "b");
    LockOptions job = new LockOptions().once("1");
    assertThrows(
        WorkInterruptedException.class,
        () -> client.runMany(keys, job, locks -> lose(locks.get("b"))));
    client.runMany(keys, job, locks -> null);
  }

  /** Returns the cause. */
  private Throwable assertInterrupted(String reason, Client.Work<Object, Exception> work) {
    WorkInterruptedException error =
        assertThrows(WorkInterruptedException.class, () -> client.run("k", work));
    assertEquals(reason, error.reason());
    assertTrue(error.getMessage().contains("callback for lock k "));
    return error.getCause();
  }

  /** Waits for the signal, and restores the status as well-behaved work does. */
  private Void lose(Lock lock) {
    other.unlockToken(lock.key(), lock.fencingToken());
    awaitInterrupt();
    Thread.currentThread().interrupt();
    return null;
  }

  private static InterruptedException awaitInterrupt() {
    return assertThrows(InterruptedException.class, new CompletableFuture<>()::get);
  }

  private static void interruptFromOutside() {
    CompletableFuture.runAsync(
            Thread.currentThread()::interrupt, task -> Threads.daemon(task, "test").start())
        .join();
  }
}
