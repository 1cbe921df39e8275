package io.ticketlock.spring;

import io.ticketlock.ClientOptions;
import java.nio.file.Path;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.boot.convert.DurationUnit;

/**
 * The {@code ticketlock.*} properties. What they do not set, the client reads from its environment
 * variables.
 *
 * @param endpoint Server URLs.
 * @param token Access token.
 * @param tokenFile File with the access token, which can be rotated while the application runs.
 * @param ca PEM file with the CA certificates to trust.
 * @param cert PEM file with the client certificate, for mutual TLS.
 * @param certKey PEM file with the private key of the client certificate.
 * @param invitation Rejected as a property. Set the TICKETLOCK_INVITATION environment variable.
 * @param owner Name that others see on this application's locks. Defaults to host and process ID.
 * @param timeout How long a request keeps retrying while no server is reachable.
 * @param followPartitions Whether to route requests to the server that owns the key.
 * @param keyPrefix Prefix for the keys of the ShedLock provider and the LockRegistry.
 * @param shutdownTimeout How long scheduled tasks may keep running once the shutdown has begun.
 */
@ConfigurationProperties("ticketlock")
record TicketlockProperties(
    @DefaultValue List<String> endpoint,
    @DefaultValue("") String token,
    @DefaultValue("") String tokenFile,
    @DefaultValue("") String ca,
    @DefaultValue("") String cert,
    @DefaultValue("") String certKey,
    @DefaultValue("") String invitation,
    @DefaultValue("") String owner,
    @DurationUnit(ChronoUnit.SECONDS) @DefaultValue("30s") Duration timeout,
    boolean followPartitions,
    @DefaultValue("") String keyPrefix,
    @DurationUnit(ChronoUnit.SECONDS) @DefaultValue("20s") Duration shutdownTimeout,
    @DefaultValue Shedlock shedlock,
    @DefaultValue Health health) {
  /**
   * The ShedLock provider's properties.
   *
   * @param ttl TTL of a running task's renewed lease. By default, the lease covers lockAtMostFor.
   */
  record Shedlock(@DurationUnit(ChronoUnit.SECONDS) Duration ttl) {
    Shedlock {
      require(
          ttl == null || ttl.toSeconds() >= 1,
          "ticketlock.shedlock.ttl: expected at least 1s, got " + ttl);
    }
  }

  /**
   * The health indicator's properties.
   *
   * @param key Key that the indicator reads. Defaults to "health" after the key prefix.
   * @param failOnOutage Whether to report DOWN instead of UNKNOWN when the key cannot be read.
   */
  record Health(@DefaultValue("") String key, boolean failOnOutage) {}

  TicketlockProperties {
    require(!timeout.isNegative(), "ticketlock.timeout: expected 0s or more, got " + timeout);
    require(
        !shutdownTimeout.isNegative(),
        "ticketlock.shutdown-timeout: expected 0s or more, got " + shutdownTimeout);
  }

  String healthKey() {
    return health.key().isEmpty() ? keyPrefix + "health" : health.key();
  }

  ClientOptions clientOptions() {
    require(
        !isOwn(invitation, "TICKETLOCK_INVITATION"),
        "ticketlock.invitation is not supported; set the TICKETLOCK_INVITATION environment"
            + " variable, or ticketlock.endpoint, ticketlock.token and ticketlock.ca");
    ClientOptions options = new ClientOptions().timeout(timeout).followPartitions(followPartitions);
    if (!owner.isBlank()) {
      options.owner(owner);
    }

    boolean hasToken = isOwn(token, "TICKETLOCK_TOKEN");
    if (hasToken) {
      options.token(token);
    }
    if (isOwn(tokenFile, "TICKETLOCK_TOKEN_FILE")) {
      require(!hasToken, "ticketlock.token and ticketlock.token-file are both set; remove one");
      options.tokenFile(Path.of(tokenFile));
    }

    if (isOwn(ca, "TICKETLOCK_CA")) {
      options.ca(Path.of(ca));
    }
    if (isOwn(cert, "TICKETLOCK_CERT") || isOwn(certKey, "TICKETLOCK_CERT_KEY")) {
      require(
          !cert.isBlank() && !certKey.isBlank(),
          "only one of ticketlock.cert and ticketlock.cert-key is set; set both or neither");
      options.certificate(Path.of(cert), Path.of(certKey));
    }
    return options;
  }

  /** Hides the access token and the invitation. */
  @Override
  public String toString() {
    return "TicketlockProperties[endpoint=" + endpoint + "]";
  }

  /**
   * Spring also binds the client's environment variables to these properties. Such a value must not
   * become an option, because the client gives options precedence over its other variables.
   */
  private static boolean isOwn(String value, String variable) {
    return !value.isBlank() && !value.equals(System.getenv(variable));
  }

  private static void require(boolean condition, String problem) {
    if (!condition) {
      throw new IllegalArgumentException(problem);
    }
  }
}
