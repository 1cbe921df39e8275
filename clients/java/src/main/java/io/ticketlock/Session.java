package io.ticketlock;

import com.google.protobuf.ByteString;
import io.ticketlock.Call.Kind;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.Hello;
import io.ticketlock.v1.SessionEvent;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.Welcome;
import java.time.Duration;
import java.util.List;

/**
 * The state machine of one session: its requests, its locks, and its calls. It has no I/O, clock or
 * thread.
 *
 * <p>The layer above calls {@code lock}, {@code unlock}, {@code extend}, {@code detach} and {@code
 * call}, which are in {@link Requests}. It reports {@link #onStreamOpened}, {@link #onMessage},
 * {@link #onUnaryResult} and {@link #onStreamLost}, and calls {@link #tick} at {@link
 * #nextDeadline}. After each of these, it runs the {@link #notifications}, and sends what {@link
 * #nextMessage} and the outbox return. docs/grpc.md of the server explains the rules, and
 * session.proto the protocol.
 *
 * <p>Leases count in real time. The patience with a server counts in {@link #runTime}, which stands
 * still while the client cannot run.
 */
final class Session extends Responses {
  /** While the client waits for a server, it ticks at this interval. */
  private static final double STEP_SECONDS = 0.1;

  /** A tick that is more than a little late adds no more run time. */
  private static final double STEP_MAX_SECONDS = 0.12;

  /**
   * After this time without a message, a round shows whether the server hangs. gRPC for Java only
   * pings every 10 s.
   */
  private static final double QUIET_SECONDS = 3;

  /**
   * The time for which a grant may wait for a paused client. After that, the server would close the
   * connection anyway.
   */
  private static final Duration ACK_PATIENCE = Duration.ofSeconds(15);

  private final String owner;
  private ByteString storeId = ByteString.EMPTY;
  private long streams;
  private long lastSent;
  private long lastReceived;
  private boolean needsHello;
  private boolean needsHeartbeat;

  /** The time of the heartbeat that has no response yet. */
  private double heartbeatSent = Clock.NEVER;

  private double heardAt;
  private double lastTick;

  Session(String owner, double timeout) {
    super(timeout);
    this.owner = owner;
  }

  boolean hasWork() {
    return !tickets.isEmpty() || !outbox.isEmpty();
  }

  boolean hasUnlocks() {
    return tickets.stream()
        .anyMatch(ticket -> ticket.phase == Phase.UNLOCKING || ticket.phase == Phase.GIVEN_UP);
  }

  boolean expectsResponse() {
    return !isWelcomed || outbox.hasInFlight() || heartbeatSent != Clock.NEVER;
  }

  double nextDeadline(double now) {
    boolean isWaiting =
        outbox.nextRetry() < Clock.NEVER || (isWelcomed || hasWork()) && expectsResponse();
    double step = isWaiting ? now + STEP_SECONDS : Clock.NEVER;
    return Math.min(Math.min(leases.expiryAt, outbox.nextRetry()), Math.min(step, nextRound()));
  }

  void tick(double now) {
    runTime += Math.min(now - lastTick, STEP_MAX_SECONDS);
    lastTick = now;
    leases.expired(now).forEach(this::giveUp);
    while (outbox.nextRetry() <= now) {
      Call call = outbox.takeRetry();
      if (call.kind == Kind.LOCK) {
        call.ticket.isDelayed = false;
      }
      if (isWelcomed || call.kind != Kind.LOCK) {
        outbox.add(call);
      }
    }
    if (now >= nextRound()) {
      startRound(now);
    }
  }

  /** Returns null if there is nothing to send. */
  SessionRequest nextMessage(double now) {
    if (!needsHello && !(isWelcomed && (needsHeartbeat || outbox.hasBatch()))) {
      return null;
    }
    SessionRequest.Builder message =
        SessionRequest.newBuilder().setNumber(++lastSent).setSeen(lastReceived);
    if (needsHello) {
      needsHello = false;
      Hello.Builder hello =
          Hello.newBuilder()
              .setOwner(owner)
              .setAttach(streams)
              .setAckPatience(Messages.toProto(ACK_PATIENCE));
      return message.setHello(hello).build();
    }
    if (needsHeartbeat) {
      message.setHeartbeat(true);
      needsHeartbeat = false;
      heartbeatSent = now;
    }
    outbox.fill(message, now, this::admit);
    leases.roundAt =
        tickets.isEmpty() ? Clock.NEVER : Math.min(leases.roundAt, now + leases.interval);
    return message.build();
  }

  void onStreamOpened() {
    streams++;
    lastSent = 0;
    lastReceived = 0;
    needsHello = true;
  }

  void onMessage(SessionResponse message, double now) {
    lastReceived = message.getNumber();
    heardAt = now;
    if (!isWelcomed && message.hasWelcome()) {
      onWelcome(message.getWelcome());
    }
    for (SessionEvent event : message.getEventsList()) {
      onEvent(event, now);
    }
    if (heartbeatSent != Clock.NEVER && message.hasHeartbeat()) {
      leases.onHeartbeat(message.getHeartbeat(), heartbeatSent, now);
      heartbeatSent = Clock.NEVER;
    }
  }

  /**
   * Also reports a failed attempt to open a stream. Requests only run out of patience here, or
   * after an error of their own.
   */
  void onStreamLost(TicketlockException cause, double now) {
    // A stream that has worked is opened again in any case, because there may be a new token.
    boolean isFinal = !isWelcomed && !(cause instanceof UnavailableException);
    Call tooLarge = cause.reason().equals("MESSAGE_TOO_LARGE") ? outbox.onTooLarge() : null;
    TicketlockException error = isFinal ? cause : cause.asUnavailable();
    resetStream();
    problem = cause.getMessage();
    for (Call call : outbox.takeAll()) {
      // The other calls are created again after the next welcome.
      if (call.done != null || call.kind == Kind.UNLOCK) {
        if (call == tooLarge || isFinal) {
          failCall(call, cause);
        } else if (keepsTrying(call, error)) {
          outbox.add(call);
        }
      }
    }
    if (tooLarge != null
        && tooLarge.kind == Kind.LOCK
        && tooLarge.ticket.isWanted()
        && tooLarge.ticket.phase != Phase.HELD) {
      endRequest(tooLarge.ticket, cause);
    }
    for (Ticket ticket : List.copyOf(tickets)) {
      if (ticket.phase == Phase.WAITING && (isFinal || isOutOfPatience(ticket, now))) {
        failRequest(ticket, error, now);
      }
    }
  }

  private void resetStream() {
    isWelcomed = false;
    needsHello = false;
    needsHeartbeat = false;
    failure = null;
    heartbeatSent = Clock.NEVER;
    List<Ticket> left = List.copyOf(attached.values());
    attached.clear();
    for (Ticket ticket : left) {
      ticket.leaveStream();
      ticket.forgetGrant();
      if (ticket.phase == Phase.DETACHED) {
        remove(ticket);
      }
    }
  }

  private double nextRound() {
    if (!isWelcomed) {
      return Clock.NEVER;
    }
    boolean isQuiet = !tickets.isEmpty() && !expectsResponse() && !outbox.hasBatch();
    return isQuiet ? Math.min(leases.roundAt, heardAt + QUIET_SECONDS) : leases.roundAt;
  }

  private void startRound(double now) {
    if (tickets.isEmpty()) {
      leases.roundAt = Clock.NEVER;
      return;
    }
    boolean hasHeartbeat = leases.allowsHeartbeat();
    needsHeartbeat = hasHeartbeat && heartbeatSent == Clock.NEVER;
    List<Ticket> due = leases.startRound(hasHeartbeat, now);
    due.forEach(this::renew);
    if (!hasHeartbeat && due.isEmpty() && !expectsResponse()) {
      // Proxies end a stream without messages, and only a response shows that the server is alive.
      // The probe cancels a request
      // that does not exist. Unlike a get call, that needs no further permission.
      Ticket ticket = tickets.iterator().next();
      UnlockRequest.Builder probe = UnlockRequest.newBuilder().setKey(ticket.key);
      outbox.add(
          new Call(
              Kind.PROBE,
              probe.setRequestId(ByteString.copyFromUtf8("no such request.")).build(),
              ticket,
              null));
    }
  }

  private void onWelcome(Welcome welcome) {
    boolean isNewStore = !storeId.isEmpty() && !storeId.equals(welcome.getStoreId());
    isWelcomed = true;
    storeId = welcome.getStoreId();
    problem = NO_RESPONSE;
    ticketsMax = Math.min(limit(welcome.getLocksMax()), limit(welcome.getWaitersMax()));
    outbox.callsMax = limit(welcome.getCallsMax());
    leases.interval = Messages.seconds(welcome.getHeartbeat());
    for (Ticket ticket : List.copyOf(tickets)) {
      ticket.isRenewing = false;
      if (isNewStore && ticket.token != 0) {
        lose(ticket, ticket.loss("STORE_CHANGED", "is not in the store of the server"));
      } else if (ticket.isWanted() && !ticket.isDelayed) {
        outbox.add(Call.lock(ticket));
      }
    }
  }

  private static int limit(int unsigned) {
    return unsigned < 0 ? Integer.MAX_VALUE : Math.max(1, unsigned);
  }
}
