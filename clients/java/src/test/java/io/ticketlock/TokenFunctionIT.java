package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** Goal: a client uses the latest token of a function, and survives one that fails or hangs. */
class TokenFunctionIT extends WithServers {
  private static final String FLAGS = "--store file:store --access access";
  private static final String RULES = "[[rule]]\nidentity = '*'\nallow = ['acquire', 'inspect']\n";

  private volatile Callable<String> function;
  private final ClientOptions options = new ClientOptions().tokenFunction(() -> function.call());
  private String first;
  private String second;
  private Server server;

  @BeforeEach
  void startServer() throws Exception {
    Files.writeString(folder.resolve("access"), RULES);
    first = run(PROGRAM, "new-token", "first", "--access", "access");
    second = run(PROGRAM, "new-token", "second", "--access", "access");
    server = serve(FLAGS);
    function = () -> first;
  }

  @Test
  void aNewTokenIsUsedOnAnOpenConnection() throws Exception {
    Client client = connect(server.address(), options);
    Client.Work<String, RuntimeException> owner = lock -> client.get("k").getHolders(0).getOwner();
    assertTrue(client.withLock("k", owner).startsWith("first"));
    // While it has a lock, the client keeps asking. At the second call, it has used the first.
    CompletableFuture<Void> askedAgain = new CompletableFuture<>();
    function =
        () -> {
          function =
              () -> {
                askedAgain.complete(null);
                return second;
              };
          return second;
        };
    client.lock("busy");
    askedAgain.get();
    assertTrue(client.withLock("k", owner).startsWith("second"));
  }

  @Test
  void aCallOutlastsAChangeOfTheToken() throws Exception {
    FrameRelay relay = closedLater(new FrameRelay(server.address()));
    Client client = connect(relay.address(), options);
    long token = client.lock("k").detach();
    // While it has a lock, the client keeps asking for the token.
    client.lock("busy");
    assertTrue(changeTokenDuring(client, relay, () -> client.unlockToken("k", token)));
  }

  @Test
  void aSuccessIsConfirmedDuringAChangeOfTheToken() throws Exception {
    FrameRelay relay = closedLater(new FrameRelay(server.address()));
    Client client = connect(relay.address(), options);
    Lock job = client.lock("k", new LockOptions().once("monday"));
    changeTokenDuring(
        client,
        relay,
        () -> {
          job.unlock(true, "");
          return null;
        });
  }

  @Test
  void aFailureOnlyEndsTheAttemptAndItsMessageStaysSecret() throws Exception {
    function = this::throwSecret;
    Client client = connect(server.address(), options.timeout(Duration.ZERO));
    String message = assertThrows(UnavailableException.class, () -> client.lock("k")).getMessage();
    assertTrue(message.contains("tokenFunction"), message);
    assertFalse(message.contains(first.strip()));

    function =
        () -> {
          function = () -> first;
          return throwSecret();
        };
    assertTrue(
        connect(server.address(), options.timeout(Duration.ofMinutes(1))).lock("k").release());
  }

  @Test
  void aLockSurvivesARestartWhileTheFunctionFails() throws Exception {
    Lock lock = connect(server.address(), options).lock("k");
    Future<String> warning = warning("failed to refresh the access token");
    function = this::throwSecret;
    server.kill();
    serve(FLAGS + " --listen " + server.address());
    assertFalse(warning.get().contains(first.strip()));
    assertTrue(lock.release());
  }

  @Test
  void aLockSurvivesARestartWhileTheFunctionHangs() throws Exception {
    Lock lock = connect(server.address(), options).lock("k");
    hangInNextCall().get();
    server.kill();
    serve(FLAGS + " --listen " + server.address());
    assertTrue(lock.release());
  }

  @Test
  void aNewRequestUsesThePreviousTokenWhileTheFunctionHangs() throws Exception {
    Client client = connect(server.address(), options.timeout(Duration.ofHours(1)));
    client.get("k");
    hangInNextCall();
    server.kill();
    serve(FLAGS + " --listen " + server.address());
    assertEquals(0, client.get("k").getHoldersCount());
  }

  @Test
  void aRefusalOfThePreviousTokenIsNotFinal() throws Exception {
    function = () -> "expired";
    Client client = connect(server.address(), options);
    assertFails("UNAUTHENTICATED", () -> client.get("k"));
    function =
        () -> {
          function = () -> first;
          return throwSecret();
        };
    assertEquals(0, client.get("k").getHoldersCount());
  }

  @Test
  void aRefusalOfThePreviousTokenIsNotFinalOnAnOpenSession() throws Exception {
    Client client = connect(server.address(), options.timeout(Duration.ofSeconds(10)));
    client.lock("busy", new LockOptions().ttl(Duration.ofHours(1)));
    CountDownLatch calls = new CountDownLatch(2);
    function =
        () -> {
          calls.countDown();
          return throwSecret();
        };
    // At the second call, the client knows that the first has failed.
    calls.await();
    Files.writeString(folder.resolve("access"), RULES);
    String third = run(PROGRAM, "new-token", "third", "--access", "access");
    // The server refuses calls up to a second before it ends the session.
    assertThrows(UnavailableException.class, () -> getUntilFailure(client));

    function = () -> third;
    assertEquals(0, client.get("k").getHoldersCount());
  }

  @Test
  void aCallThatHangsIsGivenUp() throws Exception {
    Client client = connect(server.address(), options.timeout(Duration.ofSeconds(5)));
    client.lock("busy", new LockOptions().ttl(Duration.ofHours(1)));
    CompletableFuture<Void> askedAgain = new CompletableFuture<>();
    CountDownLatch interrupted = new CountDownLatch(1);
    function =
        () -> {
          function =
              () -> {
                askedAgain.complete(null);
                return first;
              };
          try {
            return new CompletableFuture<String>().get();
          } finally {
            interrupted.countDown();
          }
        };
    interrupted.await();
    askedAgain.get();
  }

  @Test
  void aFunctionThatHangsDoesNotDelayALoss() throws Exception {
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    Client client = connect(server.address(), options.timeout(Duration.ofHours(1)));
    client.lock("k", new LockOptions().ttl(Duration.ofSeconds(15)).onLost(lost::complete));
    hangInNextCall().get();
    server.kill();
    assertEquals("EXPIRED", lost.get().reason());
  }

  /** Changes the token after the server has unlocked "k", and before its response arrives. */
  private <T> T changeTokenDuring(Client client, FrameRelay relay, Callable<T> unlock)
      throws Exception {
    FrameRelay.Link link = relay.holdFromUnlock();
    CompletableFuture<Thread> caller = new CompletableFuture<>();
    function =
        () -> {
          caller.complete(Thread.currentThread());
          link.unlockHeld.get();
          return second;
        };
    Thread thread = caller.get();
    Future<T> result = inThread(unlock);
    // The thread passes the new token to the loop, which uses it before it reads a response.
    thread.join();
    client.sessions.ask(turn -> turn.complete(null));
    link.resume();
    link.closed.get();
    return result.get();
  }

  private static void getUntilFailure(Client client) {
    while (true) {
      client.get("k");
      LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(10));
    }
  }

  private String throwSecret() throws IOException {
    throw new IOException(first);
  }

  /** The result completes when the function has been called. */
  private Future<Void> hangInNextCall() {
    CompletableFuture<Void> called = new CompletableFuture<>();
    CompletableFuture<String> result = new CompletableFuture<>();
    closedLater(() -> result.complete(first));
    function =
        () -> {
          called.complete(null);
          return result.get();
        };
    return called;
  }
}
