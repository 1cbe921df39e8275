package io.ticketlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.function.Consumer;
import java.util.logging.Handler;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import java.util.logging.SimpleFormatter;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.condition.OS;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;

/**
 * Starts servers from the program in TICKETLOCK_BIN, and clients. All of them end with the test.
 */
abstract class WithServers {
  static final String PROGRAM =
      Objects.requireNonNull(
          System.getenv("TICKETLOCK_BIN"), "TICKETLOCK_BIN must name the server");
  private static final Logger LOG = Logger.getLogger("io.ticketlock");

  record Server(Process process, String address) {
    void kill() throws InterruptedException {
      process.destroyForcibly().waitFor();
    }
  }

  /** The working directory of all commands. */
  @TempDir Path folder;

  private final Deque<AutoCloseable> resources = new ArrayDeque<>();

  @AfterEach
  final void closeResources() throws Exception {
    while (!resources.isEmpty()) {
      resources.pop().close();
    }
  }

  final <T extends AutoCloseable> T closedLater(T resource) {
    resources.push(resource);
    return resource;
  }

  /** The flags are separated by spaces. */
  final Server serve(String flags) throws IOException {
    String store = flags.contains("--store") ? "" : " --store memory:";
    String listen = flags.contains("--listen") ? "" : " --listen 127.0.0.1:" + reservePort();
    List<String> command = new ArrayList<>(List.of(PROGRAM));
    command.addAll(
        List.of(
            ("serve --http 127.0.0.1:0 --log error" + store + listen + " " + flags).split(" ")));
    Process process =
        new ProcessBuilder(command)
            .directory(folder.toFile())
            .redirectError(ProcessBuilder.Redirect.INHERIT)
            .start();
    resources.add(() -> process.destroyForcibly().waitFor());
    Matcher listening =
        Pattern.compile("grpc=(\\S+)").matcher(String.valueOf(process.inputReader().readLine()));
    assertTrue(listening.find(), flags);
    return new Server(process, listening.group(1));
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
    Socket socket = closedLater(new Socket());
    socket.setReuseAddress(true);
    socket.bind(new InetSocketAddress("127.0.0.1", 0));
    return socket.getLocalPort();
  }

  final Client connect(String endpoints) {
    return connect(endpoints, new ClientOptions());
  }

  final Client connect(String endpoints, ClientOptions options) {
    return closedLater(new Client(endpoints, options));
  }

  /** Runs a command that has to succeed, and returns its output. */
  final String run(String... command) throws IOException, InterruptedException {
    Process process = new ProcessBuilder(command).directory(folder.toFile()).start();
    String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
    String errors = new String(process.getErrorStream().readAllBytes(), StandardCharsets.UTF_8);
    assertEquals(0, process.waitFor(), errors);
    return output;
  }

  /** Replaces the one certificate that servers and clients use and trust. */
  final void newCertificate() throws Exception {
    newCertificate("IP:127.0.0.1");
  }

  final void newCertificate(String names) throws Exception {
    String command =
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key"
            + " -out cert -subj /CN=test -addext basicConstraints=critical,CA:FALSE"
            + " -addext subjectAltName=";
    run((command + names).split(" "));
  }

  /** Completed by the first message in the log of the clients that contains the text. */
  final CompletableFuture<String> warning(String text) {
    CompletableFuture<String> found = new CompletableFuture<>();
    onLog(text, found::complete);
    return found;
  }

  /** Until the test ends, passes each log message that contains the text to the action. */
  final void onLog(String text, Consumer<String> action) {
    onLog(LOG, text, action);
  }

  final void onLog(Logger logger, String text, Consumer<String> action) {
    Handler handler =
        new Handler() {
          @Override
          public void publish(LogRecord entry) {
            if (new SimpleFormatter().formatMessage(entry).contains(text)) {
              action.accept(entry.getMessage());
            }
          }

          @Override
          public void flush() {}

          @Override
          public void close() {
            logger.removeHandler(this);
          }
        };
    logger.addHandler(handler);
    closedLater(handler::close);
  }

  static <T> Future<T> inThread(Callable<T> work) {
    FutureTask<T> result = new FutureTask<>(work);
    Threads.daemon(result, "test").start();
    return result;
  }

  /** Returns when the request is in the queue. */
  static Future<Lock> queue(Client client, String key) {
    return queue(client, key, new LockOptions());
  }

  static Future<Lock> queue(Client client, String key, LockOptions options) {
    CompletableFuture<Long> queued = new CompletableFuture<>();
    Future<Lock> lock = inThread(() -> client.lock(key, options.onQueued(queued::complete)));
    queued.join();
    return lock;
  }

  static void assertFails(String reason, Executable call) {
    assertEquals(reason, assertThrows(TicketlockException.class, call).reason());
  }
}
