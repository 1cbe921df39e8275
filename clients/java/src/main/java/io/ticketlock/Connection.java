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
import java.util.function.BooleanSupplier;

/**
 * Drives a session over a stream, and replaces the stream if it fails or the server is
 * unresponsive. It contains no locking logic.
 */
final class Connection implements Transport.Listener {
  /**
   * The timeout for connecting and for the server's next response. Like the tunnel and token
   * timeouts, it is measured in {@link Session#runTime}, which excludes client stalls.
   */
  private static final long RESPONSE_TIMEOUT_NANOS = TimeUnit.SECONDS.toNanos(2);

  /**
   * The minimum connect timeout per address. The addresses of a hostname split the timeout, so that
   * an unresponsive one leaves time for the next. A remembered address gets only this minimum while
   * another endpoint resolves.
   */
  private static final long ADDRESS_NANOS = TimeUnit.MILLISECONDS.toNanos(400);

  /** How long a proxy may take to open the tunnel, if there is another route to try. */
  private static final long TUNNEL_NANOS = TimeUnit.SECONDS.toNanos(1);

  /**
   * The minimum interval between checks for a new access token, and how long a connection attempt
   * waits for the token function.
   */
  private static final long TOKEN_NANOS = TimeUnit.SECONDS.toNanos(1);

  /**
   * The error reasons with which a proxy resets a stream. If the stream was working, its address is
   * probably still the right one.
   */
  private static final Set<String> RESETS = Set.of("CANCELLED", "INTERNAL", "UNKNOWN");

  /** The base64 encoding of the start of a JWT's header. */
  private static final String JWT_PREFIX = "eyJ";

  final Session session;
  final Servers servers;
  private final Loop loop;
  private final Settings settings;
  private final AddressSearch search;

  /** Starts the threads that deliver loss signals, and returns true if they are running. */
  private final BooleanSupplier startSignalThreads;

  /** Null between connection attempts. */
  private Attempt attempt;

  private Transport transport;

  /** Set while the client's first welcome is held back from the session. */
  private StoreCheck storeCheck;

  private long retryAt;
  private long tokenCheckAt;

  /** The transport's access token is stale. It gets no new calls and is about to be replaced. */
  private boolean hasOldToken;

  /**
   * The server is checking a new JWT. Nothing is sent meanwhile, as the old one may have expired.
   */
  private boolean isCheckingJwt;

  private long jwtCheckAt;

  /** The server rejected the last attempt's token, which may have been stale. */
  private boolean isRetryingRejection;

  /**
   * The token function call whose result this connection has not used yet, or null. A slow call can
   * span several attempts.
   */
  private CompletableFuture<Void> tokenCall;

  /** When the wait for the server's next response started, in {@link Session#runTime}. */
  private long unansweredSince = Clock.NEVER;

  Connection(
      Loop loop,
      Settings settings,
      List<Endpoint> endpoints,
      Session session,
      AddressSearch search,
      BooleanSupplier startSignalThreads) {
    this.loop = loop;
    this.settings = settings;
    this.session = session;
    this.search = search;
    this.startSignalThreads = startSignalThreads;
    servers = new Servers(settings, endpoints);
  }

  /**
   * Runs the session's timers and notifications, sends its messages, and connects if it needs a
   * server. Returns when the next step is due.
   */
  long step() {
    long now = Clock.now();
    session.tick(now);
    checkLookup(now);
    checkStores();
    checkTimeouts();
    session.setLookupDelay(session.isWelcomed() ? null : search.delay);
    if (session.isWelcomed()) {
      refreshToken(now);
    }
    if (hasOldToken) {
      replaceToken();
    } else if (transport != null && !isCheckingJwt) {
      // Do not probe if only a unary call on another socket is outstanding: the response on the
      // stream would hide that the other socket is dead.
      if (!transport.hasSeveralSockets() || session.expectsMessage()) {
        session.probeServer(unansweredSince);
      }
      send(now);
    }
    runNotifications();
    if (attempt == null && !session.hasWork()) {
      // The token could be stale by the time of the next request.
      tokenCall = null;
      isRetryingRejection = false;
    } else if (attempt == null && now >= retryAt) {
      connect(now);
    }
    unansweredSince =
        attempt != null && session.expectsResponse()
            ? Math.min(unansweredSince, session.runTime())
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
    unansweredSince = Clock.NEVER;
  }

  @Override
  public void onMessage(SessionResponse message) {
    // Order: check the store ID before the session sees the welcome. On a welcome, the session
    // sends its calls, and reports its locks as lost if the store has changed.
    if (attempt.lookupProblem != null && !isExpectedStore(message.getWelcome().getStoreId())) {
      fail(unavailable("UNAVAILABLE", "the server uses a different store"), false);
      return;
    }
    attempt.lookupProblem = null;

    // Order: the session sends no call before its welcome, so such a server never receives one.
    if (message.hasWelcome() && message.getWelcome().getStore().isEmpty()) {
      String text =
          "the server at %s is too old for this client; upgrade the server to 0.12.0 or later";
      fail(
          new TicketlockException("SERVER_TOO_OLD", text.formatted(servers.current().authority())),
          false);
      return;
    }

    // Order: compare the stores before the session sees its first welcome and sends its requests.
    if (message.hasWelcome() && !session.knowsStore()) {
      List<Endpoint> others = StoreCheck.endpointsToCheck(servers, message.getWelcome());
      if (!others.isEmpty()) {
        startStoreCheck(message, others);
        return;
      }
    }
    deliver(message);
  }

  private void startStoreCheck(SessionResponse message, List<Endpoint> others) {
    unansweredSince = Clock.NEVER;
    storeCheck = new StoreCheck(servers.current(), message);
    for (Endpoint other : others) {
      storeCheck.add(new StoreProbe(loop, settings, search, other));
    }
  }

  private void checkStores() {
    if (storeCheck == null || !storeCheck.step(session.runTime())) {
      return;
    }
    TicketlockException conflict = storeCheck.conflict();
    SessionResponse message = storeCheck.message;
    closeStoreCheck();
    if (conflict == null) {
      deliver(message);
    } else {
      fail(conflict, true);
    }
  }

  private void closeStoreCheck() {
    if (storeCheck != null) {
      storeCheck.close();
      storeCheck = null;
    }
  }

  private void deliver(SessionResponse message) {
    if (message.hasWelcome()) {
      SeenStores.remember(servers.current(), attempt.cacheEntry, message.getWelcome().getStoreId());
    }

    if (message.getTurnNotice() && JvmShutdown.hasBegun()) {
      session.stopAnsweringTurnNotices();
    }

    unansweredSince = Clock.NEVER;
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
    } else if (isRejectionOfPreviousToken(error)) {
      isRetryingRejection = true;
      fail(previousTokenRejected(), true);
    } else {
      letCallsFinish();
      fail(error, session.isWelcomed() && RESETS.contains(error.reason()));
    }
  }

  private boolean isExpectedStore(ByteString id) {
    return session.knowsStore() ? session.isKnownStore(id) : id.equals(attempt.seenStore);
  }

  /**
   * Checks the store ID of a standby at a remembered address, so that its redirect can be trusted.
   * A standby sends no welcome, so this calls {@code GetServerInfo}.
   */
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

  private boolean isRejectionOfPreviousToken(TicketlockException error) {
    return attempt.usesPreviousToken
        && !session.isWelcomed()
        && error.reason().equals("UNAUTHENTICATED");
  }

  /**
   * The check for unary calls. It also compares the tokens, because the token function or file may
   * have recovered while the call was in flight.
   */
  private boolean isRejectionOfPreviousToken(TicketlockException error, Transport carrier) {
    if (error == null || !error.reason().equals("UNAUTHENTICATED")) {
      return false;
    }
    // Order: a read that finishes between the two checks must not escape both.
    return settings.token.isBehind() || !carrier.hasToken(settings.token.current());
  }

  /** Returns a retryable error, because the function or file may still supply a valid token. */
  private UnavailableException previousTokenRejected() {
    String problem = settings.token.problem() + ", and the server rejected the previous token";
    return new UnavailableException("UNAVAILABLE", problem);
  }

  private void checkTimeouts() {
    if (attempt != null && session.runTime() > attempt.tokenDeadline) {
      endTokenWait(true);
    } else if (attempt != null && session.runTime() > attempt.tunnelDeadline) {
      // The proxy may just be slow. The next attempt tries it last, which gives it more time.
      settings.proxies.prefer(servers.current(), Route.DIRECT);
      failRoute(timeoutError("the proxy is not responding"));
    } else if (unansweredSince != Clock.NEVER
        && session.runTime() - unansweredSince > RESPONSE_TIMEOUT_NANOS) {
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
                isRejectionOfPreviousToken(error, carrier) ? previousTokenRejected() : error;
            session.onUnaryResult(next.id(), response, reported, Clock.now());
            if (carrier == transport) {
              onUnaryEnded(error);
            }
          });
    }
  }

  /** Handles the completion of a unary call. {@code error} is null on success. */
  private void onUnaryEnded(TicketlockException error) {
    // A response on another socket does not show that the session's socket works.
    if (!transport.hasSeveralSockets() || !session.expectsMessage()) {
      unansweredSince = Clock.NEVER;
    }
    // A server that has stepped down to standby leaves an idle session open, so reconnect now.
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

  private void refreshToken(long now) {
    boolean hasFunction = settings.token.function != null;
    if (now >= tokenCheckAt) {
      tokenCheckAt = now + TOKEN_NANOS;
      if (hasFunction) {
        callTokenFunction();
      } else {
        settings.token.reload();
      }
    }
    if (!hasFunction) {
      // Check on every step, because a slow read of the token file can finish at any time.
      checkToken();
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
    // A result that arrives between attempts is kept for the next attempt.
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
      unansweredSince = Clock.NEVER;
      findRoutes();
    } else {
      // The server is not at fault, so the next attempt uses the same server.
      loseStream(new UnavailableException("UNAVAILABLE", settings.token.function.problem()));
    }
  }

  private void checkToken() {
    String token = settings.token.current();
    if (transport.hasToken(token)) {
      hasOldToken = false;
    } else if (!token.startsWith(JWT_PREFIX)) {
      hasOldToken = true;
    } else if (!hasOldToken && !isCheckingJwt && Clock.now() >= jwtCheckAt) {
      checkJwt(token);
    }
  }

  /**
   * Keeps the stream until the server accepts a new JWT. The server may be unable to fetch its
   * signing key, whereas the open stream keeps its locks even after its own JWT has expired.
   */
  private void checkJwt(String token) {
    Transport carrier = transport;
    isCheckingJwt = true;
    carrier.tryToken(
        token,
        (response, error) -> {
          if (carrier == transport) {
            isCheckingJwt = false;
            hasOldToken = error == null;
            jwtCheckAt = Clock.now() + TOKEN_NANOS;
          }
        });
  }

  /**
   * Reconnects with the new access token once no call is in flight on the stream. It waits because
   * only the original response can confirm that a job's success was recorded.
   */
  private void replaceToken() {
    if (!session.outbox.hasInFlight()) {
      letCallsFinish();
      fail(unavailable("UNAVAILABLE", "reconnecting because the access token changed"), true);
    }
  }

  /**
   * Abandons the transport, but lets its unary calls finish. If an unlock were retried instead, it
   * would find the lock already released.
   */
  private void letCallsFinish() {
    session.outbox.letUnaryFinish();
    transport.closeAfterCalls();
    transport = null;
  }

  /** Selects the routes on another thread, because the application's proxy selector can block. */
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
    // Invariant: the signal threads run before the client can hold a lock, because the process may
    // be at its thread limit by the time of a loss.
    if (!startSignalThreads.getAsBoolean() || !Threads.tryStart(task, "ticketlock-lookup")) {
      loseStream(new UnavailableException("UNAVAILABLE", Threads.LIMIT_REACHED));
    }
  }

  private void postIfCurrent(Attempt started, Runnable task) {
    loop.post(() -> {
      if (attempt == started) {
        task.run();
      }
    });
  }

  /** Starts DNS resolution for the next route. {@link #checkLookup} handles the result. */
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
        session.knowsStore() ? null : SeenStores.find(servers.current(), attempt.cacheEntry);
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

    attempt.hasResolved = lookup.resolves(now);
    if (verdict == Verdict.REMEMBERED) {
      attempt.lookupProblem = lookup.problem();
    }
    int port = attempt.route.peer(servers.current()).port();
    attempt.addresses.addAll(servers.inOrder(lookup.addresses(port)));
    limitTunnel();
    open();
  }

  /** Connects to the next address of the route. */
  private void open() {
    InetSocketAddress address = attempt.addresses.remove();
    int left = attempt.addresses.size();
    // The last address gets no connect timeout of its own, because such a timeout would also count
    // time during which the client is stalled.
    long connectNanos =
        left == 0 ? 0 : Math.max(ADDRESS_NANOS, RESPONSE_TIMEOUT_NANOS / (left + 1));
    if (isLastResort()) {
      connectNanos = ADDRESS_NANOS;
    }
    servers.onTried(address);
    if (settings.token.function == null) {
      reloadTokenForAttempt();
    }
    try {
      transport =
          new Transport(
              loop, servers.current(), attempt.route, address, settings, connectNanos, this);
    } catch (IllegalArgumentException error) {
      failRoute(new UnavailableException("UNAVAILABLE", error.getMessage()));
      return;
    }
    unansweredSince = Clock.NEVER;
    transport.openSession();
    session.onStreamOpened();
  }

  private void reloadTokenForAttempt() {
    // If the read that was pending at a rejection has finished, its token counts as current.
    // Otherwise, a file that is always slow would make the client retry an invalid token forever.
    boolean hasCaughtUp = isRetryingRejection && !settings.token.isBehind();
    isRetryingRejection = false;
    settings.token.reload();
    attempt.usesPreviousToken = !hasCaughtUp && settings.token.isBehind();
  }

  private boolean isLastResort() {
    return attempt.lookupProblem != null
        && attempt.route.isDirect()
        && search.isLastResort(servers.current(), servers.endpoints, Clock.now());
  }

  /** Tries the next route. After the last one, fails the attempt with the errors of all routes. */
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
    if (attempt.lookupProblem != null
        && (!attempt.hasResolved || cause instanceof UnavailableException)) {
      // The remembered address may now belong to an unrelated server, so do not trust its redirect.
      // Its rejection only counts while DNS works: most lookups then hit the JVM's cache, which
      // must not disguise an invalid access token as an outage.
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
    closeStoreCheck();
    if (transport != null) {
      transport.close();
    }
    transport = null;
    hasOldToken = false;
    isCheckingJwt = false;
    unansweredSince = Clock.NEVER;
  }

  /**
   * Order: call this after every change to the session, so that tasks posted by the application
   * never see stale lock state.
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
