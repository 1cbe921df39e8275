package io.ticketlock;

import java.net.Authenticator;
import java.net.InetSocketAddress;
import java.net.MalformedURLException;
import java.net.PasswordAuthentication;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.URI;
import java.net.URL;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * Chooses the routes to a server: direct or through a proxy. Thread-safe.
 *
 * <p>The JVM's proxy settings take precedence over the environment variables. Most Java
 * applications ignore those variables, and they are often set for other programs, so a proxy from
 * the environment is never the only route.
 */
final class Proxies {
  private static final List<String> PROXY_VARIABLES =
      List.of("grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy");
  private static final List<String> NO_PROXY_VARIABLES =
      List.of("no_grpc_proxy", "no_proxy", "NO_PROXY");
  private static final Pattern PROXY_URL =
      Pattern.compile(
          "(?i)(http://)?((?<login>[^/]*)@)?(?<host>\\[[\\da-f:.]+]|[\\w.-]+)"
              + "(:(?<port>\\d{1,5}))?(/[^@]*)?");
  private static final Pattern ENCODED_BYTE = Pattern.compile("%(\\p{XDigit}{2})");

  /** The route configured by the environment variables. */
  private final Route configured;

  private final NoProxy noProxy;

  /** The servers for which the direct route is tried first. */
  private final Set<Endpoint> directFirst = ConcurrentHashMap.newKeySet();

  Proxies(Map<String, String> environment) {
    String name = firstWithValue(PROXY_VARIABLES, environment);
    configured = name.isEmpty() ? Route.DIRECT : parse(name, environment.get(name).strip());
    String noProxyName = firstWithValue(NO_PROXY_VARIABLES, environment);
    noProxy = new NoProxy(environment.getOrDefault(noProxyName, ""));
  }

  /**
   * Returns the routes in the order to try them. May block in the application's {@link
   * ProxySelector} or {@link Authenticator}.
   */
  List<Route> routes(Endpoint endpoint) throws MalformedURLException {
    ProxySelector selector = ProxySelector.getDefault();
    if (selector == null) {
      return List.of(Route.DIRECT);
    }
    // Tunneling uses the HTTPS proxy, even for a plaintext endpoint.
    List<Proxy> selected = selector.select(URI.create("https://" + endpoint.authority()));
    if (!selected.isEmpty() && selected.get(0).type() != Proxy.Type.DIRECT) {
      return List.of(routeOfJvm((InetSocketAddress) selected.get(0).address()));
    }
    if (configured.isDirect()
        || noProxy.matches(endpoint)
        || isDirectByChoice(selector, endpoint)) {
      return List.of(Route.DIRECT);
    }
    if (directFirst.contains(endpoint)) {
      return List.of(Route.DIRECT, configured);
    }
    return List.of(configured, Route.DIRECT);
  }

  /** Makes later connections to the server try this route first. */
  void prefer(Endpoint endpoint, Route route) {
    if (route.isDirect()) {
      directFirst.add(endpoint);
    } else {
      directFirst.remove(endpoint);
    }
  }

  /**
   * Given that the selector returned no proxy for the server, returns true if the application chose
   * that, through a custom selector or the JVM's proxy properties.
   */
  private static boolean isDirectByChoice(ProxySelector selector, Endpoint endpoint) {
    if (!selector.getClass().getName().equals("sun.net.spi.DefaultProxySelector")) {
      return true;
    }
    for (String pattern : System.getProperty("http.nonProxyHosts", "").split("\\|")) {
      String regex = "(?i)" + Pattern.quote(pattern.strip()).replace("*", "\\E.*\\Q");
      if (endpoint.host().matches(regex)) {
        return true;
      }
    }
    return Stream.of("https.proxyHost", "proxyHost", "socksProxyHost")
        .anyMatch(name -> !System.getProperty(name, "").isEmpty());
  }

  /**
   * Returns the route through a proxy from the JVM's settings. Like gRPC, it gets the credentials
   * from the application's {@link Authenticator}.
   */
  private static Route routeOfJvm(InetSocketAddress proxy) throws MalformedURLException {
    String name = proxy.getHostString();
    String host = proxy.isUnresolved() ? name : proxy.getAddress().getHostAddress();
    int port = proxy.getPort();
    @SuppressWarnings("deprecation") // The replacement, URI.toURL, rejects more hostnames.
    URL url = new URL("https", name, port, "");
    PasswordAuthentication answer =
        Authenticator.requestPasswordAuthentication(
            name,
            proxy.getAddress(),
            port,
            "https",
            "",
            null,
            url,
            Authenticator.RequestorType.PROXY);
    byte[] login = null;
    if (answer != null && answer.getUserName() != null) {
      String text = answer.getUserName() + ":" + new String(answer.getPassword());
      login = text.getBytes(StandardCharsets.UTF_8);
    }
    boolean needsBrackets = host.contains(":") && !host.startsWith("[");
    return Route.through(needsBrackets ? "[" + host + "]" : host, port, login);
  }

  /** Returns the name of the first non-blank variable, or an empty string. */
  private static String firstWithValue(List<String> names, Map<String, String> environment) {
    for (String name : names) {
      if (!environment.getOrDefault(name, "").isBlank()) {
        return name;
      }
    }
    return "";
  }

  private static Route parse(String variable, String url) {
    Matcher parts = PROXY_URL.matcher(url);
    if (parts.matches()) {
      int port = parts.group("port") == null ? 80 : Integer.parseInt(parts.group("port"));
      byte[] login = parts.group("login") == null ? null : decodeLogin(parts.group("login"));
      if (port <= 65_535) {
        return Route.through(parts.group("host"), port, login);
      }
    }
    // Do not quote the value, which may contain a password.
    return Route.invalid(variable + ": invalid URL; expected http://[USER:PASSWORD@]HOST[:PORT]");
  }

  private static byte[] decodeLogin(String encoded) {
    String login = encoded.contains(":") ? encoded : encoded + ":";
    // Percent-decode in ISO 8859-1, where each character is exactly one byte.
    String bytes = new String(login.getBytes(StandardCharsets.UTF_8), StandardCharsets.ISO_8859_1);
    String decoded =
        ENCODED_BYTE
            .matcher(bytes)
            .replaceAll(found -> {
              int value = Integer.parseInt(found.group(1), 16);
              return Matcher.quoteReplacement(Character.toString(value));
            });
    return decoded.getBytes(StandardCharsets.ISO_8859_1);
  }
}
