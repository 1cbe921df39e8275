package io.ticketlock;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** A cache of which servers own which key prefixes, learned from {@code WRONG_PARTITION} errors. */
final class Partitions {
  private static final int HOPS_MAX = 8;
  private static final long HOP_NANOS = TimeUnit.MILLISECONDS.toNanos(200);

  /** A store has at most 1,000 prefixes, but reassignments can leave stale routes behind. */
  private static final int ROUTES_MAX = 4_096;

  private final Settings settings;

  /** The endpoints for each key prefix, oldest entry first. */
  private final Map<String, List<Endpoint>> routes = new LinkedHashMap<>();

  Partitions(Settings settings) {
    this.settings = settings;
  }

  /**
   * Returns the delay before following a redirect. Only the first hop is immediate, because two
   * partitions can redirect to each other until both have read a new assignment.
   */
  static long redirectDelay(int hops) {
    return hops == 0 ? 0 : HOP_NANOS;
  }

  List<Endpoint> endpoints(String key) {
    for (int length = key.length(); length >= 0 && !routes.isEmpty(); length--) {
      List<Endpoint> endpoints = routes.get(key.substring(0, length));
      if (endpoints != null) {
        return endpoints;
      }
    }
    return settings.endpoints;
  }

  /**
   * Caches the redirect in an error from the server {@code source}. Returns true if the caller
   * should retry, or false if the error is final.
   */
  boolean follow(String key, TicketlockException error, Endpoint source, int hops) {
    if (!settings.followsPartitions
        || !error.reason().equals("WRONG_PARTITION")
        || hops >= HOPS_MAX) {
      return false;
    }
    List<Endpoint> endpoints = allowed(error.metadata().getOrDefault("endpoints", ""), source);
    if (endpoints.isEmpty()) {
      return false;
    }
    String named = error.metadata().getOrDefault("prefix", key);
    String prefix = key.startsWith(named) ? named : key;
    // Cached routes for longer prefixes of the key are stale, and would pick the wrong server
    // again.
    for (int length = prefix.length(); length <= key.length(); length++) {
      routes.remove(key.substring(0, length));
    }
    if (routes.size() >= ROUTES_MAX) {
      routes.remove(routes.keySet().iterator().next());
    }
    routes.put(prefix, endpoints);
    return true;
  }

  private List<Endpoint> allowed(String urls, Endpoint source) {
    List<Endpoint> endpoints = new ArrayList<>();
    for (String url : urls.isEmpty() ? new String[0] : urls.split(",")) {
      try {
        Endpoint endpoint = settings.parseReferral(url, source);
        if (source.isEncrypted() && !endpoint.isEncrypted()) {
          throw new IllegalArgumentException(
              "endpoint \""
                  + url
                  + "\": cannot follow a partition redirect from TLS to plaintext; configure the"
                  + " servers to advertise https addresses");
        }
        endpoints.add(endpoint);
      } catch (IllegalArgumentException problem) {
        settings.log.warn("ignoring a partition redirect: " + problem.getMessage());
      }
    }
    return endpoints;
  }
}
