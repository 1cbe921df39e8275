package io.ticketlock;

import io.ticketlock.Resolver.Answer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

/**
 * The last addresses of one host, and its running lookup. All connections of a client share them,
 * and a lookup outlives the attempt that has begun it. Only the loop may use the methods, and times
 * are those of the {@link Clock}.
 */
final class HostLookup {
  /** An answer within this time wins over the last addresses, which a failover can have changed. */
  private static final long PROMPT_NANOS = TimeUnit.MILLISECONDS.toNanos(250);

  /** A lookup of this age no longer prevents the next one. */
  private static final long REPLACE_NANOS = TimeUnit.SECONDS.toNanos(10);

  /** When the last answer has arrived, or 0. */
  long answeredAt;

  /** No newer answer can be expected before this time, because lookups are slow. */
  long latestUntil;

  /** The last answer may have come from the JVM's cache. */
  boolean mayBeCached;

  private final Loop loop;
  private final String host;
  private final Resolver resolver;
  private List<InetAddress> addresses = List.of();

  /** See {@link Answer#candidates}. */
  private List<InetAddress> candidates = List.of();

  /** Why the last lookup has failed. */
  private String failure = "";

  /** The last lookup that has finished found addresses. */
  private boolean hasSucceeded;

  /** The start of the newest lookup, as long as that runs. */
  private long runningSince = Clock.NEVER;

  /** The start of the lookup that has last set the addresses. */
  private long knownAsOf;

  HostLookup(Loop loop, String host) {
    this.loop = loop;
    this.host = host;
    resolver = new Resolver(host);
  }

  /** Starts a lookup unless a recent one runs. The loop makes a step after each result. */
  void refresh(long now) {
    if (!isRunning() || now - runningSince > REPLACE_NANOS) {
      List<InetAddress> previous = addresses;
      Loop.daemon(() -> lookUp(now, previous), "ticketlock-lookup").start();
      runningSince = now;
    }
  }

  boolean isRunning() {
    return runningSince != Clock.NEVER;
  }

  boolean isSlow(long now) {
    return !resolver.isFixed && isRunning() && now - runningSince >= PROMPT_NANOS;
  }

  /** True if the last lookup has succeeded, and no newer one is slow. */
  boolean resolves(long now) {
    return hasSucceeded && !isSlow(now);
  }

  boolean hasAddresses() {
    return !addresses.isEmpty();
  }

  /** Returns an object whose identity marks the JVM's cache entry for the last answer, or null. */
  InetAddress cacheEntry() {
    return hasAddresses() ? addresses.get(0) : null;
  }

  boolean hasCandidates() {
    return !candidates.isEmpty();
  }

  /** Includes the candidates if the caller checks the store id. */
  List<InetSocketAddress> addresses(int port, boolean checksStore) {
    Set<InetAddress> usable = new LinkedHashSet<>(addresses);
    if (checksStore) {
      usable.addAll(candidates);
    }

    List<InetSocketAddress> result = new ArrayList<>();
    for (InetAddress address : usable) {
      // gRPC refuses an address that remembers a name with an underscore.
      result.add(new InetSocketAddress(address.getHostAddress(), port));
    }
    return result;
  }

  /** Says why an attempt has no new answer. */
  String problem() {
    return "DNS resolution of "
        + host
        + (isRunning() ? " is still pending" : " failed: " + failure);
  }

  /** Runs in a thread of its own. */
  private void lookUp(long started, List<InetAddress> previous) {
    try {
      Answer answer = resolver.resolve(previous);
      loop.post(() -> onResult(started, answer));
    } catch (RuntimeException error) {
      loop.post(() -> onResult(started, Answer.failed(error)));
    }
  }

  private void onResult(long started, Answer answer) {
    if (started == runningSince) {
      runningSince = Clock.NEVER;
    }
    if (started < knownAsOf) {
      return;
    }

    failure = answer.problem().replaceFirst("(?i)^" + Pattern.quote(host) + ": ", "");
    hasSucceeded = !answer.hasFailed();
    // A failure keeps the addresses, because glibc can report a DNS outage as "no such name".
    if (hasSucceeded) {
      knownAsOf = started;
      addresses = answer.addresses();
      candidates = answer.candidates();
      mayBeCached = answer.mayBeCached();
      answeredAt = Clock.now();
      latestUntil = Math.max(latestUntil, answeredAt + (answeredAt - started));
    } else if (!answer.candidates().isEmpty()) {
      candidates = answer.candidates();
    }
  }
}
