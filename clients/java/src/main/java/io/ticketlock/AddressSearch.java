package io.ticketlock;

import java.net.MalformedURLException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/**
 * Decides which addresses the attempts of one {@link Connection} can use, from the loss of a server
 * until the next welcome. Only the loop may use the methods.
 *
 * <p>An answer that arrives during this search is fresh for one attempt with each server, also if
 * the connection was busy with another one. Otherwise, its addresses are only remembered, and may
 * belong to another store by now.
 */
final class AddressSearch {
  enum Verdict {
    WAIT,
    FRESH,
    REMEMBERED,
    FAILED
  }

  /** An answer that no attempt has used within this time is not fresh any more. */
  private static final long FRESH_NANOS = TimeUnit.SECONDS.toNanos(10);

  private record Target(Endpoint server, Route route) {}

  private final Loop loop;

  /** By their hosts. All connections of the client share this map. */
  private final Map<String, HostLookup> lookups;

  /** For each target, the arrival of the last answer that has counted as fresh. */
  private final Map<Target, Long> used = new HashMap<>();

  private long startedAt = Clock.now();

  /** The last lookup that was too slow for an attempt, until a later attempt finds it ended. */
  private HostLookup slow;

  /** The error that names {@link #slow}, or null. */
  UnavailableException delay;

  AddressSearch(Loop loop, Map<String, HostLookup> lookups) {
    this.loop = loop;
    this.lookups = lookups;
  }

  /** Looks up servers before they are needed, so that a slow DNS does not delay a take-over. */
  void prefetch(List<Endpoint> servers, Proxies proxies) {
    for (Endpoint server : servers) {
      Runnable task =
          () -> {
            try {
              Route route = proxies.routes(server).get(0);
              loop.post(() -> lookUp(route.peer(server)));
            } catch (MalformedURLException | RuntimeException ignored) {
              // An attempt with this server will report it.
            }
          };
      Loop.daemon(task, "ticketlock-lookup").start();
    }
  }

  /** Starts or joins a lookup. */
  HostLookup lookUp(Endpoint peer) {
    HostLookup lookup = lookups.computeIfAbsent(peer.host(), host -> new HostLookup(loop, host));
    lookup.refresh(Clock.now());
    return lookup;
  }

  /** Call this in each step, until the attempt need not wait for its lookup any more. */
  Verdict judge(Endpoint server, Attempt attempt, boolean knowsStore, long now) {
    HostLookup lookup = attempt.lookup;
    if (lookup.isRunning() && !lookup.isSlow(now) && lookup.answeredAt < attempt.lookupJoinedAt) {
      return Verdict.WAIT;
    }

    boolean isFresh = takeIfFresh(new Target(server, attempt.route), lookup, now);
    if (knowsStore && lookup.mayBeCached) {
      isFresh = false;
    } else if (!knowsStore && lookup.hasAddresses() && now < lookup.latestUntil) {
      // A new client has no other address, and may need several attempts.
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
    if (knowsStore && (lookup.hasAddresses() || lookup.hasCandidates())) {
      return Verdict.REMEMBERED;
    }
    return lookup.isRunning() ? Verdict.WAIT : Verdict.FAILED;
  }

  /** True if the server only has remembered addresses, while one of the endpoints resolves. */
  boolean isLastResort(Endpoint server, List<Endpoint> endpoints, long now) {
    return !resolves(server, now) && endpoints.stream().anyMatch(other -> resolves(other, now));
  }

  /** Call this when a stream that has worked is lost. */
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
