package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.RandomAccessFile;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/**
 * Goal: a credentials file that hangs, as on NFS, holds up neither a reconnect nor the loss signal.
 * A named pipe stands in for the file.
 */
class HungFilesIT extends WithServers {
  private static final String FLAGS =
      "--store file:store --access access --tls-cert cert --tls-key key --tls-client-ca cert";
  private static final String RULES = "[[rule]]\nidentity = '*'\nallow = ['acquire', 'inspect']\n";

  private Server server;
  private ClientOptions options;

  @BeforeEach
  void startServer() throws Exception {
    newCertificate();
    Files.writeString(folder.resolve("access"), RULES);
    String token = run(PROGRAM, "new-token", "first", "--access", "access");
    server = serve(FLAGS);
    options =
        new ClientOptions()
            .tokenFile(Files.writeString(folder.resolve("client.token"), token))
            .ca(copy("cert", "client.ca"))
            .certificate(copy("cert", "client.cert"), copy("key", "client.key"));
  }

  @ParameterizedTest
  @ValueSource(strings = {"client.token", "client.ca", "client.cert", "client.key"})
  void aClientReconnectsAndSignalsALoss(String file) throws Exception {
    CompletableFuture<LockLostException> lost = new CompletableFuture<>();
    Client client = connect();
    Lock lock = client.lock("k", new LockOptions().onLost(lost::complete));
    Client other = connect("https://" + server.address(), healthyOptions());
    hang(file);
    restartServer();
    assertEquals(1, inThread(() -> client.get("k")).get(60, TimeUnit.SECONDS).getHoldersCount());

    assertTrue(other.unlockToken("k", lock.fencingToken()));
    assertEquals("UNLOCKED", lost.get().reason());
  }

  @Test
  void aRejectionOfThePreviousTokenIsNotFinalWhileTheFileHangs() throws Exception {
    Path file = folder.resolve("client.token");
    Path valid = Files.move(file, folder.resolve("valid.token"));
    Files.writeString(file, "expired");
    options.timeout(Duration.ofSeconds(10));
    Client client = connect();
    assertFails("UNAUTHENTICATED", () -> client.get("k"));

    Path pipe = hang("client.token");
    Future<UnavailableException> failure =
        inThread(() -> assertThrows(UnavailableException.class, () -> client.get("k")));
    String message = failure.get(60, TimeUnit.SECONDS).getMessage();
    assertTrue(message.contains("tokenFile"), message);

    Files.move(valid, file, StandardCopyOption.ATOMIC_MOVE);
    resume(pipe);
    assertEquals(0, client.get("k").getHoldersCount());
  }

  @Test
  void anInvalidTokenIsReportedAlthoughEveryReadIsSlow() throws Exception {
    Files.writeString(folder.resolve("client.token"), "expired");
    Client client = connect();
    Path pipe = hang("client.token");
    Future<TicketlockException> failure =
        inThread(() -> assertThrows(TicketlockException.class, () -> client.get("k")));
    while (!failure.isDone()) {
      Thread.sleep(1_000);
      resume(pipe);
    }
    assertEquals("UNAUTHENTICATED", failure.get().reason());
  }

  @Test
  void oneReadRunsAtATimeAndItsLateResultIsUsed() throws Exception {
    BlockingQueue<String> contents = new LinkedBlockingQueue<>(List.of("first"));
    AtomicInteger reads = new AtomicInteger();
    Reloader<String> file =
        new Reloader<>(
            "tokenFile",
            () -> {
              reads.incrementAndGet();
              return assertDoesNotThrow(contents::take);
            },
            new Log());
    for (int count = 0; count < 10; count++) {
      file.reload();
      assertEquals("first", file.contents());
    }

    contents.add("second");
    while (file.isBehind()) {
      Thread.sleep(10);
    }
    assertEquals("second", file.contents());
    assertEquals(2, reads.get());
  }

  private Client connect() {
    return connect("https://" + server.address(), options);
  }

  private ClientOptions healthyOptions() throws IOException {
    Path cert = folder.resolve("cert");
    return new ClientOptions()
        .tokenFile(copy("client.token", "healthy.token"))
        .ca(cert)
        .certificate(cert, folder.resolve("key"));
  }

  private void restartServer() throws Exception {
    server.kill();
    server = serve(FLAGS + " --listen " + server.address());
  }

  private Path copy(String from, String to) throws IOException {
    return Files.copy(folder.resolve(from), folder.resolve(to));
  }

  /** Replaces the file with a pipe that has no writer. Returns another path to that pipe. */
  private Path hang(String name) throws Exception {
    run("mkfifo", "pipe");
    Path pipe = folder.resolve("pipe");
    Path link = Files.createLink(folder.resolve("link"), pipe);
    Files.move(link, folder.resolve(name), StandardCopyOption.ATOMIC_MOVE);
    closedLater(() -> {
      Files.delete(folder.resolve(name));
      resume(pipe);
    });
    return pipe;
  }

  /** Ends the reads that wait for the pipe. */
  private static void resume(Path pipe) throws IOException {
    new RandomAccessFile(pipe.toFile(), "rw").close();
  }
}
