package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.Call.Kind;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.Attach;
import io.ticketlock.v1.AttachMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.OutcomeStatus;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.UnlockRequest;
import java.time.Duration;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/**
 * The part of a {@link Session} that starts and ends tickets and calls, and decides when they have
 * waited long enough for a server.
 */
final class Requests {
  static final long RETRY_NANOS = TimeUnit.MILLISECONDS.toNanos(200);
  static final String NO_RESPONSE = "no server responded in time";

  /**
   * Until a request has had no server for this time, its waits for lookups only count against the
   * client's timeout. That is enough for two lookups of 5 s: of a standby, and of the active
   * server.
   */
  private static final long LOOKUPS_NANOS = TimeUnit.SECONDS.toNanos(12);

  /** The maximum time until the first server responds to a request. */
  private static final long CONNECT_NANOS = TimeUnit.SECONDS.toNanos(5);

  /**
   * Without a server, a request with a wait timeout fails this long after its timeout. This is
   * enough to try a second server.
   */
  private static final long EXTRA_NANOS = TimeUnit.SECONDS.toNanos(3);

  /**
   * The shortest wait timeout that is sent for a request that may wait. With a timeout of 0, the
   * reason of a refusal would be another one.
   */
  private static final long WAIT_MIN_NANOS = TimeUnit.MILLISECONDS.toNanos(1);

  /** In the order of their requests. */
  final Set<Ticket> tickets = new LinkedHashSet<>();

  /** The tickets that belong to the stream, by the ids of their lock calls. */
  final Map<Long, Ticket> attached = new HashMap<>();

  /** The time in which the client could run, as far as it was waiting for a server. */
  long runTime;

  /** Set while a slow lookup keeps the session from a server. Any thread may read it. */
  volatile UnavailableException lookupDelay;

  /** The part of the run time with such a delay. */
  private long lookupTime;

  boolean isWelcomed;

  /** From the welcome. */
  int ticketsMax = Integer.MAX_VALUE;

  /** Why renewals fail, for the message of a loss. */
  String problem = NO_RESPONSE;

  private final Outbox outbox;
  private final Leases leases;
  private final Queue<Runnable> notifications;
  private final RequestIds ids = new RequestIds();
  private final long timeout;

  Requests(Outbox outbox, Leases leases, Queue<Runnable> notifications, long timeout) {
    this.outbox = outbox;
    this.leases = leases;
    this.notifications = notifications;
    this.timeout = timeout;
  }

  void addRunTime(long nanos) {
    runTime += nanos;
    if (lookupDelay != null) {
      lookupTime += nanos;
    }
  }

  boolean hasRoom() {
    return tickets.size() < ticketsMax;
  }

  boolean isStreamFull() {
    return attached.size() >= ticketsMax;
  }

  /** Starts a request that no server knows. */
  void lock(Ticket ticket) {
    register(ticket);
    if (isWelcomed) {
      outbox.add(Call.lock(ticket, outbox.nestedBytesMax));
    }
  }

  /** Like {@link #lock}, but the caller adds the call to the outbox. */
  void register(Ticket ticket) {
    tickets.add(ticket);
    ticket.requestId = ids.next();
    ticket.mayExist = false;
    ticket.unservedSince = isWelcomed ? Clock.NEVER : runTime;
    ticket.lookupTimeBefore = lookupTime;
  }

  /**
   * Releases a lock, or cancels a request. From now on, only the response tells whether the lock
   * was lost. The outcome can be null.
   */
  void unlock(Ticket ticket, Outcome outcome, long now) {
    if (ticket.isWanted() && !ticket.mayExist) {
      endUnlock(ticket, null);
    } else if (ticket.isWanted()) {
      UnlockRequest.Builder request = ticket.unlockRequest();
      if (outcome != null) {
        request.setOutcome(outcome);
      }
      Call call = new Call(Kind.UNLOCK, request.build(), ticket, null);
      call.started = now;
      ticket.phase = Phase.UNLOCKING;
      leases.remove(ticket);
      add(call);
    }
  }

  /**
   * Without {@code ttl}, the lease keeps its length. {@code done} gets no error if the lock ends
   * before the response.
   */
  void extend(Ticket ticket, Duration ttl, Call.Done done) {
    ticket.hasNewTtl |= ttl != null;
    add(new Call(Kind.RENEW, Messages.renewItem(ticket.key, ticket.token, ttl), ticket, done));
  }

  void detach(Ticket ticket) {
    if (ticket.callId == 0) {
      remove(ticket);
    } else {
      ticket.phase = Phase.DETACHED;
      leases.exclude(ticket);
    }
  }

  /** Repeats a unary call until a server answers. */
  void call(Message request, Call.Done done) {
    add(new Call(Kind.UNARY, request, null, done));
  }

  /** Fails the calls that are left. */
  void close(TicketlockException error) {
    while (outbox.nextRetry() < Clock.NEVER) {
      answer(outbox.takeRetry(), null, error);
    }
    outbox.takeAll().forEach(call -> answer(call, null, error));
    outbox.takeFinishing().forEach(call -> answer(call, null, error));
    for (Ticket ticket : List.copyOf(tickets)) {
      if (ticket.phase == Phase.UNLOCKING) {
        endUnlock(ticket, error);
      }
    }
  }

  private void add(Call call) {
    call.unservedSince = isWelcomed ? Clock.NEVER : runTime;
    outbox.add(call);
  }

  /** See {@link Outbox.Admission}. */
  boolean admit(Call call, long id, long now) {
    if (isDropped(call)) {
      return false;
    }
    if (call.kind != Kind.LOCK) {
      return true;
    }
    Ticket ticket = call.ticket;
    if (ticket.coordinator != null && !ticket.coordinator.admit(call, now)) {
      return false;
    }
    if (!ticket.mayExist && isStreamFull()) {
      remove(ticket);
      notifications.add(ticket.observer::onOverflow);
      return false;
    }
    if (ticket.phase == Phase.HELD || (ticket.wasInQueue && ticket.dependsOnArrival())) {
      call.body =
          ((LockRequest) call.body)
              .toBuilder()
                  .setAttach(Attach.newBuilder().setMode(AttachMode.ATTACH_MODE_ONLY))
                  .build();
    }
    if (ticket.phase != Phase.HELD && Messages.nanos(ticket.terms.getWaitTimeout()) > 0) {
      Duration left = Duration.ofNanos(Math.max(WAIT_MIN_NANOS, ticket.waitEnd - now));
      call.body =
          ((LockRequest) call.body).toBuilder().setWaitTimeout(Messages.toProto(left)).build();
    }
    // The outbox counts this attempt. So the number is 1 if, and only if, no server can know the
    // request yet.
    call.attempts = ticket.mayExist ? 1 : 0;
    attached.put(id, ticket);
    ticket.callId = id;
    ticket.mayExist = true;
    ticket.unanswered.reset();
    return true;
  }

  void renew(Ticket ticket) {
    RenewItem item = Messages.renewItem(ticket.key, ticket.token, null);
    ticket.isRenewing = true;
    outbox.add(new Call(Kind.RENEW, item, ticket, null));
  }

  /** Ends a call if its ticket has no more use for it. */
  boolean isDropped(Call call) {
    boolean isObsolete = call.isObsolete();
    if (isObsolete) {
      answer(call, null, null);
    }
    return isObsolete;
  }

  /**
   * Handles a failed attempt. After the timeout, the caller gets the error, and only an unlock
   * continues.
   */
  boolean keepsTrying(Call call, TicketlockException error) {
    if (isDropped(call)) {
      return false;
    }
    if (call.unservedSince == Clock.NEVER) {
      call.unservedSince = runTime;
    } else if (runTime - call.unservedSince >= timeout) {
      if (call.done != null) {
        answer(call, null, error);
        return false;
      }
      call.unservedSince = runTime;
      notifications.add(call.ticket.observer::onUnlockOverdue);
    }
    return true;
  }

  /** Tells the caller that the stream has not answered in time. Only an unlock continues. */
  void reportOverdue(Call call, TicketlockException error) {
    if (call.done != null) {
      answer(call, null, error);
      call.done = null;
    } else if (call.kind == Kind.UNLOCK) {
      notifications.add(call.ticket.observer::onUnlockOverdue);
    }
  }

  /** Handles an error after which a repetition would not help. */
  void failCall(Call call, TicketlockException error) {
    if (call.done != null || call.isObsolete()) {
      answer(call, null, error);
    } else if (call.ticket.phase == Phase.UNLOCKING && ((UnlockRequest) call.body).hasOutcome()) {
      // The lock must not stay held because of a note that is too long.
      call.body = ((UnlockRequest) call.body).toBuilder().clearOutcome().build();
      call.refusal = error;
      outbox.add(call);
    } else {
      detach(call.ticket);
      notifications.add(() -> call.ticket.observer.onUnlocked(error));
    }
  }

  boolean isOutOfPatience(Ticket ticket, long now) {
    if (ticket.unservedSince == Clock.NEVER) {
      ticket.unservedSince = runTime;
      ticket.lookupTimeBefore = lookupTime;
      return false;
    }
    long unserved = runTime - ticket.unservedSince;
    if (unserved >= timeout) {
      return true;
    }

    if (hasTimeForLookups(ticket)) {
      unserved -= lookupTime - ticket.lookupTimeBefore;
    }
    boolean isOver = now - EXTRA_NANOS >= ticket.waitEnd && unserved >= EXTRA_NANOS;
    return isOver || !ticket.wasServed && unserved >= CONNECT_NANOS;
  }

  boolean hasTimeForLookups(Ticket ticket) {
    return runTime - ticket.unservedSince < LOOKUPS_NANOS;
  }

  void failRequest(Ticket ticket, TicketlockException error, long now) {
    notifications.add(() -> ticket.observer.onAnswer(error));
    if (ticket.mayExist) {
      unlock(ticket, null, now);
    } else {
      remove(ticket);
    }
  }

  /** Handles the end of a lock on the server. */
  void lose(Ticket ticket, LockLostException error) {
    if (ticket.phase == Phase.HELD) {
      remove(ticket);
      notifications.add(() -> ticket.observer.onLost(error));
    } else if (ticket.phase == Phase.UNLOCKING) {
      endUnlock(ticket, error);
    } else if (!ticket.isWanted()) {
      remove(ticket);
    } else {
      endRequest(ticket, error);
    }
  }

  void loseOrQueueAgain(Ticket ticket, LockLostException error, long now) {
    if (!ticket.hasMissedGrant(error.reason(), now)) {
      lose(ticket, error);
    } else if (ticket.dependsOnArrival()) {
      endRequest(
          ticket,
          new NotAcquiredException(
              "NOT_ACKED",
              "lock "
                  + ticket.key
                  + " was not acquired: this process was stalled when the lock was granted"));
    } else {
      queueAgain(ticket);
    }
  }

  /** Replaces a request that has missed its turn. */
  void queueAgain(Ticket ticket) {
    ticket.hasQueuedAgain = true;
    startAgain(ticket);
  }

  /** Makes the request with a new id. Its wait ends at the same time as before. */
  void startAgain(Ticket ticket) {
    leaveStream(ticket);
    ticket.forgetGrant();
    ticket.wasFree = false;
    ticket.expiryReason = "EXPIRED";
    ticket.deadline = 0;
    lock(ticket);
  }

  /**
   * Moves what a server may know of a request to a new ticket, which can be cancelled without the
   * caller noticing. The old ticket then waits as if it had not been sent.
   */
  Ticket splitOff(Ticket ticket, Ticket.Observer observer) {
    Ticket sent = new Ticket(observer, ticket.key, ticket.terms, ticket.autoRenew, ticket.waitEnd);
    sent.requestId = ticket.requestId;
    sent.mayExist = true;
    sent.callId = ticket.callId;
    tickets.add(sent);
    attached.replace(sent.callId, sent);

    ticket.leaveStream();
    ticket.forgetGrant();
    ticket.mayExist = false;
    ticket.unanswered.reset();
    return sent;
  }

  /** Handles the end of a lease in the client, which a {@link Margin} makes earlier. */
  void giveUp(Ticket ticket) {
    LockLostException error = ticket.loss(ticket.expiryReason, expiryCause(ticket));
    UnlockRequest.Builder request = ticket.unlockRequest().setAbandoned(true);
    if (Messages.nanos(ticket.terms.getLockDelay()) > 0) {
      // Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse
      // this outcome.
      request.setOutcome(Outcome.newBuilder().setStatus(OutcomeStatus.OUTCOME_STATUS_LOST));
    }
    ticket.phase = Phase.GIVEN_UP;
    leases.exclude(ticket);
    outbox.addLater(new Call(Kind.UNLOCK, request.build(), ticket, null), ticket.leaseEnd);
    notifications.add(() -> ticket.observer.onLost(error));
  }

  private String expiryCause(Ticket ticket) {
    if (ticket.expiryReason.equals("MAX_HOLD")) {
      return "was lost: its maximum hold time was reached";
    }
    if (!ticket.autoRenew) {
      return "was lost: the lease expired, and automatic renewal is off";
    }
    return ticket.hasStalled()
        ? "was lost: the lease could not be renewed in time"
        : "was lost: the lease could not be renewed in time: " + problem;
  }

  void answer(Call call, Message response, TicketlockException error) {
    Call.Done done = call.done;
    if (done != null) {
      notifications.add(() -> done.accept(response, error));
    }
  }

  void endRequest(Ticket ticket, TicketlockException error) {
    remove(ticket);
    notifications.add(() -> ticket.observer.onAnswer(error));
  }

  void leaveOut(Ticket ticket, boolean isFallback) {
    remove(ticket);
    notifications.add(() -> ticket.observer.onLeftOut(isFallback));
  }

  void endUnlock(Ticket ticket, TicketlockException error) {
    remove(ticket);
    notifications.add(() -> ticket.observer.onUnlocked(error));
  }

  /** Takes a ticket off the stream. Further events of its lock call are ignored. */
  void leaveStream(Ticket ticket) {
    attached.remove(ticket.callId);
    ticket.leaveStream();
  }

  void remove(Ticket ticket) {
    leaveStream(ticket);
    ticket.phase = Phase.ENDED;
    tickets.remove(ticket);
    leases.remove(ticket);
  }
}
