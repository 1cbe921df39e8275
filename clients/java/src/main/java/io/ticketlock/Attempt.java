package io.ticketlock;

import com.google.protobuf.ByteString;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.Queue;

/**
 * The state of one attempt by a {@link Connection} to connect to a server. It tries each route, and
 * each address of that route, until one connects.
 */
final class Attempt {
  /** The routes that have not been tried yet. */
  final Queue<Route> routes = new ArrayDeque<>();

  /** The current route's addresses (of the server or the proxy) that have not been tried yet. */
  final Queue<InetSocketAddress> addresses = new ArrayDeque<>();

  /** Why the earlier routes failed. */
  final List<String> problems = new ArrayList<>();

  Route route = Route.DIRECT;

  /** The DNS lookup that the current route is waiting for, or null. */
  HostLookup lookup;

  /** When the attempt started waiting for {@link #lookup}, on the {@link Clock}. */
  long lookupJoinedAt;

  /**
   * Why the attempt fell back to remembered addresses. Null if the addresses are fresh, or once the
   * server has reported the expected store ID.
   */
  String lookupProblem;

  /** The {@link HostLookup#cacheEntry} from which the addresses came. */
  InetAddress cacheEntry;

  /** The store ID to expect if the session knows none, from {@link SeenStores}. May be null. */
  ByteString seenStore;

  /** DNS resolution works, so any remembered addresses come from the JVM's cache. */
  boolean hasResolved;

  /** When to try the next route if the proxy has opened no tunnel, in {@link Session#runTime}. */
  long tunnelDeadline = Clock.NEVER;

  /** When to stop waiting for the application's token function, in {@link Session#runTime}. */
  long tokenDeadline = Clock.NEVER;

  /** The token function or file gave no result in time, so the attempt uses the previous token. */
  boolean usesPreviousToken;

  boolean isConnected;
}
