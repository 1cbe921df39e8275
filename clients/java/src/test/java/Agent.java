import io.ticketlock.Client;
import io.ticketlock.ClientOptions;
import io.ticketlock.Lock;
import io.ticketlock.LockLostException;
import io.ticketlock.LockOptions;
import io.ticketlock.NotAcquiredException;
import io.ticketlock.TicketlockException;
import io.ticketlock.v1.LockInfo;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.ConcurrentHashMap;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Runs the commands of the tests that all clients have in common: reads them from standard input,
 * and prints events.
 */
final class Agent {
  private static final boolean HAS_TIMESTAMPS = System.getenv("AGENT_TIMESTAMPS") != null;

  private final Client client = new Client("", clientOptions());

  /** The threads of requests that wait. */
  private final Map<String, Thread> waiting = new ConcurrentHashMap<>();

  private final Map<String, Lock> locks = new ConcurrentHashMap<>();

  public static void main(String[] arguments) {
    Agent agent = new Agent();
    Scanner input = new Scanner(System.in);
    while (input.hasNextLine()) {
      String line = input.nextLine();
      if (line.equals("end")) {
        return;
      }
      agent.run(line.split(" "));
    }
    // Like a process that dies: nothing is released.
    Runtime.getRuntime().halt(0);
  }

  private static ClientOptions clientOptions() {
    ClientOptions options = new ClientOptions();
    String timeout = System.getenv("AGENT_TIMEOUT_MS");
    return timeout == null ? options : options.timeout(millis(timeout));
  }

  private void run(String[] command) {
    String name = command.length > 1 ? command[1] : "";
    switch (command[0]) {
      case "lock" -> {
        Thread thread = new Thread(() -> lock(name, command));
        waiting.put(name, thread);
        thread.start();
      }
      case "cancel" -> waiting.get(name).interrupt();
      case "held" -> print(name, "held " + locks.get(name).isHeld());
      case "lease" -> print(name, "lease " + locks.get(name).validFor().toMillis());
      case "close" -> {
        client.close();
        System.out.println("closed");
      }
      default -> new Thread(() -> answer(name, command)).start();
    }
  }

  private static LockOptions options(String name, String[] command) {
    LockOptions options =
        new LockOptions()
            .ttl(millis(command[3]))
            .onQueued(ahead -> print(name, "queued " + ahead))
            .onLost(error -> print(name, "lost " + error.reason()));
    for (String extra : extras(command)) {
      String[] option = extra.split("[=/]");
      switch (option[0]) {
        case "shared" -> options.shared();
        case "newest" -> options.newest();
        case "once" -> options.once(option[1]);
        case "sequence" -> options.sequence(Long.parseLong(option[1]));
        case "record_run" -> options.recordRun();
        case "reenter", "detach", "via" -> {
          // These are not options of the request.
        }
        case "manual" -> options.autoRenew(false);
        case "permits" -> options.permits(Integer.parseInt(option[1]), Integer.parseInt(option[2]));
        case "min_hold" -> options.minHold(millis(option[1]));
        case "max_hold" -> options.maxHold(millis(option[1]));
        case "lock_delay" -> options.lockDelay(millis(option[1]));
        case "label" -> options.metadata(Map.of("label", option[1]));
        case "notify" ->
            options
                .onContended(waiters -> print(name, "contended " + waiters))
                .onReleaseRequested(it ->
                    print(
                        name,
                        "asked " + it.message() + " " + it.within().plusSeconds(30).toMinutes()));
        default -> throw new IllegalArgumentException("unknown option: " + extra);
      }
    }
    return options;
  }

  private static List<String> extras(String[] command) {
    return List.of(command).subList(5, command.length);
  }

  /** Returns a new client for a request with the via option, and the shared one for any other. */
  private Client clientFor(List<String> extras) {
    for (String extra : extras) {
      if (extra.startsWith("via=")) {
        return new Client(extra.replace("via=", "http://"), clientOptions());
      }
    }
    return client;
  }

  private void lock(String name, String[] command) {
    String key = command[2];
    String wait = command[4];
    LockOptions options = options(name, command);
    if (!wait.equals("-")) {
      options.waitTimeout(millis(wait));
    }
    Client chosen = clientFor(extras(command));
    try {
      Lock lock = wait.equals("0") ? chosen.tryLock(key, options) : chosen.lock(key, options);
      if (lock == null) {
        print(name, "refused HELD");
      } else if (extras(command).contains("detach")) {
        print(name, "detached " + lock.detach());
      } else {
        locks.put(name, lock);
        print(name, "granted " + lock.fencingToken());
        if (extras(command).contains("reenter")) {
          print(name, "reentered " + reenter(chosen, key, extras(command)));
        }
      }
    } catch (LockLostException error) {
      print(name, "lost " + error.reason());
    } catch (InterruptedException cancelled) {
      print(name, "cancelled");
    } catch (NotAcquiredException error) {
      print(name, "refused " + error.reason());
    } catch (TicketlockException error) {
      print(
          name,
          "failed "
              + error.getMessage()
              + " retry_after="
              + error.retryAfter().orElse(Duration.ZERO).toMillis()
              + " field="
              + error.metadata().getOrDefault("field", ""));
    } catch (IllegalStateException error) {
      print(name, "failed " + error.getMessage());
    }
  }

  /** Enters a lock of this thread again, leaves it, and returns the token of that entry. */
  private static long reenter(Client chosen, String key, List<String> extras)
      throws InterruptedException {
    LockOptions options = new LockOptions().reentrant().waitTimeout(Duration.ZERO);
    for (String extra : extras) {
      String[] option = extra.split("[=/]");
      if (option[0].equals("shared")) {
        options.shared();
      } else if (option[0].equals("permits")) {
        options.permits(Integer.parseInt(option[1]), Integer.parseInt(option[2]));
      }
    }
    try (Lock inner = chosen.lock(key, options)) {
      return inner.fencingToken();
    }
  }

  private void answer(String name, String[] command) {
    Lock lock = locks.get(name);
    try {
      print(
          name,
          switch (command[0]) {
            case "unlock" -> {
              lock.unlock(true, command.length > 2 ? command[2] : "");
              yield "unlocked";
            }
            case "finish" -> {
              lock.unlock(command[2].equals("success"), "");
              yield "unlocked";
            }
            case "member" -> "member " + lock.member().orElseThrow();
            case "members" -> "members " + String.join(",", lock.members());
            case "extend" -> {
              lock.extend(millis(command[2]));
              yield "valid " + lock.validFor().toSeconds();
            }
            case "release" -> "released " + lock.release();
            case "detach" -> "detached " + lock.detach();
            case "slot" -> "slot " + lock.slot().orElseThrow();
            case "renew" ->
                "valid "
                    + client
                        .renew(command[2], Long.parseLong(command[3]), millis(command[4]))
                        .toSeconds();
            case "unlock_token" ->
                "released " + client.unlockToken(command[2], Long.parseLong(command[3]), true, "");
            case "get" -> "state " + labels(client.get(command[2]));
            case "probe" -> probe(name, command);
            default -> throw new IllegalArgumentException("unknown command: " + command[0]);
          });
    } catch (LockLostException error) {
      print(name, "lost " + error.reason());
    } catch (RuntimeException | InterruptedException error) {
      print(name, "failed " + error.getMessage());
    }
  }

  private static String labels(LockInfo info) {
    return String.join(
            ",",
            info.getHoldersList().stream()
                .map(it -> it.getMetadataOrDefault("label", "?"))
                .toList())
        + "/"
        + String.join(
            ",",
            info.getWaitersList().stream()
                .map(it -> it.getMetadataOrDefault("label", "?"))
                .toList());
  }

  private static String probe(String name, String[] command) throws InterruptedException {
    Map<String, String> settings = new HashMap<>();
    for (String setting : List.of(command).subList(3, command.length)) {
      String[] parts = setting.split("=", 2);
      settings.put(parts[0], new String(HexFormat.of().parseHex(parts[1]), StandardCharsets.UTF_8));
    }
    ClientOptions options = new ClientOptions();
    settings.forEach((setting, value) -> {
      switch (setting) {
        case "token" -> options.token(value);
        case "token_file" -> options.tokenFile(Path.of(value));
        case "ca" -> options.ca(Path.of(value));
        case "token_function" -> options.tokenFunction(() -> value);
        case "own_tls" -> options.sslContext(trusting(Path.of(value)));
        case "header" -> {
          // The name of a pseudo header begins with a colon.
          int colon = value.indexOf(':', 1);
          options.header(value.substring(0, colon), value.substring(colon + 1));
        }
        default ->
            options.certificate(Path.of(settings.get("cert")), Path.of(settings.get("cert_key")));
      }
    });
    try (Client other = new Client(command[2], options);
        Lock lock = other.lock(name)) {
      System.err.println(List.of(options, other, lock));
      return "unlocked";
    } catch (RuntimeException error) {
      error.printStackTrace();
      throw error;
    }
  }

  private static SSLContext trusting(Path authorities) {
    try (InputStream file = Files.newInputStream(authorities)) {
      KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (Certificate found : CertificateFactory.getInstance("X.509").generateCertificates(file)) {
        store.setCertificateEntry("authority" + store.size(), found);
      }
      TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
      factory.init(store);
      SSLContext context = SSLContext.getInstance("TLS");
      context.init(null, factory.getTrustManagers(), null);
      return context;
    } catch (IOException | GeneralSecurityException error) {
      throw new IllegalStateException(error);
    }
  }

  private static Duration millis(String text) {
    return Duration.ofMillis(Long.parseLong(text));
  }

  private static void print(String name, String event) {
    String timestamp = HAS_TIMESTAMPS ? " @" + System.currentTimeMillis() : "";
    System.out.println(name + " " + event + timestamp);
  }
}
