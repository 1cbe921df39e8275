package io.ticketlock.shedlock;

import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketlock.Client;
import io.ticketlock.ClientOptions;
import io.ticketlock.LockOptions;
import io.ticketlock.NotAcquiredException;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.logging.Logger;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.OS;
import org.junit.jupiter.api.io.TempDir;

/**
 * Goal: no other node gets the lock of a task that runs, whatever happens to the connection. Starts
 * the server in TICKETLOCK_BIN.
 */
class OutagesIT {
  private static final String KEY = "task";
  private static final Duration HOUR = Duration.ofHours(1);
  private static final LockOptions PATIENT = new LockOptions().waitTimeout(Duration.ofSeconds(60));

  @TempDir Path folder;
  private final Deque<AutoCloseable> resources = new ArrayDeque<>();
  private Process server;
  private int port;
  private Relay relay;

  /** Connects directly, and not through the relay. */
  private Client other;

  @AfterEach
  void closeResources() throws Exception {
    while (!resources.isEmpty()) {
      resources.pop().close();
    }
  }

  @Test
  void theLockNeedsNoRenewalAndSurvivesARestart() throws Exception {
    start("1day");
    SimpleLock lock = lock(connect(new ClientOptions())).orElseThrow();
    cutOff();
    assertLeaseCoversTheHour();
    server.destroyForcibly().waitFor();
    serve("1day");
    assertLeaseCoversTheHour();
    relay.refuses = false;
    lock.unlock();
    assertNotNull(other.lock(KEY, PATIENT));
  }

  @Test
  void aTaskEndsDuringAnOutageAndItsLockIsReleasedAfterwards() throws Exception {
    start("1day");
    SimpleLock lock = lock(connectWithoutRetries()).orElseThrow();
    cutOff();
    lock.unlock();
    assertNull(other.tryLock(KEY));
    relay.refuses = false;
    assertNotNull(other.lock(KEY, PATIENT));
  }

  @Test
  void anExtensionWaitsForTheServer() throws Exception {
    start("1day");
    SimpleLock lock = lock(connectWithoutRetries()).orElseThrow();
    cutOff();
    Future<Optional<SimpleLock>> extended =
        inThread(() -> lock.extend(HOUR.multipliedBy(3), Duration.ZERO));
    relay.refusals.acquire(4);
    relay.refuses = false;
    assertTrue(extended.get().isPresent());
    assertTrue(leaseLeft().toHours() >= 2);
  }

  @Test
  void anExtensionWithoutAServerFailsAtThePreviousLimit() throws Exception {
    start("1day");
    SimpleLock first = lock(connectWithoutRetries()).orElseThrow();
    SimpleLock lock = first.extend(Duration.ofSeconds(6), Duration.ZERO).orElseThrow();
    cutOff();
    assertTrue(lock.extend(HOUR, Duration.ZERO).isEmpty());
    relay.refuses = false;
    assertNotNull(other.lock(KEY, PATIENT));
  }

  @Test
  void aTaskRunsAlthoughTheFirstResponseIsLost() throws Exception {
    start("1day");
    Client client = connect(new ClientOptions());
    client.lock("opens the session").unlock();
    relay.losesResponses = true;
    Future<Optional<SimpleLock>> request = inThread(() -> lock(client));
    while (other.get(KEY).getHoldersCount() == 0) {
      Thread.yield();
    }
    relay.cut();
    relay.losesResponses = false;
    SimpleLock lock = request.get().orElseThrow();
    assertLeaseCoversTheHour();
    lock.unlock();
    assertNotNull(other.tryLock(KEY));
  }

  @Test
  void aLimitAboveTheLongestLeaseIsKeptByRenewals() throws Exception {
    start("8s");
    SimpleLock first = lock(connect(new ClientOptions())).orElseThrow();
    SimpleLock lock = first.extend(HOUR, Duration.ZERO).orElseThrow();
    assertThrows(
        NotAcquiredException.class,
        () -> other.lock(KEY, new LockOptions().waitTimeout(Duration.ofSeconds(9))));
    lock.unlock();
    assertNotNull(other.tryLock(KEY));
  }

  @Test
  void renewalsResumeWhileTheWarningAboutAnOutageIsBlocked() throws Exception {
    start("20s");
    Future<Void> blocked = blockLogAt("task logging will lose its lock");
    new TicketlockLockProvider(connectWithoutRetries())
        .lock(new LockConfiguration(Instant.now(), "logging", HOUR, Duration.ZERO))
        .orElseThrow();
    cutOff();
    blocked.get();
    relay.refuses = false;
    assertThrows(
        NotAcquiredException.class,
        () -> other.lock("logging", new LockOptions().waitTimeout(Duration.ofSeconds(20))));
  }

  /** Blocks the record with the text until the test ends. The result completes at that record. */
  private Future<Void> blockLogAt(String text) {
    CompletableFuture<Void> blocked = new CompletableFuture<>();
    CompletableFuture<Void> resumed = new CompletableFuture<>();
    Logger logger = Logger.getLogger("io.ticketlock");
    logger.setFilter(entry -> {
      if (entry.getMessage().contains(text)) {
        blocked.complete(null);
        resumed.join();
      }
      return true;
    });
    resources.push(() -> logger.setFilter(null));
    resources.push(() -> resumed.complete(null));
    return blocked;
  }

  private void start(String ttlMax) throws IOException {
    port = reservePort();
    serve(ttlMax);
    resources.push(() -> server.destroyForcibly().waitFor());
    relay = new Relay(port);
    resources.push(relay);
    other = new Client("127.0.0.1:" + port);
    resources.push(other);
  }

  /**
   * On Linux, no other test gets the port while its server restarts. A socket stays bound to it
   * without listening, which does not hinder a server that also sets SO_REUSEADDR.
   */
  private int reservePort() throws IOException {
    // Other systems would refuse the port to the server.
    if (!OS.LINUX.isCurrentOs()) {
      return 0;
    }
    Socket socket = new Socket();
    resources.push(socket);
    socket.setReuseAddress(true);
    socket.bind(new InetSocketAddress("127.0.0.1", 0));
    return socket.getLocalPort();
  }

  /** A second call uses the same port and store. */
  private void serve(String ttlMax) throws IOException {
    ProcessBuilder command =
        new ProcessBuilder(
            System.getenv("TICKETLOCK_BIN"),
            "serve",
            "--listen",
            "127.0.0.1:" + port,
            "--http",
            "127.0.0.1:0",
            "--store",
            "file:" + folder,
            "--log",
            "error",
            "--ttl-default",
            "1s",
            "--ttl-max",
            ttlMax);
    server = command.redirectError(ProcessBuilder.Redirect.INHERIT).start();
    Matcher listening =
        Pattern.compile("grpc=\\S+:(\\d+)")
            .matcher(String.valueOf(server.inputReader().readLine()));
    assertTrue(listening.find());
    port = Integer.parseInt(listening.group(1));
  }

  private Client connect(ClientOptions options) {
    Client client = new Client(relay.address(), options);
    resources.push(client);
    return client;
  }

  /** For this client, even a short outage is longer than its timeout. */
  private Client connectWithoutRetries() {
    return connect(new ClientOptions().timeout(Duration.ZERO));
  }

  private void cutOff() throws IOException {
    relay.refuses = true;
    relay.cut();
  }

  private Duration leaseLeft() {
    return Duration.ofSeconds(other.get(KEY).getHolders(0).getLeaseLeft().getSeconds());
  }

  private void assertLeaseCoversTheHour() {
    assertTrue(leaseLeft().toMinutes() >= 58);
  }

  private static Optional<SimpleLock> lock(Client client) {
    return new TicketlockLockProvider(client)
        .lock(new LockConfiguration(Instant.now(), KEY, HOUR, Duration.ZERO));
  }

  private static <T> Future<T> inThread(Callable<T> work) {
    FutureTask<T> result = new FutureTask<>(work);
    new Thread(result).start();
    return result;
  }
}
