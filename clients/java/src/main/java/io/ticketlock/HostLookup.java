package io.ticketlock;

import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

/**
 * The last known addresses of one host, and its DNS lookup in progress. All connections of a client
 * share an instance, and a lookup outlives the attempt that started it. Its methods must run on the
 * loop thread, and all times are on the {@link Clock}.
 */
final class HostLookup {
  /**
   * How long to wait for DNS before using the remembered addresses, which can be stale after a
   * failover.
   */
  private static final long PROMPT_NANOS = TimeUnit.MILLISECONDS.toNanos(250);

  /** How long an entry of the JVM's DNS cache counts as fresh after its first appearance. */
  private static final long FRESH_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** When the last successful result arrived, or 0. */
  long answeredAt;

  /** No newer result can be expected before this time, given how long lookups have taken. */
  long latestUntil;

  private final Loop loop;
  private final String host;

  /** True if the host is an IP address or {@code localhost}, and so needs no DNS. */
  private final boolean isFixed;

  private List<InetAddress> addresses = List.of();

  /** When the current {@link #cacheEntry} first appeared. */
  private long entrySeenAt;

  /** Why the last lookup failed. */
  private String failure = "the JVM has cached a failure (networkaddress.cache.negative.ttl)";

  /** The last completed lookup found addresses. */
  private boolean hasSucceeded;

  /** When the running lookup started, or {@link Clock#NEVER} if there is none. */
  private long runningSince = Clock.NEVER;

  HostLookup(Loop loop, String host) {
    this.loop = loop;
    this.host = host;
    isFixed = host.matches("(?i)localhost|\\[.*|[\\d.]+");
  }

  /** Starts a lookup unless one is running. Each result triggers a step of the loop. */
  void refresh(long now) {
    if (!isRunning()) {
      runningSince = now;
      if (!Threads.tryStart(this::lookUp, "ticketlock-lookup")) {
        loop.post(() -> onFailure(Threads.LIMIT_REACHED));
      }
    }
  }

  boolean isRunning() {
    return runningSince != Clock.NEVER;
  }

  boolean isSlow(long now) {
    return !isFixed && isRunning() && now - runningSince >= PROMPT_NANOS;
  }

  /** True if the last lookup succeeded and no newer one is slow. */
  boolean resolves(long now) {
    return hasSucceeded && !isSlow(now);
  }

  /**
   * True if the last result is an entry of the JVM's DNS cache that is no longer fresh, or that
   * predates the loss of the server, whose address may have been reassigned since.
   */
  boolean mayBeStale(long serverLostAt) {
    return entrySeenAt < serverLostAt || answeredAt - entrySeenAt > FRESH_NANOS;
  }

  boolean hasAddresses() {
    return !addresses.isEmpty();
  }

  /**
   * Returns an object whose identity stands for the JVM's DNS cache entry behind the last result,
   * or null if the host has no addresses from DNS. The JVM returns the same objects until an entry
   * expires.
   */
  InetAddress cacheEntry() {
    return hasAddresses() && !isFixed ? addresses.get(0) : null;
  }

  List<InetSocketAddress> addresses(int port) {
    List<InetSocketAddress> result = new ArrayList<>();
    for (InetAddress address : addresses) {
      // Drop the hostname: gRPC rejects an address whose hostname contains an underscore.
      result.add(new InetSocketAddress(address.getHostAddress(), port));
    }
    return result;
  }

  /** Describes why an attempt has no fresh DNS result. */
  String problem() {
    String subject = "DNS resolution of " + host;
    if (isRunning()) {
      return subject + " is still pending";
    }
    return hasSucceeded
        ? subject + " was answered from the JVM's cache (networkaddress.cache.ttl)"
        : subject + " failed: " + failure;
  }

  /** Runs on its own thread. */
  private void lookUp() {
    try {
      List<InetAddress> found = List.of(InetAddress.getAllByName(host));
      loop.post(() -> onAddresses(found));
    } catch (UnknownHostException | RuntimeException error) {
      loop.post(() -> onFailure(Objects.requireNonNullElse(error.getMessage(), error.toString())));
    }
  }

  private void onAddresses(List<InetAddress> found) {
    answeredAt = Clock.now();
    latestUntil = Math.max(latestUntil, answeredAt + (answeredAt - runningSince));
    runningSince = Clock.NEVER;
    hasSucceeded = true;

    if (found.get(0) != cacheEntry()) {
      entrySeenAt = answeredAt;
    }
    addresses = found;
  }

  /** Keeps the addresses, because glibc can report a DNS outage as "no such name". */
  private void onFailure(String message) {
    runningSince = Clock.NEVER;
    hasSucceeded = false;
    // When the JVM repeats a failure from its cache, the message is only the hostname.
    if (!message.equals(host)) {
      failure = message.replaceFirst("^" + Pattern.quote(host) + ": ", "");
    }
  }
}
