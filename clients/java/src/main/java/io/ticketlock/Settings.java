package io.ticketlock;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import java.net.URI;
import java.net.URISyntaxException;
import java.util.List;
import java.util.stream.Stream;

/** The checked settings of a client. After the constructor, only its loop uses the methods. */
final class Settings {
  static final System.Logger LOG = System.getLogger("io.ticketlock");

  final List<URI> endpoints;
  final String owner;
  final long timeout;
  final boolean followsPartitions;
  private final Token token;
  private final Tls tls;

  Settings(String endpoints, ClientOptions options) {
    this.endpoints = chooseEndpoints(endpoints);
    owner = options.owner;
    timeout = Clock.nanos(options.timeout);
    followsPartitions = options.followsPartitions;
    tls = new Tls(options);
    token = new Token(options, this.endpoints);
    // The application learns here if it has named files that are unusable.
    for (URI endpoint : this.endpoints) {
      if (isEncrypted(endpoint)) {
        credentials(endpoint);
        break;
      }
    }
  }

  static boolean isEncrypted(URI endpoint) {
    return "https".equals(endpoint.getScheme());
  }

  /** Parses an address that a server has named. Throws if the token must not be sent there. */
  URI parseReferral(String url) {
    URI endpoint = parse(url);
    token.checkEncryption(endpoint);
    return endpoint;
  }

  /** Returns the token, which is empty if there is none. */
  String token() {
    return token.current();
  }

  ChannelCredentials credentials(URI endpoint) {
    return isEncrypted(endpoint) ? tls.current() : InsecureChannelCredentials.create();
  }

  /** Returns the endpoints of the application, or else those of the environment, or the default. */
  private static List<URI> chooseEndpoints(String urls) {
    List<URI> endpoints = parseList(urls);
    if (endpoints.isEmpty()) {
      endpoints = parseList(ClientOptions.variable("TICKETLOCK_ENDPOINT"));
    }
    if (endpoints.isEmpty()) {
      return List.of(URI.create("http://127.0.0.1:8476"));
    }
    return endpoints;
  }

  private static List<URI> parseList(String urls) {
    return Stream.of(urls.split(","))
        .map(String::strip)
        .filter(url -> !url.isEmpty())
        .map(Settings::parse)
        .distinct()
        .toList();
  }

  private static URI parse(String url) {
    try {
      URI endpoint = new URI(url.contains("://") ? url : "http://" + url);
      boolean hasPort = endpoint.getPort() >= 0 && endpoint.getPort() <= 65_535;
      if (endpoint.getHost() != null
          && hasPort
          && (isEncrypted(endpoint) || "http".equals(endpoint.getScheme()))) {
        return endpoint;
      }
    } catch (URISyntaxException ignored) {
      // Reported like the other mistakes.
    }
    throw new IllegalArgumentException(
        "endpoint \"" + url + "\": expected http://HOST:PORT or https://HOST:PORT");
  }
}
