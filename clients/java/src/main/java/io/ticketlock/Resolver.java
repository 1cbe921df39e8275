package io.ticketlock;

import io.grpc.netty.shaded.io.netty.resolver.HostsFileEntriesProvider;
import java.io.File;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.concurrent.TimeUnit;

/**
 * Asks the system for the present addresses of one host. Any thread may use the methods.
 *
 * <p>The JVM caches an address for 30 s, which is a whole lease, and only has a setting for the
 * whole application. Its cache tells capitals from small letters, but DNS does not. So this class
 * asks for {@link CaseVariants} of the name, once a {@link CaseProbe} has shown that they resolve
 * to the same host. Until then, it prefers the exact name.
 */
final class Resolver {
  /**
   * The result of a lookup.
   *
   * @param addresses empty if the lookup has failed
   * @param mayBeCached the addresses may be stale, so a client that knows its store id checks it
   * @param candidates addresses that are only usable if they show the known store id
   * @param problem why there are no fresh addresses
   */
  record Answer(
      List<InetAddress> addresses,
      boolean mayBeCached,
      List<InetAddress> candidates,
      String problem) {
    static Answer found(List<InetAddress> addresses, boolean mayBeCached) {
      return new Answer(
          addresses, mayBeCached, List.of(), "the addresses may be from the JVM's DNS cache");
    }

    static Answer failed(Exception error) {
      String problem = Objects.requireNonNullElse(error.getMessage(), error.toString());
      return new Answer(List.of(), false, List.of(), problem);
    }

    Answer withCandidates(List<InetAddress> others) {
      return new Answer(addresses, mayBeCached, others, problem);
    }

    boolean hasFailed() {
      return addresses.isEmpty();
    }
  }

  /** A result for the exact name, with times on the {@link Clock}. */
  private record ExactResult(List<InetAddress> addresses, long nextPollBy, long freshUntil) {}

  /** A cache entry that appears between two lookups at most this far apart is a fresh answer. */
  private static final long POLL_NANOS = TimeUnit.SECONDS.toNanos(5);

  /** It stays fresh for this time, so that each connection of the client can use it. */
  private static final long FRESH_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** The host is an IP address or {@code localhost}, so it needs no DNS. */
  final boolean isFixed;

  private final String host;
  private final CaseProbe probe;

  /** Lookups only overlap after one has hung, so a lost update is harmless. */
  private volatile ExactResult lastExact = new ExactResult(List.of(), 0, 0);

  Resolver(String host) {
    this.host = host;
    isFixed = host.matches("(?i)localhost|\\[.*|[\\d.]+");
    probe = CaseProbe.of(host);
  }

  /** Blocks. {@code previous} has the addresses of the client's last answer. */
  Answer resolve(List<InetAddress> previous) {
    if (isFixed) {
      return ask(host);
    }
    List<InetAddress> listed = resolveFromHostsFile();
    if (!listed.isEmpty()) {
      return Answer.found(listed, false);
    }

    CaseVariants variants = probe.equivalent;
    if (variants == null) {
      return resolveExactName(previous);
    }
    Answer answer = askVariant(variants, previous);
    return answer.hasFailed() ? answer.withCandidates(ask(host).addresses()) : answer;
  }

  private Answer resolveExactName(List<InetAddress> previous) {
    long started = Clock.now();
    Answer answer = ask(host);
    boolean isFresh = recordExact(answer.addresses(), started);
    if (!answer.hasFailed()) {
      probe.start(answer.addresses());
      return Answer.found(answer.addresses(), !isFresh).withCandidates(probe.otherAddresses);
    }

    // The JVM caches a failure for 10 s, so only a variant finds a server that has just started.
    for (CaseVariants variants : probe.variantSets) {
      Answer variant = askVariant(variants, previous);
      if (!variant.hasFailed()) {
        return probe.hasStarted ? answer.withCandidates(variant.addresses()) : variant;
      }
      // A cached failure has only the name as its message.
      if (answer.problem().equalsIgnoreCase(host)) {
        answer = variant;
      }
    }
    return answer;
  }

  /** Returns true if the JVM has just refreshed its cache entry for the exact name. */
  private boolean recordExact(List<InetAddress> found, long started) {
    long now = Clock.now();
    ExactResult last = lastExact;
    boolean isNewEntry = !found.isEmpty() && !isSameCacheEntry(found, last.addresses());
    long freshUntil = last.freshUntil();
    if (isNewEntry && started < last.nextPollBy()) {
      freshUntil = now + FRESH_NANOS;
    }
    lastExact = new ExactResult(found, now + POLL_NANOS, freshUntil);
    return now < freshUntil;
  }

  /** A short name keeps each spelling for seconds, so the JVM can repeat the previous answer. */
  private static Answer askVariant(CaseVariants variants, List<InetAddress> previous) {
    Answer answer = ask(variants.spellingAt(Clock.now()));
    return isSameCacheEntry(answer.addresses(), previous) ? Answer.found(previous, true) : answer;
  }

  /** The JVM's cache returns the same objects until an entry expires. */
  private static boolean isSameCacheEntry(List<InetAddress> found, List<InetAddress> previous) {
    return !found.isEmpty() && !previous.isEmpty() && found.get(0) == previous.get(0);
  }

  private static Answer ask(String name) {
    try {
      return Answer.found(List.of(InetAddress.getAllByName(name)), false);
    } catch (UnknownHostException error) {
      return Answer.failed(error);
    }
  }

  /**
   * Returns the addresses of an answer that the hosts file confirms, or none. The exact name comes
   * first, because Alpine's resolver and Java 17 match that file case-sensitively.
   */
  private List<InetAddress> resolveFromHostsFile() {
    List<InetAddress> listed = readHostsFile();
    if (listed.isEmpty()) {
      return listed;
    }

    List<String> spellings = new ArrayList<>(List.of(host));
    for (CaseVariants variants : probe.variantSets) {
      spellings.add(variants.spellingAt(Clock.now()));
    }
    for (String spelling : spellings) {
      List<InetAddress> found = ask(spelling).addresses();
      if (!found.isEmpty() && listed.containsAll(found)) {
        return found;
      }
    }
    return List.of();
  }

  /** Reads the file that the JVM uses: {@code jdk.net.hosts.file}, or else the system's. */
  private List<InetAddress> readHostsFile() {
    String path = System.getProperty("jdk.net.hosts.file");
    HostsFileEntriesProvider.Parser parser = HostsFileEntriesProvider.parser();
    HostsFileEntriesProvider file =
        path == null ? parser.parseSilently() : parser.parseSilently(new File(path));
    String name = host.toLowerCase(Locale.ROOT);
    List<InetAddress> listed = new ArrayList<>();
    listed.addAll(file.ipv4Entries().getOrDefault(name, List.of()));
    listed.addAll(file.ipv6Entries().getOrDefault(name, List.of()));
    return listed;
  }
}
