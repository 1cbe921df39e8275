package io.ticketlock;

import static io.ticketlock.Arguments.required;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.function.Consumer;
import javax.net.ssl.SSLContext;

/**
 * Configuration for a {@link Client}.
 *
 * <p>The TICKETLOCK_INVITATION environment variable supplies the endpoints, access token and CAs
 * that no option or other variable sets. It is ignored unless it lists all your endpoints.
 *
 * <h2>HTTP proxies</h2>
 *
 * <p>HTTP proxies are configured outside this class. The first rule that applies wins:
 *
 * <ul>
 *   <li>If you set the {@code https.proxyHost} property or a custom {@link java.net.ProxySelector},
 *       the client uses only the route that the JVM selects.
 *   <li>Otherwise, it uses the first environment variable that is set among grpc_proxy,
 *       https_proxy, HTTPS_PROXY and http_proxy. If that proxy fails or takes more than 1 s, it
 *       also tries a direct connection.
 * </ul>
 *
 * <p>To bypass a proxy from the environment, list the server in the {@code http.nonProxyHosts}
 * property, or in no_grpc_proxy, no_proxy or NO_PROXY. Of these three variables, the client reads
 * only the first that is set.
 *
 * <h2>DNS caching</h2>
 *
 * <p>The client resolves hostnames with {@link InetAddress}, whose cache keeps addresses for 30 s
 * by default. If your servers can change their IP addresses, set the {@code
 * networkaddress.cache.ttl} security property to 1. Otherwise, the client can lose its locks before
 * it finds the new address.
 */
public final class ClientOptions {
  private static final int HOST_NAME_BYTES_MAX = 256;

  String owner = hostName() + "/" + ProcessHandle.current().pid();
  String token = variable("TICKETLOCK_TOKEN");
  String tokenFile = variable("TICKETLOCK_TOKEN_FILE");
  String ca = variable("TICKETLOCK_CA");
  String cert = variable("TICKETLOCK_CERT");
  String certKey = variable("TICKETLOCK_CERT_KEY");
  Callable<String> tokenFunction;
  SSLContext sslContext;
  final Map<String, String> headers = new LinkedHashMap<>();
  boolean isTokenInherited = true;
  boolean isTokenFileInherited = true;
  boolean isCaInherited = true;
  boolean isCertInherited = true;
  Duration timeout = Duration.ofSeconds(30);
  boolean followsPartitions;
  Consumer<Observation> observer;

  /**
   * Sets the owner name that other users see on this client's locks. Default: the hostname and
   * process ID.
   */
  public ClientOptions owner(String owner) {
    this.owner = required("owner", owner);
    return this;
  }

  /**
   * Sets the access token, for servers that require authentication. Default: the TICKETLOCK_TOKEN
   * environment variable.
   */
  public ClientOptions token(String token) {
    this.token = required("token", token);
    isTokenInherited = false;
    tokenFile = isTokenFileInherited ? "" : tokenFile;
    return this;
  }

  /**
   * Reads the access token from a file, which you can rotate while the client runs. Default: the
   * TICKETLOCK_TOKEN_FILE environment variable.
   */
  public ClientOptions tokenFile(Path file) {
    tokenFile = required("tokenFile", file).toString();
    token = "";
    isTokenFileInherited = false;
    return this;
  }

  /**
   * Sets a function that supplies the access token, in place of {@link #token}, {@link #tokenFile}
   * and their environment variables. The client calls it in a separate thread, before each
   * connection and up to once per second. A new token forces a reconnect, so return the same one
   * until you refresh it.
   *
   * <p>If the function throws or takes more than a second, the client uses the previous token and
   * calls the function again. If the server rejects the previous token, the client retries as it
   * would in an outage. Log exceptions in the function: the client reports only their class,
   * because a message could contain a secret.
   *
   * <p>If the function hangs for the {@link #timeout} (at least 5 s), the client interrupts it,
   * ignores its result and calls it again. Make it respond to interrupts: while 16 interrupted
   * calls are still hanging, the client makes no more.
   */
  public ClientOptions tokenFunction(Callable<String> function) {
    tokenFunction = required("tokenFunction", function);
    return this;
  }

  /**
   * Sets the PEM files with the client certificate and its private key, for mutual TLS. Default:
   * the TICKETLOCK_CERT and TICKETLOCK_CERT_KEY environment variables.
   */
  public ClientOptions certificate(Path cert, Path key) {
    this.cert = required("certificate", cert).toString();
    certKey = required("certificate key", key).toString();
    isCertInherited = false;
    return this;
  }

  /**
   * Sets the PEM file with the CA certificates to trust. Default: the TICKETLOCK_CA environment
   * variable, or else the JVM's CAs plus those of the system or SSL_CERT_FILE. The system CAs are
   * ignored on Windows, and whenever the {@code javax.net.ssl.trustStore} property is set.
   */
  public ClientOptions ca(Path ca) {
    this.ca = required("ca", ca).toString();
    isCaInherited = false;
    return this;
  }

  /**
   * Sets a custom TLS context, in place of {@link #ca}, {@link #certificate} and their environment
   * variables. The client adds ALPN and verifies the server's hostname. With a custom context, Java
   * rejects hostnames that contain an underscore, so use {@link #ca} for those.
   */
  public ClientOptions sslContext(SSLContext context) {
    sslContext = required("sslContext", context);
    return this;
  }

  /**
   * Adds a header to every call, for example for a gateway, or replaces its value. Names are
   * case-insensitive and must not end in {@code -bin}. Values are trimmed, and a {@code user-agent}
   * is appended to the client's own. The {@link Client} constructor rejects invalid headers and
   * those reserved by gRPC or HTTP/2.
   *
   * <p>Because headers can contain secrets, a client with custom headers does not follow a
   * standby's redirect from https to http, except to a loopback address.
   */
  public ClientOptions header(String name, String value) {
    String lowerCase = required("header", name).toLowerCase(Locale.ROOT);
    headers.put(lowerCase, required(Headers.describe(lowerCase), value));
    return this;
  }

  /**
   * Sets how long a request keeps retrying while no server is reachable. It then fails with {@link
   * UnavailableException}. Default: 30 s. To limit the wait for a contended lock, use {@link
   * LockOptions#waitTimeout} instead.
   *
   * <p>A new lock request fails fast: until a server first responds to it, the timeout is capped at
   * 5 s. Slow DNS resolution can raise that cap to 12 s. Time during which your process is stalled
   * does not count.
   */
  public ClientOptions timeout(Duration timeout) {
    if (required("timeout", timeout).isNegative()) {
      throw new IllegalArgumentException(
          "timeout: expected a non-negative duration, got " + timeout);
    }
    this.timeout = timeout;
    return this;
  }

  /**
   * Sets whether to route requests to the right server when the keyspace is split across servers.
   * If false (the default), a request fails with {@code WRONG_PARTITION} when another server owns
   * the key. If true, the client retries on that server and remembers the route.
   *
   * <p>The client never follows a route from TLS to plaintext. It sends its access token only over
   * TLS or to loopback addresses.
   */
  public ClientOptions followPartitions(boolean follow) {
    followsPartitions = follow;
    return this;
  }

  /**
   * Sets a function that is told when a wait starts, and when a lock is granted, refused, released
   * or lost. Use it for traces and metrics. See {@link Observation} for the events.
   *
   * <p>It runs in the thread that acquires or unlocks the lock, so it sees that thread's trace
   * context and must be thread-safe. A slow observer delays that call but no renewal. The client
   * catches whatever the observer throws, and logs the first failure.
   */
  public ClientOptions observer(Consumer<Observation> observer) {
    this.observer = required("observer", observer);
    return this;
  }

  /** Returns the value of an environment variable, or an empty string if it is not set. */
  static String variable(String name) {
    return System.getenv().getOrDefault(name, "").strip();
  }

  private static String hostName() {
    try (InputStream input = new FileInputStream("/proc/sys/kernel/hostname")) {
      return new String(input.readNBytes(HOST_NAME_BYTES_MAX), StandardCharsets.UTF_8).strip();
    } catch (IOException ignored) {
      // Only Linux has this file. The fallback also resolves the name, which can be slow.
    }
    try {
      return InetAddress.getLocalHost().getHostName();
    } catch (UnknownHostException error) {
      return "unknown";
    }
  }
}
