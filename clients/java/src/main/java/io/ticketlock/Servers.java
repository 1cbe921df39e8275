package io.ticketlock;

import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.TimeUnit;

/**
 * Chooses the address for each attempt to connect to one or more servers with the same store, of
 * which one is active. An address can be a load balancer, so a new connection to the same address
 * can reach another server.
 */
final class Servers {
  /**
   * The address that a standby names may be unreachable from here. After a failure, it is ignored
   * for this time.
   */
  private static final long IGNORE_NANOS = TimeUnit.SECONDS.toNanos(5);

  private static final int TRIED_MAX = 256;

  final List<Endpoint> endpoints;
  private final Settings settings;

  /** The IP addresses that have been tried, the latest one last. */
  private final List<InetSocketAddress> tried = new ArrayList<>();

  private int index;

  /** The active server according to a standby. */
  private Endpoint advertised;

  private Endpoint ignored;
  private long ignoredUntil;

  /** Set if the ignored server has only failed because this lookup had not finished. */
  private HostLookup ignoredLookup;

  Servers(Settings settings, List<Endpoint> endpoints) {
    this.settings = settings;
    this.endpoints = endpoints;
  }

  Endpoint current() {
    return advertised == null ? endpoints.get(index) : advertised;
  }

  /**
   * A server that hangs still accepts connections, so the addresses that have been tried come last.
   */
  List<InetSocketAddress> inOrder(List<InetSocketAddress> addresses) {
    return addresses.stream().sorted(Comparator.comparingInt(tried::indexOf)).toList();
  }

  void onTried(InetSocketAddress address) {
    tried.remove(address);
    tried.add(address);
    if (tried.size() > TRIED_MAX) {
      tried.remove(0);
    }
  }

  /** The next attempt goes to the same server. */
  void keep() {
    tried.remove(tried.size() - 1);
  }

  /** True if a referral can be followed now, because its slow lookup has ended. */
  boolean hasResolvedReferral() {
    return advertised == null && ignoredLookup != null && !ignoredLookup.isRunning();
  }

  /** A referral from before the last welcome is out of date. */
  void forgetReferral() {
    ignoredLookup = null;
  }

  /** {@code unfinished} is the lookup for which the attempt has waited in vain, or null. */
  void failOver(TicketlockException error, HostLookup unfinished, long now) {
    if (advertised != null) {
      ignored = advertised;
      ignoredUntil = now + IGNORE_NANOS;
      ignoredLookup = unfinished;
      advertised = null;
      if (unfinished == null && error.reason().equals("DEADLINE_EXCEEDED")) {
        // The next endpoint can be the same silent server, and the standby may have taken over.
        index = Math.floorMod(index - 1, endpoints.size());
      }
      return;
    }

    Endpoint source = current();
    index = (index + 1) % endpoints.size();
    if (hasResolvedReferral()) {
      advertised = ignored;
      return;
    }
    String named = error.metadata().getOrDefault("active_server", "");
    if (error.reason().equals("NOT_ACTIVE") && !named.isEmpty()) {
      try {
        Endpoint endpoint = settings.parseReferral(named, source);
        advertised = endpoint.equals(ignored) && now < ignoredUntil ? null : endpoint;
      } catch (IllegalArgumentException expected) {
        // The configured addresses remain.
      }
    }
  }
}
