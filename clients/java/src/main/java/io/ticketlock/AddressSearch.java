package io.ticketlock;

import java.net.MalformedURLException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/**
 * Decides which addresses the attempts of one {@link Connection} can use, from the time it loses a
 * server until the next welcome. Its methods must run on the loop thread.
 *
 * <p>A DNS result that arrives during this search is <i>fresh</i> for one attempt per server, even
 * if the connection was trying another server when it arrived. Any other addresses, including stale
 * ones from the JVM's DNS cache, are only <i>remembered</i>, and may belong to a different store by
 * now.
 */
final class AddressSearch {
  enum Verdict {
    WAIT,
    FRESH,
    REMEMBERED,
    FAILED
  }

  /** A DNS result is no longer fresh if no attempt has used it within this time. */
  private static final long FRESH_NANOS = TimeUnit.SECONDS.toNanos(10);

  private record Target(Endpoint server, Route route) {}

  private final Loop loop;

  /** Keyed by hostname, and shared by all connections of the client. */
  private final Map<String, HostLookup> lookups;

  /** For each target, the arrival time of the last DNS result that was consumed as fresh. */
  private final Map<Target, Long> used = new HashMap<>();

  private long startedAt = Clock.now();

  /** The last lookup that was too slow for an attempt, until a later attempt sees it has ended. */
  private HostLookup slow;

  /** The error that describes the {@link #slow} lookup, or null. */
  UnavailableException delay;

  AddressSearch(Loop loop, Map<String, HostLookup> lookups) {
    this.loop = loop;
    this.lookups = lookups;
  }

  /** Resolves servers before they are needed, so that slow DNS does not delay a failover. */
  void prefetch(List<Endpoint> servers, Proxies proxies) {
    for (Endpoint server : servers) {
      Runnable task =
          () -> {
            try {
              Route route = proxies.routes(server).get(0);
              loop.post(() -> lookUp(route.peer(server)));
            } catch (MalformedURLException | RuntimeException ignored) {
              // The error will be reported by an attempt to connect to this server.
            }
          };
      Threads.tryStart(task, "ticketlock-lookup");
    }
  }

  /** Starts a DNS lookup for the peer, or joins the one in progress. */
  HostLookup lookUp(Endpoint peer) {
    HostLookup lookup = lookups.computeIfAbsent(peer.host(), host -> new HostLookup(loop, host));
    lookup.refresh(Clock.now());
    return lookup;
  }

  /**
   * Decides whether the attempt can use the addresses of its lookup. Call this on every step while
   * it returns {@code WAIT}.
   */
  Verdict judge(Endpoint server, Attempt attempt, boolean knowsStore, long now) {
    HostLookup lookup = attempt.lookup;
    if (lookup.isRunning() && !lookup.isSlow(now) && lookup.answeredAt < attempt.lookupJoinedAt) {
      return Verdict.WAIT;
    }

    boolean isFresh = takeIfFresh(new Target(server, attempt.route), lookup, now);
    if (attempt.seenStore != null || knowsStore && lookup.mayBeStale(startedAt)) {
      isFresh = false;
    } else if (!knowsStore && lookup.hasAddresses() && now < lookup.latestUntil) {
      // A new client cannot fall back on remembered addresses, and may need several attempts.
      isFresh = true;
    }
    if (!isFresh && lookup.isRunning()) {
      setSlow(lookup);
    } else if (slow == lookup || slow != null && !slow.isRunning()) {
      setSlow(null);
    }

    if (isFresh) {
      return Verdict.FRESH;
    }
    if (knowsStore && lookup.hasAddresses()) {
      return Verdict.REMEMBERED;
    }
    return lookup.isRunning() ? Verdict.WAIT : Verdict.FAILED;
  }

  /** True if the server has only remembered addresses, while another endpoint does resolve. */
  boolean isLastResort(Endpoint server, List<Endpoint> endpoints, long now) {
    return !resolves(server, now) && endpoints.stream().anyMatch(other -> resolves(other, now));
  }

  /** Starts a new search. Call this when a welcomed stream is lost. */
  void restart(long now) {
    startedAt = now;
    used.clear();
    setSlow(null);
  }

  private boolean resolves(Endpoint server, long now) {
    HostLookup lookup = lookups.get(server.host());
    return lookup != null && lookup.resolves(now);
  }

  private boolean takeIfFresh(Target target, HostLookup lookup, long now) {
    boolean isNew = lookup.answeredAt > used.getOrDefault(target, startedAt);
    if (isNew) {
      used.put(target, lookup.answeredAt);
    }
    return isNew && lookup.hasAddresses() && now - lookup.answeredAt <= FRESH_NANOS;
  }

  private void setSlow(HostLookup lookup) {
    if (lookup != slow) {
      slow = lookup;
      delay =
          lookup == null ? null : new UnavailableException("DEADLINE_EXCEEDED", lookup.problem());
    }
  }
}
