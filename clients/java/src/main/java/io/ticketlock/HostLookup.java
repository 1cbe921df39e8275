package io.ticketlock;

import io.grpc.netty.shaded.io.netty.resolver.HostsFileEntriesProvider;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;

/**
 * Finds the addresses of one host, also if they have just changed. Only the loop may use the
 * methods.
 *
 * <p>The JVM caches an address for 30 s, which is a whole lease, and only has a setting for the
 * whole application. Its cache tells capitals from small letters, but DNS does not. So after a
 * failure, this class asks for another spelling of the name, such as {@code LoCks.example}.
 */
final class HostLookup {
  /** A spelling does not return within this time, so that the JVM has forgotten it. */
  private static final long CYCLE_NANOS = TimeUnit.SECONDS.toNanos(32);

  /** The minimum time for each spelling, which limits the requests to the DNS server. */
  private static final long SPELLING_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** Limits the entries in a cache that never forgets to 1,024. */
  private static final int VARIED_LETTERS_MAX = 10;

  private final String host;
  private String spelling;
  private boolean usesSpelling;

  /** The latest lookup has ended before its attempt to connect has failed. */
  private boolean isAnswered;

  HostLookup(String host) {
    this.host = host;
  }

  /** Returns the next lookup, which blocks, and can run in any thread. */
  Callable<List<InetSocketAddress>> next(int port) {
    String name = usesSpelling ? spelling : host;
    isAnswered = false;
    return () -> {
      List<InetSocketAddress> addresses = new ArrayList<>();
      for (InetAddress found : resolve(name)) {
        // gRPC refuses an address that remembers a name with an underscore.
        addresses.add(new InetSocketAddress(found.getHostAddress(), port));
      }
      return addresses;
    };
  }

  void onAnswered() {
    isAnswered = true;
  }

  /**
   * A slow lookup keeps its spelling, so that a later attempt finds the result in the cache. Until
   * then, every second attempt uses what the JVM remembers for the host.
   */
  void onFailure(long now) {
    if (usesSpelling && !isAnswered) {
      usesSpelling = false;
      return;
    }
    if (usesSpelling || spelling == null) {
      spelling = spellingAt(now);
    }
    usesSpelling = true;
  }

  /** The spelling depends on the time, so all connections of a program share their lookups. */
  private String spellingAt(long now) {
    if (host.startsWith("[") || host.equalsIgnoreCase("localhost")) {
      return host;
    }
    long letters = host.chars().filter(Character::isLetter).count();
    long spellings = 1L << Math.min(letters, VARIED_LETTERS_MAX);
    long nanosEach = Math.max(SPELLING_NANOS, CYCLE_NANOS / spellings);
    // Each bit of this number says whether one letter is a capital.
    long capitals = now / nanosEach % spellings;
    StringBuilder name = new StringBuilder();
    for (char next : host.toCharArray()) {
      if (Character.isLetter(next)) {
        name.append(capitals % 2 == 1 ? Character.toUpperCase(next) : next);
        capitals /= 2;
      } else {
        name.append(next);
      }
    }
    return name.toString();
  }

  private List<InetAddress> resolve(String name) throws UnknownHostException {
    if (!name.equals(host)) {
      try {
        List<InetAddress> found = List.of(InetAddress.getAllByName(name));
        if (agreesWithHostsFile(found)) {
          return found;
        }
      } catch (UnknownHostException ignored) {
        // The JVM may still remember the host, or the resolver needs the exact spelling.
      }
    }
    return List.of(InetAddress.getAllByName(host));
  }

  /** The resolver of Alpine only finds the exact spelling in /etc/hosts, and asks DNS otherwise. */
  private boolean agreesWithHostsFile(List<InetAddress> found) {
    HostsFileEntriesProvider file = HostsFileEntriesProvider.parser().parseSilently();
    String name = host.toLowerCase(Locale.ROOT);
    List<InetAddress> listed = new ArrayList<>();
    listed.addAll(file.ipv4Entries().getOrDefault(name, List.of()));
    listed.addAll(file.ipv6Entries().getOrDefault(name, List.of()));
    return listed.isEmpty() || !Collections.disjoint(listed, found);
  }
}
