package io.ticketlock;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import io.ticketlock.Call.Kind;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.Hello;
import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.SessionEvent;
import io.ticketlock.v1.SessionRequest;
import io.ticketlock.v1.SessionResponse;
import io.ticketlock.v1.UnlockRequest;
import io.ticketlock.v1.Welcome;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.TimeUnit;

/**
 * The sans-I/O state machine for one session's requests, locks and calls. It has no clock or thread
 * of its own.
 *
 * <p>The client calls {@link #lock}, {@link #unlock}, {@link #extend}, {@link #detach} and {@link
 * #call}. {@link Connection} reports {@link #onStreamOpened}, {@link #onMessage}, {@link
 * #onUnaryResult} and {@link #onStreamLost}, and calls {@link #tick} at {@link #nextDeadline}.
 * After any of these calls, it runs the {@link #notifications}, and sends what {@link #nextMessage}
 * and the outbox return. See proto/writing-a-client.md for the rules, and session.proto for the
 * protocol.
 *
 * <p>This class handles the stream and the timers, and delegates to five parts. {@link Responses}
 * interprets the server's events, and {@link Requests} manages the lifecycle of tickets and calls.
 * Both use the {@link Outbox} and the {@link Leases}. The {@link Watchdog} times out overdue calls.
 * No part calls back into the session. A {@link Chain} uses these parts to request several keys at
 * once.
 *
 * <p>Leases are measured in real time. Server timeouts are measured in {@link #runTime}, which does
 * not advance while the client is stalled.
 */
final class Session {
  /** The tick interval while the client is waiting for a server. */
  private static final long STEP_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

  /** The most that one tick can add to {@link #runTime}. This is how client stalls are excluded. */
  private static final long STEP_MAX_NANOS = TimeUnit.MILLISECONDS.toNanos(120);

  /**
   * After this long without a message from the server, a renewal round serves as a liveness check.
   * gRPC for Java only pings every 10 s.
   */
  private static final long LIVENESS_CHECK_NANOS = TimeUnit.SECONDS.toNanos(3);

  /**
   * The extra time that the client requests for acknowledging a grant, in case it is stalled. After
   * this long, the server would close the connection anyway.
   */
  private static final Duration ACK_PATIENCE = Duration.ofSeconds(15);

  /** The {@link #runTime} to wait before each early renewal in {@link #probeServer}. */
  private static final long PROBE_INTERVAL_NANOS = TimeUnit.MILLISECONDS.toNanos(500);

  /** A tick that is at least this late indicates that the process was stalled. */
  private static final long STALL_NANOS = TimeUnit.MILLISECONDS.toNanos(50);

  /** Deferred notifications, which {@link Connection} runs after each step of the state machine. */
  final Queue<Runnable> notifications = new ArrayDeque<>();

  /**
   * The error that ended the last stream, if it was an {@link UnavailableException}. Cleared by the
   * next {@code Welcome}.
   */
  private volatile TicketlockException outage;

  final Outbox outbox = new Outbox();
  private final Leases leases = new Leases();
  private final Requests requests;
  private final Watchdog watchdog;
  private final Responses responses;

  private final String owner;
  private ByteString storeId = ByteString.EMPTY;
  private long streams;
  private long lastReceived;
  private boolean needsHello;
  private boolean needsHeartbeat;

  /** True if the server has sent a turn notice since the client's last message. */
  private boolean hasTurnNotice;

  private boolean answersTurnNotices = true;

  /** When the outstanding heartbeat was sent, or {@link Clock#NEVER} if there is none. */
  private long heartbeatSent = Clock.NEVER;

  private long heardAt;
  private long lastTick;

  /** When the next tick is due. Used to detect stalls. */
  private volatile long tickDueAt = Clock.NEVER;

  /** The {@link #runTime} of the last probe in {@link #probeServer}. */
  private long probedAt;

  Session(String owner, long timeout) {
    this.owner = owner;
    requests = new Requests(outbox, leases, notifications, timeout);
    watchdog = new Watchdog(requests, outbox, timeout);
    responses = new Responses(requests, outbox, leases, watchdog, notifications);
  }

  /** See {@link Requests#lock}. */
  void lock(Ticket ticket) {
    requests.lock(ticket);
  }

  /**
   * Starts a chain whose head is the request that was just made. Returns null unless a stream has
   * been welcomed.
   */
  Chain beginChain(Ticket head) {
    return requests.isWelcomed ? new Chain(requests, responses, outbox, head) : null;
  }

  /** See {@link Requests#unlock}. */
  void unlock(Ticket ticket, Outcome outcome, long now) {
    requests.unlock(ticket, outcome, now);
  }

  /** See {@link Requests#extend}. */
  void extend(Ticket ticket, Duration ttl, Call.Done done) {
    requests.extend(ticket, ttl, done);
  }

  /** Gives up a lock whose lease has expired, if it is still marked as held. */
  void expire(Ticket ticket, long now) {
    measureStall(now);
    if (ticket.phase == Phase.HELD) {
      requests.giveUp(ticket);
    }
  }

  /** Returns the exception that {@link #expire} would report now. Thread-safe. */
  LockLostException expiry(Ticket ticket, long now) {
    // Order: measureStall writes the ticket before tickDueAt, so one of the two shows the stall.
    long lateness = now - tickDueAt;
    return ticket.expiry(requests.problem, Math.max(lateness, ticket.stall));
  }

  /**
   * Called when the application has stopped using a lost lock. Sends the delayed unlock now, so
   * that the next holder does not have to wait out the margin.
   */
  void onWorkStopped(Ticket ticket) {
    if (ticket.phase == Phase.GIVEN_UP && ticket.margin.nanos() > 0) {
      outbox.sendUnlockNow(ticket);
    }
  }

  /** Stops renewing a lock without releasing it. */
  void detach(Ticket ticket) {
    requests.detach(ticket);
  }

  /** See {@link Requests#call}. */
  void call(Message request, Call.Done done) {
    requests.call(request, done);
  }

  /**
   * Called when the client is closing or the JVM is shutting down. A final grant would block its
   * key for a full lease if the JVM exits.
   */
  void stopAnsweringTurnNotices() {
    answersTurnNotices = false;
  }

  /** Fails all outstanding calls. */
  void close(TicketlockException error) {
    requests.close(error);
  }

  /**
   * Copies the ticket limit and store ID from another session with the same servers, to use until
   * the first {@code Welcome}.
   */
  void learnFrom(Session other) {
    requests.ticketsMax = other.requests.ticketsMax;
    storeId = other.storeId;
  }

  boolean knowsStore() {
    return !storeId.isEmpty();
  }

  boolean isKnownStore(ByteString id) {
    return storeId.equals(id);
  }

  /**
   * Sets the error to report while slow DNS resolution keeps the session from connecting. Null
   * clears it.
   */
  void setLookupDelay(UnavailableException delay) {
    requests.lookupDelay = delay;
  }

  /** Returns why no server is available, or null if no reason is known. Thread-safe. */
  TicketlockException outage() {
    TicketlockException delay = requests.lookupDelay;
    return delay == null ? outage : delay;
  }

  /** True if the server's limits allow another ticket in this session. */
  boolean hasRoom() {
    return requests.hasRoom();
  }

  /** True if the server has accepted the current stream with a {@code Welcome}. */
  boolean isWelcomed() {
    return requests.isWelcomed;
  }

  /**
   * Returns the clock that times the client's waits for a server: elapsed time, excluding client
   * stalls. It only keeps pace with real time during such a wait.
   */
  long runTime() {
    return requests.runTime;
  }

  /** Returns the error that requires a new stream, or null. */
  TicketlockException failure() {
    return responses.failure;
  }

  boolean hasWork() {
    return !requests.tickets.isEmpty() || !outbox.isEmpty();
  }

  boolean hasUnlocks() {
    return requests.tickets.stream()
        .anyMatch(ticket -> ticket.phase == Phase.UNLOCKING || ticket.phase == Phase.GIVEN_UP);
  }

  boolean expectsResponse() {
    return expectsMessage() || outbox.hasUnaryInFlight();
  }

  /** True if a response is outstanding on the session's stream. Unary calls do not count. */
  boolean expectsMessage() {
    return !requests.isWelcomed || outbox.hasInFlight() || heartbeatSent != Clock.NEVER;
  }

  long nextDeadline(long now) {
    boolean isWaiting =
        outbox.nextRetry() < Clock.NEVER || (requests.isWelcomed || hasWork()) && expectsResponse();
    long step = isWaiting || watchdog.hasLateRequest ? now + STEP_NANOS : Clock.NEVER;
    long deadline =
        Math.min(Math.min(leases.expiryAt, outbox.nextRetry()), Math.min(step, nextRound()));
    tickDueAt = Math.max(now, deadline);
    return deadline;
  }

  void tick(long now) {
    measureStall(now);
    requests.addRunTime(Math.min(now - lastTick, STEP_MAX_NANOS));
    lastTick = now;
    for (Ticket ticket : leases.unconfirmed(now)) {
      lastChanceOrGiveUp(ticket, now);
    }
    while (outbox.nextRetry() <= now) {
      Call call = outbox.takeRetry();
      if (call.kind == Kind.LOCK) {
        call.ticket.isDelayed = false;
      }
      if (requests.isWelcomed || call.kind != Kind.LOCK) {
        outbox.add(call);
      }
    }
    watchdog.tick(now);
    // Also restart the round if an unsent heartbeat would renew a lock that has since been given
    // up.
    if (now >= nextRound() || needsHeartbeat && !leases.allowsHeartbeat()) {
      startRound(now);
    }
  }

  /**
   * Probes an unresponsive server by renewing one lock early. A server with a hung disk still
   * answers the renewal, so the client keeps the stream. Resuming the locks on a new stream would
   * need the disk.
   */
  void probeServer(long unansweredSince) {
    if (requests.runTime - PROBE_INTERVAL_NANOS >= Math.max(unansweredSince, probedAt)) {
      probedAt = requests.runTime;
      leases.anyRenewable().ifPresent(requests::renew);
    }
  }

  /** Returns the next message to send, or null if there is none. */
  SessionRequest nextMessage(long now) {
    // Answer a turn notice even if the message is otherwise empty.
    boolean needsAnswer = hasTurnNotice && answersTurnNotices;
    boolean hasContent = needsHeartbeat || needsAnswer || outbox.hasBatch();
    if (!needsHello && !(requests.isWelcomed && hasContent)) {
      return null;
    }
    hasTurnNotice = false;
    SessionRequest.Builder message =
        SessionRequest.newBuilder().setNumber(outbox.startMessage(now)).setSeen(lastReceived);
    if (needsHello) {
      needsHello = false;
      Hello.Builder hello =
          Hello.newBuilder()
              .setOwner(owner)
              .setAttach(streams)
              .setAckPatience(Messages.toProto(ACK_PATIENCE))
              .setAcceptsFinalGrants(true)
              .setAcceptsTurnNotices(true);
      return message.setHello(hello).build();
    }
    if (needsHeartbeat) {
      message.setHeartbeat(true);
      needsHeartbeat = false;
      heartbeatSent = now;
    }
    outbox.fill(message, now, requests::admit);
    if (requests.tickets.isEmpty()) {
      leases.roundAt = Clock.NEVER;
    } else {
      leases.roundAt = Math.min(leases.roundAt, Clock.after(now, leases.interval));
    }
    return message.build();
  }

  void onStreamOpened() {
    streams++;
    outbox.lastSent = 0;
    lastReceived = 0;
    needsHello = true;
  }

  void onMessage(SessionResponse message, long now) {
    measureStall(now);
    lastReceived = message.getNumber();
    heardAt = now;
    hasTurnNotice |= message.getTurnNotice();
    if (!requests.isWelcomed && message.hasWelcome()) {
      onWelcome(message.getWelcome());
    }
    for (SessionEvent event : message.getEventsList()) {
      responses.onEvent(event, now);
    }
    if (heartbeatSent != Clock.NEVER && message.hasHeartbeat()) {
      leases.onHeartbeat(message.getHeartbeat(), heartbeatSent, now);
      heartbeatSent = Clock.NEVER;
    }
  }

  /** Handles the result of the unary call that {@link Outbox#nextUnary} returned with this ID. */
  void onUnaryResult(long id, Message response, TicketlockException error, long now) {
    responses.onUnaryResult(id, response, error, now);
  }

  /**
   * Handles a lost stream or a failed attempt to open one. Requests time out here, in the {@link
   * Watchdog}, or when the server answers them with an error.
   */
  void onStreamLost(TicketlockException cause, long now) {
    // Order: settle the chains first, so that the code below handles their grants, requests and
    // cancellations like any others.
    for (Ticket ticket : List.copyOf(requests.tickets)) {
      if (ticket.coordinator != null) {
        ticket.coordinator.onStreamLost(now);
      }
    }

    // Always reconnect if the stream had been welcomed, whatever the error, because there may be a
    // new access token.
    boolean isFinal = !requests.isWelcomed && !(cause instanceof UnavailableException);
    Call tooLarge = null;
    if (cause.reason().equals("MESSAGE_TOO_LARGE")) {
      tooLarge = outbox.onTooLarge();
      // Mark the requests as served: the server is responding, but discovering its message size
      // limit takes several streams.
      for (Ticket ticket : requests.tickets) {
        ticket.wasServed = true;
      }
    }
    TicketlockException error = isFinal ? cause : cause.asUnavailable();
    resetStream();
    requests.problem = cause.getMessage();
    outage = cause instanceof UnavailableException ? cause : null;
    for (Call call : outbox.takeAll()) {
      // Keep only unlocks and calls that a caller is waiting for. The others are recreated after
      // the next Welcome.
      if (call.done != null || call.kind == Kind.UNLOCK) {
        if (call == tooLarge || isFinal) {
          requests.failCall(call, cause);
        } else if (requests.keepsTrying(call, error)) {
          outbox.add(call);
        }
      }
    }
    if (tooLarge != null
        && tooLarge.kind == Kind.LOCK
        && tooLarge.ticket.isWanted()
        && tooLarge.ticket.phase != Phase.HELD) {
      requests.endRequest(tooLarge.ticket, cause);
    }
    for (Ticket ticket : List.copyOf(requests.tickets)) {
      if (ticket.phase == Phase.WAITING && (isFinal || requests.hasTimedOut(ticket, now))) {
        requests.failRequest(ticket, error, now);
      }
    }
  }

  private void lastChanceOrGiveUp(Ticket ticket, long now) {
    if (ticket.margin.isLost(now)) {
      requests.giveUp(ticket);
      return;
    }
    ticket.margin.beginLastChance(now);
    leases.planExpiryScan(ticket, now);
    // If there is no stream, resuming the lock on the next stream renews it.
    if (requests.isWelcomed && !ticket.isRenewing) {
      requests.renew(ticket);
    }
  }

  private void measureStall(long now) {
    long lateness = now - tickDueAt;
    if (lateness >= STALL_NANOS) {
      for (Ticket ticket : requests.tickets) {
        ticket.stall = Math.max(ticket.stall, lateness);
        ticket.stallEnd = now;
      }
      tickDueAt = now;
    }
  }

  private void resetStream() {
    requests.isWelcomed = false;
    needsHello = false;
    needsHeartbeat = false;
    responses.failure = null;
    heartbeatSent = Clock.NEVER;
    List<Ticket> left = List.copyOf(requests.attached.values());
    requests.attached.clear();
    for (Ticket ticket : left) {
      ticket.leaveStream();
      ticket.forgetGrant();
      if (ticket.phase == Phase.DETACHED) {
        requests.remove(ticket);
      }
    }
  }

  private long nextRound() {
    if (!requests.isWelcomed) {
      return Clock.NEVER;
    }
    boolean isQuiet = !requests.tickets.isEmpty() && !expectsMessage() && !outbox.hasBatch();
    return isQuiet ? Math.min(leases.roundAt, heardAt + LIVENESS_CHECK_NANOS) : leases.roundAt;
  }

  private void startRound(long now) {
    if (requests.tickets.isEmpty()) {
      leases.roundAt = Clock.NEVER;
      return;
    }
    boolean hasHeartbeat = leases.allowsHeartbeat();
    needsHeartbeat = hasHeartbeat && heartbeatSent == Clock.NEVER;
    List<Ticket> due = leases.startRound(hasHeartbeat, now);
    due.forEach(requests::renew);
    if (!hasHeartbeat && due.isEmpty() && !expectsMessage()) {
      // Send a keepalive: proxies close idle streams, and only a response shows that the server is
      // alive. The call cancels a nonexistent request, which, unlike a get call, needs no
      // additional permission.
      Ticket ticket = requests.tickets.iterator().next();
      UnlockRequest.Builder keepalive = UnlockRequest.newBuilder().setKey(ticket.key);
      outbox.add(
          new Call(
              Kind.KEEPALIVE,
              keepalive.setRequestId(ByteString.copyFromUtf8("no such request.")).build(),
              ticket,
              null));
    }
  }

  private void onWelcome(Welcome welcome) {
    boolean isNewStore = knowsStore() && !isKnownStore(welcome.getStoreId());
    requests.isWelcomed = true;
    outage = null;
    storeId = welcome.getStoreId();
    requests.problem = Requests.NO_RESPONSE;
    requests.ticketsMax = Math.min(limit(welcome.getLocksMax()), limit(welcome.getWaitersMax()));
    outbox.callsMax = limit(welcome.getCallsMax());
    leases.interval = Messages.nanos(welcome.getHeartbeat());
    for (Ticket ticket : List.copyOf(requests.tickets)) {
      ticket.isRenewing = false;
      if (isNewStore && ticket.token != 0) {
        requests.lose(ticket, ticket.loss("STORE_CHANGED"));
      } else if (ticket.isWanted() && !ticket.isDelayed && ticket.coordinator == null) {
        outbox.add(Call.lock(ticket, outbox.nestedBytesMax));
      }
    }
  }

  private static int limit(int unsigned) {
    return unsigned < 0 ? Integer.MAX_VALUE : Math.max(1, unsigned);
  }
}
