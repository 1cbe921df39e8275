package io.ticketlock;

import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import java.net.InetSocketAddress;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;

/**
 * Runs a session on a stream, and replaces the stream if it fails or stays silent. It knows nothing
 * about the rules of locks.
 */
final class Connection implements Transport.Listener {
  /** The run time that a server has for a connection, and for its next response. */
  private static final long SILENCE_NANOS = TimeUnit.SECONDS.toNanos(2);

  /** The minimum time for each address of a name. A silent one must leave time for the next. */
  private static final long ADDRESS_NANOS = TimeUnit.MILLISECONDS.toNanos(400);

  /** The minimum time between two reads of the token file. */
  private static final long TOKEN_NANOS = TimeUnit.SECONDS.toNanos(1);

  /**
   * The reasons with which a proxy ends a stream. If that has worked before, the address is
   * probably still the right one.
   */
  private static final Set<String> RESETS = Set.of("CANCELLED", "INTERNAL", "UNKNOWN");

  final Session session;
  final Servers servers;
  private final Loop loop;
  private final Settings settings;

  /**
   * The addresses that this attempt to connect has not tried yet. It is null between two attempts,
   * and identifies each of them.
   */
  private Queue<InetSocketAddress> attempt;

  private Transport transport;
  private long retryAt;
  private long tokenCheckAt;

  /** The run time since which the server has owed a response. */
  private long silentSince = Clock.NEVER;

  Connection(Loop loop, Settings settings, List<Endpoint> endpoints, Session session) {
    this.loop = loop;
    this.settings = settings;
    this.session = session;
    servers = new Servers(settings, endpoints);
  }

  /**
   * Does all that the session asks for, and connects if it has work. Returns the time of the next
   * step.
   */
  long step() {
    long now = Clock.now();
    session.tick(now);
    if (silentSince != Clock.NEVER && session.runTime() - silentSince > SILENCE_NANOS) {
      fail(unavailable("DEADLINE_EXCEEDED", "the server does not respond"), false);
    }
    if (session.isWelcomed() && now >= tokenCheckAt) {
      tokenCheckAt = now + TOKEN_NANOS;
      if (!transport.hasToken(settings.token())) {
        fail(unavailable("UNAVAILABLE", "the token has changed"), true);
      }
    }
    if (transport != null) {
      send(now);
    }
    runNotifications();
    if (attempt == null && session.hasWork() && now >= retryAt) {
      connect(now);
    }
    silentSince =
        attempt != null && session.expectsResponse()
            ? Math.min(silentSince, session.runTime())
            : Clock.NEVER;
    return session.nextDeadline(now);
  }

  void close(TicketlockException error) {
    disconnect();
    session.close(error);
    runNotifications();
  }

  @Override
  public void onConnected() {
    silentSince = Clock.NEVER;
  }

  @Override
  public void onMessage(SessionResponse message) {
    silentSince = Clock.NEVER;
    session.onMessage(message, Clock.now());
    if (session.failure() != null) {
      fail(session.failure(), false);
    }
    runNotifications();
  }

  @Override
  public void onEnded(TicketlockException error, boolean isUnreachable) {
    if (isUnreachable && !attempt.isEmpty()) {
      transport.close();
      open();
    } else {
      fail(error, session.isWelcomed() && RESETS.contains(error.reason()));
    }
  }

  private void send(long now) {
    for (SessionRequest message = session.nextMessage(now);
        message != null;
        message = session.nextMessage(now)) {
      transport.send(message);
    }
    while (session.isWelcomed() && session.outbox.hasUnary()) {
      Outbox.Unary next = session.outbox.nextUnary();
      transport.call(
          next.call().body,
          (response, error) -> {
            silentSince = Clock.NEVER;
            session.onUnaryResult(next.id(), response, error, Clock.now());
            // The session of a server that has become a standby stays open until it has a call.
            if (error != null && error.reason().equals("NOT_ACTIVE")) {
              fail(error, false);
            }
          });
    }
  }

  /**
   * Looks up the addresses in another thread, because that blocks. The JVM caches the result, so a
   * slow lookup helps its retry.
   */
  private void connect(long now) {
    Queue<InetSocketAddress> started = new ArrayDeque<>();
    Endpoint endpoint = servers.current();
    HostLookup lookup = servers.lookup(endpoint.host());
    Callable<List<InetSocketAddress>> resolve = lookup.next(endpoint.port());
    attempt = started;
    retryAt = now + Requests.RETRY_NANOS;
    Loop.daemon(
            () -> {
              Runnable next;
              try {
                List<InetSocketAddress> addresses =
                    Servers.hasProxy(endpoint)
                        ? List.of(
                            InetSocketAddress.createUnresolved(endpoint.host(), endpoint.port()))
                        : resolve.call();
                next =
                    () -> {
                      started.addAll(servers.inOrder(addresses));
                      open();
                    };
              } catch (Exception error) {
                next = () -> fail(unavailable("UNAVAILABLE", error.getMessage()), false);
              }
              postIfCurrent(started, lookup::onAnswered);
              postIfCurrent(started, next);
            },
            "ticketlock-lookup")
        .start();
  }

  private void postIfCurrent(Queue<InetSocketAddress> started, Runnable task) {
    loop.post(
        () -> {
          if (attempt == started) {
            task.run();
          }
        });
  }

  /** Connects to the next address of the attempt. */
  private void open() {
    Endpoint endpoint = servers.current();
    InetSocketAddress address = attempt.remove();
    // The last address has no timeout of its own, because that would also count the time in which
    // the client cannot run.
    long connectNanos =
        attempt.isEmpty() ? 0 : Math.max(ADDRESS_NANOS, SILENCE_NANOS / (attempt.size() + 1));
    servers.onTried(address);
    try {
      transport = new Transport(loop, endpoint, address, settings, connectNanos);
    } catch (IllegalArgumentException error) {
      fail(unavailable("UNAVAILABLE", error.getMessage()), false);
      return;
    }
    silentSince = Clock.NEVER;
    transport.openSession(this);
    session.onStreamOpened();
  }

  private void fail(TicketlockException error, boolean keepsServer) {
    disconnect();
    if (keepsServer) {
      servers.keep();
    } else {
      servers.failOver(error, Clock.now());
    }
    session.onStreamLost(error, Clock.now());
    runNotifications();
  }

  private void disconnect() {
    if (transport != null) {
      transport.close();
    }
    transport = null;
    attempt = null;
    silentSince = Clock.NEVER;
  }

  /**
   * Order: this follows each change of the session, so that the tasks of the application never see
   * a lock that is out of date.
   */
  private void runNotifications() {
    while (!session.notifications.isEmpty()) {
      session.notifications.remove().run();
    }
  }

  private UnavailableException unavailable(String reason, String problem) {
    return new UnavailableException(reason, servers.current().authority() + ": " + problem);
  }
}
