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
 * The state machine of one session: its requests, its locks, and its calls. It has no I/O, clock or
 * thread.
 *
 * <p>The layer above calls {@link #lock}, {@link #unlock}, {@link #extend}, {@link #detach} and
 * {@link #call}. It reports {@link #onStreamOpened}, {@link #onMessage}, {@link #onUnaryResult} and
 * {@link #onStreamLost}, and calls {@link #tick} at {@link #nextDeadline}. After each of these, it
 * runs the {@link #notifications}, and sends what {@link #nextMessage} and the outbox return.
 * proto/writing-a-client.md explains the rules, and session.proto the protocol.
 *
 * <p>This class handles the stream and the timers, and has five parts. {@link Responses} interprets
 * the events of the server, and {@link Requests} starts and ends tickets and calls. Both use the
 * {@link Outbox} and the {@link Leases}. The {@link Watchdog} finds overdue calls. No part calls
 * the session. A {@link Chain} uses these parts to request several keys at once.
 *
 * <p>Leases count in real time. The patience with a server counts in {@link #runTime}, which stands
 * still while the client cannot run.
 */
final class Session {
  /** While the client waits for a server, it ticks at this interval. */
  private static final long STEP_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

  /** A tick that is more than a little late adds no more run time. */
  private static final long STEP_MAX_NANOS = TimeUnit.MILLISECONDS.toNanos(120);

  /**
   * After this time without a message, a round shows whether the server hangs. gRPC for Java only
   * pings every 10 s.
   */
  private static final long QUIET_NANOS = TimeUnit.SECONDS.toNanos(3);

  /**
   * The time for which a grant may wait for a paused client. After that, the server would close the
   * connection anyway.
   */
  private static final Duration ACK_PATIENCE = Duration.ofSeconds(15);

  /** The run time before each renewal that tests a silent server. */
  private static final long TEST_NANOS = TimeUnit.MILLISECONDS.toNanos(500);

  /** A tick that is this late shows that the program could not run. */
  private static final long STALL_NANOS = TimeUnit.MILLISECONDS.toNanos(50);

  /** The layer above runs these when the machine has finished a step. */
  final Queue<Runnable> notifications = new ArrayDeque<>();

  /** Why the last stream has failed, until the next welcome. */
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

  /** The server has sent a turn notice since the last message of the client. */
  private boolean hasTurnNotice;

  private boolean isClosing;

  /** From the welcome of the present stream. Other servers would ignore the conditions. */
  private boolean supportsChains;

  /** The time of the heartbeat that has no response yet. */
  private long heartbeatSent = Clock.NEVER;

  private long heardAt;
  private long lastTick;

  /** The time for which the session has requested its next tick. */
  private long tickDueAt = Clock.NEVER;

  /** The run time of the last test of a silent server. */
  private long testedAt;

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

  /** Lets further requests follow the one that was just made. Returns null if none can. */
  Chain beginChain(Ticket head) {
    return supportsChains ? new Chain(requests, responses, outbox, head) : null;
  }

  /** See {@link Requests#unlock}. */
  void unlock(Ticket ticket, Outcome outcome, long now) {
    requests.unlock(ticket, outcome, now);
  }

  /** See {@link Requests#extend}. */
  void extend(Ticket ticket, Duration ttl, Call.Done done) {
    requests.extend(ticket, ttl, done);
  }

  /** Ends a lock whose lease is over, unless it has ended already. */
  void expire(Ticket ticket, long now) {
    measureStall(now);
    if (ticket.phase == Phase.HELD) {
      requests.giveUp(ticket);
    }
  }

  /** Nothing runs under a lost lock any more, so the next holder need not wait for its margin. */
  void onWorkStopped(Ticket ticket) {
    if (ticket.phase == Phase.GIVEN_UP && ticket.margin.nanos() > 0) {
      outbox.hastenUnlock(ticket);
    }
  }

  /** Leaves a lock to its lease. */
  void detach(Ticket ticket) {
    requests.detach(ticket);
  }

  /** Repeats a unary call until a server answers. */
  void call(Message request, Call.Done done) {
    requests.call(request, done);
  }

  /** Stops answering turn notices, because a final grant would block its key if the JVM exits. */
  void beginClosing() {
    isClosing = true;
  }

  /** Fails the calls that are left. */
  void close(TicketlockException error) {
    requests.close(error);
  }

  /**
   * Assumes the limit and the store of another session with the same servers, until the first
   * welcome.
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

  /** Reports the error of a slow lookup that keeps the session from a server, or null. */
  void setLookupDelay(UnavailableException delay) {
    requests.lookupDelay = delay;
  }

  /** Returns why the session has no server, if that is known, or null. Any thread may call this. */
  TicketlockException outage() {
    TicketlockException delay = requests.lookupDelay;
    return delay == null ? outage : delay;
  }

  /** True if the limits of the server allow another ticket. */
  boolean hasRoom() {
    return requests.hasRoom();
  }

  /** True if the server has accepted the present stream. */
  boolean isWelcomed() {
    return requests.isWelcomed;
  }

  /** Returns the time in which the client could run, as far as it was waiting for a server. */
  long runTime() {
    return requests.runTime;
  }

  /** Returns why the stream must be replaced, or null. */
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

  /** True if the server owes a response on the stream of the session. */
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
      doubtOrGiveUp(ticket, now);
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
    // A heartbeat that was not sent yet must not renew a lock that was given up since.
    if (now >= nextRound() || needsHeartbeat && !leases.allowsHeartbeat()) {
      startRound(now);
    }
  }

  /**
   * Renews a lock early. A server whose disk hangs answers that, and so keeps the stream. On a new
   * one, the locks would need the disk.
   */
  void testServer(long silentSince) {
    if (requests.runTime - TEST_NANOS >= Math.max(silentSince, testedAt)) {
      testedAt = requests.runTime;
      leases.anyRenewable().ifPresent(requests::renew);
    }
  }

  /** Returns null if there is nothing to send. */
  SessionRequest nextMessage(long now) {
    // A turn notice needs a message, even an empty one.
    boolean needsAnswer = hasTurnNotice && !isClosing;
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

  /** Reports the result of a call that {@link Outbox#nextUnary} has returned with this id. */
  void onUnaryResult(long id, Message response, TicketlockException error, long now) {
    responses.onUnaryResult(id, response, error, now);
  }

  /**
   * Also reports a failed attempt to open a stream. Requests run out of patience here, in the
   * {@link Watchdog}, or after an error of their own.
   */
  void onStreamLost(TicketlockException cause, long now) {
    // Order: the grants, requests and cancels that a chain leaves are handled like all others.
    for (Ticket ticket : List.copyOf(requests.tickets)) {
      if (ticket.coordinator != null) {
        ticket.coordinator.onStreamLost(now);
      }
    }

    // A stream that has worked is opened again in any case, because there may be a new token.
    boolean isFinal = !requests.isWelcomed && !(cause instanceof UnavailableException);
    Call tooLarge = null;
    if (cause.reason().equals("MESSAGE_TOO_LARGE")) {
      tooLarge = outbox.onTooLarge();
      // The server responds, but finding its limit takes several streams.
      for (Ticket ticket : requests.tickets) {
        ticket.wasServed = true;
      }
    }
    TicketlockException error = isFinal ? cause : cause.asUnavailable();
    resetStream();
    requests.problem = cause.getMessage();
    outage = cause instanceof UnavailableException ? cause : null;
    for (Call call : outbox.takeAll()) {
      // The other calls are created again after the next welcome.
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
      if (ticket.phase == Phase.WAITING && (isFinal || requests.isOutOfPatience(ticket, now))) {
        requests.failRequest(ticket, error, now);
      }
    }
  }

  private void doubtOrGiveUp(Ticket ticket, long now) {
    if (ticket.margin.isLost(now)) {
      requests.giveUp(ticket);
      return;
    }
    ticket.margin.beginDoubt(now);
    leases.planSearch(ticket, now);
    // Without a stream, the next one renews the lock.
    if (requests.isWelcomed && !ticket.isRenewing) {
      requests.renew(ticket);
    }
  }

  private void measureStall(long now) {
    long lateness = now - tickDueAt;
    if (lateness >= STALL_NANOS) {
      tickDueAt = now;
      for (Ticket ticket : requests.tickets) {
        ticket.stall = Math.max(ticket.stall, lateness);
        ticket.stallEnd = now;
      }
    }
  }

  private void resetStream() {
    requests.isWelcomed = false;
    supportsChains = false;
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
    return isQuiet ? Math.min(leases.roundAt, heardAt + QUIET_NANOS) : leases.roundAt;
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
      // Proxies end a stream without messages, and only a response shows that the server is alive.
      // The probe cancels a request that does not exist. Unlike a get call, that needs no further
      // permission.
      Ticket ticket = requests.tickets.iterator().next();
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
    boolean isNewStore = knowsStore() && !isKnownStore(welcome.getStoreId());
    requests.isWelcomed = true;
    supportsChains = welcome.getSupportsIfGranted();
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
