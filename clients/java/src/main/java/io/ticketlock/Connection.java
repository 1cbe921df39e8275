package io.ticketlock;

import com.google.protobuf.ByteString;
import io.ticketlock.AddressSearch.Verdict;
import io.ticketlock.v1.GetServerInfoRequest;
import io.ticketlock.v1.GetServerInfoResponse;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * Runs a session on a stream, and replaces the stream if it fails or stays silent. It knows nothing
 * about the rules of locks.
 */
final class Connection implements Transport.Listener {
  /** The run time that a server has for a connection, and for its next response. */
  private static final long SILENCE_NANOS = TimeUnit.SECONDS.toNanos(2);

  /**
   * The minimum time for each address of a name. A silent one must leave time for the next. A
   * remembered address gets no more than this while another endpoint resolves.
   */
  private static final long ADDRESS_NANOS = TimeUnit.MILLISECONDS.toNanos(400);

  /** The run time in which a proxy has to open the tunnel, if another route follows. */
  private static final long TUNNEL_NANOS = TimeUnit.SECONDS.toNanos(1);

  /**
   * The minimum time between two checks for a new token, and the run time for which an attempt to
   * connect waits for the token function.
   */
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
  private final AddressSearch search;

  /** Null between two attempts to connect. */
  private Attempt attempt;

  private Transport transport;
  private long retryAt;
  private long tokenCheckAt;

  /** The transport has an earlier token. It gets no further calls, and is about to be replaced. */
  private boolean hasOldToken;

  /**
   * The call of the token function whose result this connection has not used yet, or null. A slow
   * call outlasts several attempts.
   */
  private CompletableFuture<Void> tokenCall;

  /** The run time since which the server has owed a response. */
  private long silentSince = Clock.NEVER;

  Connection(
      Loop loop,
      Settings settings,
      List<Endpoint> endpoints,
      Session session,
      AddressSearch search) {
    this.loop = loop;
    this.settings = settings;
    this.session = session;
    this.search = search;
    servers = new Servers(settings, endpoints);
  }

  /**
   * Does all that the session asks for, and connects if it has work. Returns the time of the next
   * step.
   */
  long step() {
    long now = Clock.now();
    session.tick(now);
    checkLookup(now);
    checkSilence();
    session.setLookupDelay(session.isWelcomed() ? null : search.delay);
    if (session.isWelcomed() && now >= tokenCheckAt) {
      tokenCheckAt = now + TOKEN_NANOS;
      if (settings.token.function == null) {
        checkToken();
      } else {
        callTokenFunction();
      }
    }
    if (hasOldToken) {
      replaceToken();
    } else if (transport != null) {
      // A response on the stream must not hide that another socket is dead.
      if (!transport.hasSeveralSockets() || session.expectsMessage()) {
        session.testServer(silentSince);
      }
      send(now);
    }
    runNotifications();
    if (attempt == null && !session.hasWork()) {
      // The result could be out of date by the next request.
      tokenCall = null;
    } else if (attempt == null && now >= retryAt) {
      connect(now);
    }
    silentSince =
        attempt != null && session.expectsResponse()
            ? Math.min(silentSince, session.runTime())
            : Clock.NEVER;
    return session.nextDeadline(now);
  }

  /** See {@link Session#expire}. */
  void expire(Ticket ticket) {
    session.expire(ticket, Clock.now());
    runNotifications();
  }

  void close(TicketlockException error) {
    disconnect();
    session.close(error);
    runNotifications();
  }

  @Override
  public void onTunnelOpened() {
    attempt.tunnelDeadline = Clock.NEVER;
  }

  @Override
  public void onConnected() {
    attempt.isConnected = true;
    settings.proxies.prefer(servers.current(), attempt.route);
    silentSince = Clock.NEVER;
  }

  @Override
  public void onMessage(SessionResponse message) {
    // Order: at a welcome, the session sends its calls, or declares the locks of another store
    // lost.
    if (attempt.lookupProblem != null && !isExpectedStore(message.getWelcome().getStoreId())) {
      fail(unavailable("UNAVAILABLE", "the server uses a different store"), false);
      return;
    }
    attempt.lookupProblem = null;
    if (message.hasWelcome()) {
      shareStore(message.getWelcome().getStoreId());
    }

    silentSince = Clock.NEVER;
    session.onMessage(message, Clock.now());
    if (session.failure() != null) {
      fail(session.failure(), false);
    }
    runNotifications();
  }

  @Override
  public void onEnded(TicketlockException error, boolean isUnreachable) {
    if (isUnreachable && !attempt.addresses.isEmpty()) {
      transport.close();
      open();
    } else if (!attempt.isConnected && error instanceof UnavailableException) {
      failRoute(error);
    } else if (attempt.lookupProblem != null && error.reason().equals("NOT_ACTIVE")) {
      checkStandby(error);
    } else if (isRefusalOfPreviousToken(error)) {
      fail(previousTokenRefused(), true);
    } else {
      letCallsFinish();
      fail(error, session.isWelcomed() && RESETS.contains(error.reason()));
    }
  }

  private boolean isExpectedStore(ByteString id) {
    return session.knowsStore() ? session.isKnownStore(id) : id.equals(attempt.seenStore);
  }

  /** Tells the other clients in the JVM which store this attempt has reached. */
  private void shareStore(ByteString id) {
    Endpoint server = servers.current();
    SeenStores.remember(server, attempt.cacheEntry, id);
    CaseProbe.of(attempt.route.peer(server).host()).onWelcome(attempt.address, id);
  }

  /** A standby sends no welcome, so one at a remembered address is asked for its store. */
  private void checkStandby(TicketlockException referral) {
    transport.call(
        GetServerInfoRequest.getDefaultInstance(),
        (response, error) -> {
          if (response instanceof GetServerInfoResponse info
              && isExpectedStore(info.getStoreId())) {
            attempt.lookupProblem = null;
          }
          fail(referral, false);
        });
  }

  private boolean isRefusalOfPreviousToken(TicketlockException error) {
    return attempt.usesPreviousToken
        && !session.isWelcomed()
        && error.reason().equals("UNAUTHENTICATED");
  }

  /** The function may have recovered while the call was on its way. */
  private boolean isRefusalOfPreviousToken(TicketlockException error, Transport carrier) {
    TokenFunction function = settings.token.function;
    if (function == null || error == null || !error.reason().equals("UNAUTHENTICATED")) {
      return false;
    }
    return function.hasFailed() || !carrier.hasToken(function.token());
  }

  /** This is not final, because the function can still supply a valid token. */
  private UnavailableException previousTokenRefused() {
    String problem =
        settings.token.function.problem() + ", and the server rejected the previous token";
    return new UnavailableException("UNAVAILABLE", problem);
  }

  private void checkSilence() {
    if (attempt != null && session.runTime() > attempt.tokenDeadline) {
      endTokenWait(true);
    } else if (attempt != null && session.runTime() > attempt.tunnelDeadline) {
      // If the proxy is only slow, it has more time as the last route of the next attempt.
      settings.proxies.prefer(servers.current(), Route.DIRECT);
      failRoute(timeoutError("the proxy is not responding"));
    } else if (silentSince != Clock.NEVER && session.runTime() - silentSince > SILENCE_NANOS) {
      String problem = "the server is not responding";
      if (attempt.isConnected) {
        fail(unavailable("DEADLINE_EXCEEDED", problem), false);
      } else {
        failRoute(timeoutError(problem));
      }
    }
  }

  private UnavailableException timeoutError(String problem) {
    String text = attempt.lookup == null ? problem : attempt.lookup.problem();
    return new UnavailableException("DEADLINE_EXCEEDED", text);
  }

  private void send(long now) {
    for (SessionRequest message = session.nextMessage(now);
        message != null;
        message = session.nextMessage(now)) {
      transport.send(message);
    }
    while (session.isWelcomed() && session.outbox.hasUnary() && transport.hasRoomForCall()) {
      Outbox.Unary next = session.outbox.nextUnary();
      Transport carrier = transport;
      carrier.call(
          next.call().body,
          (response, error) -> {
            TicketlockException reported =
                isRefusalOfPreviousToken(error, carrier) ? previousTokenRefused() : error;
            session.onUnaryResult(next.id(), response, reported, Clock.now());
            if (carrier == transport) {
              onUnaryEnded(error);
            }
          });
    }
  }

  /** The error is null after a success. */
  private void onUnaryEnded(TicketlockException error) {
    // A response on another socket does not show that the session's socket works.
    if (!transport.hasSeveralSockets() || !session.expectsMessage()) {
      silentSince = Clock.NEVER;
    }
    // The session of a server that has become a standby stays open until it has a call.
    if (error != null && error.reason().equals("NOT_ACTIVE")) {
      fail(error, false);
    }
  }

  private void connect(long now) {
    attempt = new Attempt();
    retryAt = now + Requests.RETRY_NANOS;
    if (settings.token.function == null) {
      findRoutes();
      return;
    }
    attempt.tokenDeadline = session.runTime() + TOKEN_NANOS;
    callTokenFunction();
    if (tokenCall.isDone()) {
      onTokenResult(tokenCall);
    }
  }

  private void callTokenFunction() {
    if (tokenCall == null) {
      CompletableFuture<Void> started = settings.token.function.call();
      tokenCall = started;
      started.thenRun(() -> loop.post(() -> onTokenResult(started)));
    }
  }

  private void onTokenResult(CompletableFuture<Void> call) {
    // Between two attempts, the result stays for the next one.
    if (call != tokenCall || attempt == null) {
      return;
    }
    tokenCall = null;
    if (attempt.tokenDeadline != Clock.NEVER) {
      tokenCheckAt = Clock.now() + TOKEN_NANOS;
      endTokenWait(settings.token.function.hasFailed());
    } else if (session.isWelcomed()) {
      checkToken();
    }
  }

  private void endTokenWait(boolean usesPreviousToken) {
    attempt.tokenDeadline = Clock.NEVER;
    attempt.usesPreviousToken = usesPreviousToken;
    if (!settings.token.current().isEmpty()) {
      silentSince = Clock.NEVER;
      findRoutes();
    } else {
      // The server is not at fault, so the next attempt goes to the same one.
      loseStream(new UnavailableException("UNAVAILABLE", settings.token.function.problem()));
    }
  }

  private void checkToken() {
    hasOldToken = !transport.hasToken(settings.token.current());
  }

  /** Waits for the responses on the stream, because only they can confirm the success of a job. */
  private void replaceToken() {
    if (!session.outbox.hasInFlight()) {
      letCallsFinish();
      fail(unavailable("UNAVAILABLE", "reconnecting because the access token changed"), true);
    }
  }

  /**
   * Gives up the transport, but not its unary calls. A repeated unlock would find its lock
   * released.
   */
  private void letCallsFinish() {
    session.outbox.letUnaryFinish();
    transport.closeAfterCalls();
    transport = null;
  }

  /** The application's code can block, so another thread asks for the routes. */
  private void findRoutes() {
    Attempt started = attempt;
    Endpoint endpoint = servers.current();
    Runnable task =
        () -> {
          try {
            List<Route> routes = settings.proxies.routes(endpoint);
            postIfCurrent(
                started,
                () -> {
                  attempt.routes.addAll(routes);
                  startRoute();
                });
          } catch (Exception error) {
            String problem = Objects.requireNonNullElse(error.getMessage(), error.toString());
            postIfCurrent(
                started, () -> failRoute(new UnavailableException("UNAVAILABLE", problem)));
          }
        };
    Loop.daemon(task, "ticketlock-lookup").start();
  }

  private void postIfCurrent(Attempt started, Runnable task) {
    loop.post(
        () -> {
          if (attempt == started) {
            task.run();
          }
        });
  }

  /** Asks for the addresses of the next route. {@link #checkLookup} continues. */
  private void startRoute() {
    Route route = attempt.routes.remove();
    attempt.route = route;
    attempt.lookup = null;
    attempt.lookupProblem = null;
    if (!route.problem().isEmpty()) {
      failRoute(new UnavailableException("UNAVAILABLE", route.problem()));
      return;
    }
    limitTunnel();
    attempt.lookupJoinedAt = Clock.now();
    attempt.lookup = search.lookUp(route.peer(servers.current()));
  }

  private void limitTunnel() {
    if (!attempt.route.isDirect() && !attempt.routes.isEmpty()) {
      attempt.tunnelDeadline = session.runTime() + TUNNEL_NANOS;
    }
  }

  private void checkLookup(long now) {
    if (attempt == null || attempt.lookup == null) {
      return;
    }
    HostLookup lookup = attempt.lookup;
    attempt.cacheEntry = lookup.cacheEntry();
    attempt.seenStore =
        lookup.mayBeCached ? SeenStores.find(servers.current(), attempt.cacheEntry) : null;
    boolean knowsStore = session.knowsStore() || attempt.seenStore != null;
    Verdict verdict = search.judge(servers.current(), attempt, knowsStore, now);
    if (verdict == Verdict.WAIT) {
      if (lookup.isSlow(now) && servers.hasResolvedReferral()) {
        fail(unavailable("DEADLINE_EXCEEDED", lookup.problem()), false);
      }
      return;
    }

    attempt.lookup = null;
    if (verdict == Verdict.FAILED) {
      failRoute(new UnavailableException("UNAVAILABLE", lookup.problem()));
      return;
    }

    boolean checksStore = verdict == Verdict.REMEMBERED;
    if (checksStore) {
      attempt.lookupProblem = lookup.problem();
    }
    int port = attempt.route.peer(servers.current()).port();
    attempt.addresses.addAll(servers.inOrder(lookup.addresses(port, checksStore)));
    limitTunnel();
    open();
  }

  /** Connects to the next address of the route. */
  private void open() {
    InetSocketAddress address = attempt.addresses.remove();
    int left = attempt.addresses.size();
    // The last address has no timeout of its own, because that would also count the time in which
    // the client cannot run.
    long connectNanos = left == 0 ? 0 : Math.max(ADDRESS_NANOS, SILENCE_NANOS / (left + 1));
    if (isLastResort()) {
      connectNanos = ADDRESS_NANOS;
    }
    servers.onTried(address);
    attempt.address = address.getAddress();
    try {
      transport =
          new Transport(
              loop, servers.current(), attempt.route, address, settings, connectNanos, this);
    } catch (IllegalArgumentException error) {
      failRoute(new UnavailableException("UNAVAILABLE", error.getMessage()));
      return;
    }
    silentSince = Clock.NEVER;
    transport.openSession();
    session.onStreamOpened();
  }

  private boolean isLastResort() {
    return attempt.lookupProblem != null
        && attempt.route.isDirect()
        && search.isLastResort(servers.current(), servers.endpoints, Clock.now());
  }

  /** Tries the next route. After the last one, the attempt fails with the problems of all. */
  private void failRoute(TicketlockException error) {
    boolean isPlain =
        attempt.route.isDirect() && attempt.routes.isEmpty() && attempt.problems.isEmpty();
    attempt.problems.add(isPlain ? error.text() : attempt.route + ": " + error.text());
    if (attempt.routes.isEmpty()) {
      TicketlockException all = unavailable(error.reason(), String.join("; ", attempt.problems));
      all.initCause(error.getCause());
      fail(all, false);
      return;
    }
    closeTransport();
    attempt.addresses.clear();
    attempt.tunnelDeadline = Clock.NEVER;
    startRoute();
  }

  private void fail(TicketlockException cause, boolean keepsServer) {
    TicketlockException error = cause;
    if (attempt.lookupProblem != null) {
      // The server may be a stranger, so neither its refusal nor its referral counts.
      String reason = cause instanceof UnavailableException ? cause.reason() : "UNAVAILABLE";
      error =
          new UnavailableException(
              reason, attempt.lookupProblem + "; at the cached address: " + cause.text());
    }

    if (session.isWelcomed()) {
      search.restart(Clock.now());
      servers.forgetReferral();
    }
    if (keepsServer) {
      servers.keep();
    } else {
      servers.failOver(error, attempt.lookup, Clock.now());
    }
    loseStream(error);
  }

  private void loseStream(TicketlockException error) {
    disconnect();
    session.onStreamLost(error, Clock.now());
    runNotifications();
  }

  private void disconnect() {
    closeTransport();
    attempt = null;
  }

  private void closeTransport() {
    if (transport != null) {
      transport.close();
    }
    transport = null;
    hasOldToken = false;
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
