package io.ticketlock;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import java.util.List;
import java.util.stream.Stream;

/**
 * A client's validated configuration. After construction, only the {@link Loop} thread calls its
 * methods.
 */
final class Settings {
  /** Only for the application's threads. The client's own threads use {@link #log}. */
  static final System.Logger LOG = System.getLogger("io.ticketlock");

  static final String USER_AGENT = "ticketlock-java/0.14.0";

  final List<Endpoint> endpoints;
  final Proxies proxies = new Proxies(System.getenv());
  final Log log = new Log();
  final String owner;
  final long timeout;
  final boolean followsPartitions;
  final Token token;
  final Headers headers;

  /** Null if the application has set none. */
  final Observer observer;

  private final Tls tls;

  Settings(String endpoints, ClientOptions options) {
    List<Endpoint> own = ownEndpoints(endpoints);
    Invitation invitation = Invitation.fromEnvironment(own);
    this.endpoints = own.isEmpty() ? defaultEndpoints(invitation) : own;
    owner = options.owner;
    timeout = Clock.nanos(options.timeout);
    followsPartitions = options.followsPartitions;
    observer = options.observer == null ? null : new Observer(options.observer);
    tls = new Tls(options, invitation.authorities, log);
    token = new Token(options, invitation.token, this.endpoints, log);
    headers = new Headers(options.headers, token.exists());
    // Load the TLS files now, so that the constructor fails if they are unusable.
    for (Endpoint endpoint : this.endpoints) {
      if (endpoint.isEncrypted()) {
        tls.credentials(endpoint.host(), text -> LOG.log(System.Logger.Level.WARNING, text));
        break;
      }
    }
  }

  /**
   * Parses an address to which the server {@code source} redirected the client. Throws if the
   * access token or the custom headers must not be sent there.
   */
  Endpoint parseReferral(String url, Endpoint source) {
    Endpoint endpoint = Endpoint.parse(url);
    token.checkEncryption(endpoint);
    boolean leavesTls = source.isEncrypted() && !endpoint.isEncrypted();
    if (headers.hasCustom && leavesTls && !endpoint.isLoopback()) {
      throw new IllegalArgumentException(
          "endpoint \"" + endpoint + "\": the headers would be sent unencrypted; use https");
    }
    return endpoint;
  }

  ChannelCredentials credentials(Endpoint endpoint) {
    if (!endpoint.isEncrypted()) {
      return InsecureChannelCredentials.create();
    }
    return tls.credentials(endpoint.host(), log::warn);
  }

  /** Returns the endpoints that the application passed, or else {@code TICKETLOCK_ENDPOINT}. */
  private static List<Endpoint> ownEndpoints(String urls) {
    List<Endpoint> passed = parseList(urls);
    return passed.isEmpty() ? parseList(ClientOptions.variable("TICKETLOCK_ENDPOINT")) : passed;
  }

  private static List<Endpoint> defaultEndpoints(Invitation invitation) {
    return invitation.endpoints.isEmpty() ? List.of(Fallback.endpoint()) : invitation.endpoints;
  }

  private static List<Endpoint> parseList(String urls) {
    return Stream.of(urls.split(","))
        .map(String::strip)
        .filter(url -> !url.isEmpty())
        .map(Endpoint::parse)
        .distinct()
        .toList();
  }
}
