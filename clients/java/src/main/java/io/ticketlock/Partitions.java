package io.ticketlock;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/** Remembers which servers own which keys, from their {@code WRONG_PARTITION} errors. */
final class Partitions {
  private static final int HOPS_MAX = 8;
  private static final long HOP_NANOS = TimeUnit.MILLISECONDS.toNanos(200);

  /**
   * A store has at most 1,000 prefixes. Older servers do not name the prefix, and then each key
   * needs an entry.
   */
  private static final int ROUTES_MAX = 4_096;

  private final Settings settings;

  /** By prefix, the oldest first. */
  private final Map<String, List<Endpoint>> routes = new LinkedHashMap<>();

  Partitions(Settings settings) {
    this.settings = settings;
  }

  /**
   * Two partitions can refer to each other until both have read a new assignment, so all hops but
   * the first have a pause.
   */
  static long pause(int hops) {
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

  /** Learns from the error of the server {@code source}. Returns false if the error is final. */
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
    // Longer prefixes are out of date, and would lead to the wrong server again.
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
        Settings.LOG.log(
            System.Logger.Level.WARNING, "ignoring a partition redirect: " + problem.getMessage());
      }
    }
    return endpoints;
  }
}
