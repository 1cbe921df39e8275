package io.ticketlock;

import io.ticketlock.v1.SessionResponse;
import io.ticketlock.v1.Welcome;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;

/**
 * Detects independent servers in one endpoint list, which would each grant the same lock. A server
 * with a file or memory store cannot have standbys, so every other endpoint must be another address
 * of that server. Endpoints that fail or respond too late are ignored. Its methods must run on the
 * loop thread.
 */
final class StoreCheck {
  /**
   * How long the other endpoints have to report their store ID, in {@link Session#runTime}. A hung
   * endpoint delays the first connection this long.
   */
  private static final long TIMEOUT_NANOS = TimeUnit.MILLISECONDS.toNanos(400);

  /** The message with the welcome, which the session must not see until the check has passed. */
  final SessionResponse message;

  private final Endpoint current;
  private final List<StoreProbe> probes = new ArrayList<>();

  /** Set by the first step, because the session's run time is only current during a step. */
  private long deadline = Clock.NEVER;

  StoreCheck(Endpoint current, SessionResponse message) {
    this.current = current;
    this.message = message;
  }

  /** Returns the endpoints to ask after the client's first welcome. */
  static List<Endpoint> endpointsToCheck(Servers servers, Welcome welcome) {
    if (!List.of("file", "memory").contains(welcome.getStore())) {
      return List.of();
    }
    String address = servers.current().authority();
    return servers.endpoints.stream()
        .filter(other -> !other.authority().equalsIgnoreCase(address))
        .toList();
  }

  void add(StoreProbe probe) {
    probes.add(probe);
    probe.start();
  }

  /** Advances the probes, and returns true if {@link #conflict} has its final result. */
  boolean step(long runTime) {
    deadline = Math.min(deadline, runTime + TIMEOUT_NANOS);
    probes.forEach(StoreProbe::step);
    return conflict() != null
        || runTime >= deadline
        || probes.stream().allMatch(StoreProbe::isDone);
  }

  /** Returns the error if an endpoint has reported a different store, or null. */
  TicketlockException conflict() {
    for (StoreProbe probe : probes) {
      if (probe.storeId != null && !probe.storeId.equals(message.getWelcome().getStoreId())) {
        String text =
            "the servers at %s and %s use different stores, so both could grant the same lock;"
                + " configure only one of these endpoints, or give the servers a shared PostgreSQL"
                + " or etcd store";
        return new TicketlockException(
            "DIFFERENT_STORES", text.formatted(current.authority(), probe.endpoint.authority()));
      }
    }
    return null;
  }

  void close() {
    probes.forEach(StoreProbe::close);
  }
}
