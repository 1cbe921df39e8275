package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.Call.Kind;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.Attach;
import io.ticketlock.v1.AttachMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.Outcome;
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
 * The part of a {@link Session} that manages the lifecycle of tickets and calls, and times them out
 * when no server is available.
 */
final class Requests {
  static final long RETRY_NANOS = TimeUnit.MILLISECONDS.toNanos(200);
  static final String NO_RESPONSE = "no server responded in time";

  /**
   * For this long after a request is left without a server, slow DNS resolution counts only against
   * the client's timeout, not against {@link #CONNECT_NANOS} or {@link #EXTRA_NANOS}. This allows
   * for two lookups of 5 s: one for a standby and one for the active server.
   */
  private static final long LOOKUPS_NANOS = TimeUnit.SECONDS.toNanos(12);

  /** How long a request may wait for its first response while no server is available. */
  private static final long CONNECT_NANOS = TimeUnit.SECONDS.toNanos(5);

  /**
   * If no server is available, a request with a wait timeout fails this long after that timeout.
   * This leaves time to try a second server.
   */
  private static final long EXTRA_NANOS = TimeUnit.SECONDS.toNanos(3);

  /**
   * The minimum wait timeout to send for a request that is allowed to wait. With a timeout of 0,
   * the server would reject the request with a different reason.
   */
  private static final long WAIT_MIN_NANOS = TimeUnit.MILLISECONDS.toNanos(1);

  /** All of the session's tickets, in request order. */
  final Set<Ticket> tickets = new LinkedHashSet<>();

  /** The tickets attached to the current stream, by the ID of their lock call. */
  final Map<Long, Ticket> attached = new HashMap<>();

  /**
   * The clock that measures how long the client has waited for a server, in nanoseconds. It
   * excludes client stalls, so that they cannot cause a timeout. See {@link Session#runTime}.
   */
  long runTime;

  /**
   * The error to report while slow DNS resolution keeps the session from connecting, or null. Any
   * thread may read it.
   */
  volatile UnavailableException lookupDelay;

  /** The part of {@link #runTime} during which {@link #lookupDelay} was set. */
  private long lookupTime;

  boolean isWelcomed;

  /** The maximum number of tickets per session, from the server's {@code Welcome}. */
  int ticketsMax = Integer.MAX_VALUE;

  /** Why renewals are failing. Included in the error message if a lock is lost. */
  volatile String problem = NO_RESPONSE;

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

  /**
   * Starts a lock request under a new request ID. Without a stream, it is sent after the next
   * {@code Welcome}.
   */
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
   * Releases a lock or cancels a request. The lease is no longer tracked, so only the server's
   * response can still report the lock as lost. {@code outcome} may be null.
   */
  void unlock(Ticket ticket, Outcome outcome, long now) {
    if (ticket.isWanted() && !ticket.mayExist) {
      endUnlock(ticket, null);
    } else if (ticket.isWanted()) {
      UnlockRequest.Builder request = ticket.unlockRequest();
      if (outcome != null) {
        request.setOutcome(outcome);
      }
      request.setMaxHoldReached(ticket.stopReason.equals("MAX_HOLD"));
      if (ticket.stopReason.equals("REVOKED")) {
        request.setStoppedByRevoke(true);
      }
      Call call = new Call(Kind.UNLOCK, request.build(), ticket, null);
      call.started = now;
      ticket.phase = Phase.UNLOCKING;
      leases.remove(ticket);
      add(call);
    }
  }

  /**
   * Renews a lock at the application's request. A null {@code ttl} keeps the lease duration. If the
   * lock is released or lost before the response, {@code done} is called without an error.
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

  /** Makes a unary call, retrying until a server answers or the timeout expires. */
  void call(Message request, Call.Done done) {
    add(new Call(Kind.UNARY, request, null, done));
  }

  /** Fails all outstanding calls. */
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
      notifications.add(ticket.recipient::onOverflow);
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
    // The outbox increments the count for this attempt. The result is 1 if and only if no server
    // can have seen the request before.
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

  /** If the call is obsolete, completes it without an error and returns true. */
  boolean isDropped(Call call) {
    boolean isObsolete = call.isObsolete();
    if (isObsolete) {
      answer(call, null, null);
    }
    return isObsolete;
  }

  /**
   * Handles a failed attempt, and returns true if the call should be retried. Once the timeout
   * expires, the caller gets an error and only an unlock keeps retrying.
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
      notifications.add(call.ticket.recipient::onUnlockOverdue);
    }
    return true;
  }

  /**
   * Reports a timeout to the caller of a call that the server has not answered. An unlock stays
   * pending regardless.
   */
  void reportOverdue(Call call, TicketlockException error) {
    if (call.done != null) {
      answer(call, null, error);
      call.done = null;
    } else if (call.kind == Kind.UNLOCK) {
      notifications.add(call.ticket.recipient::onUnlockOverdue);
    }
  }

  /** Handles a non-retryable error for a call. */
  void failCall(Call call, TicketlockException error) {
    if (call.done != null || call.isObsolete()) {
      answer(call, null, error);
    } else if (call.ticket.phase == Phase.UNLOCKING && ((UnlockRequest) call.body).hasOutcome()) {
      // Retry without the outcome, so that an oversized note cannot keep the lock held.
      call.body = ((UnlockRequest) call.body).toBuilder().clearOutcome().build();
      call.refusal = error;
      outbox.add(call);
    } else {
      detach(call.ticket);
      notifications.add(() -> call.ticket.recipient.onUnlocked(error));
    }
  }

  boolean hasTimedOut(Ticket ticket, long now) {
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
    notifications.add(() -> ticket.recipient.onAnswer(error));
    if (ticket.mayExist) {
      unlock(ticket, null, now);
    } else {
      remove(ticket);
    }
  }

  /**
   * Handles a lock that no longer exists on the server, notifying the recipient according to the
   * ticket's phase.
   */
  void lose(Ticket ticket, LockLostException error) {
    if (ticket.phase == Phase.HELD) {
      remove(ticket);
      notifications.add(() -> ticket.recipient.onLost(error));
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

  /** Requeues a request that missed its turn. */
  void queueAgain(Ticket ticket) {
    ticket.hasQueuedAgain = true;
    startAgain(ticket);
  }

  /** Resends the request under a new request ID, with the original wait deadline. */
  void startAgain(Ticket ticket) {
    leaveStream(ticket);
    ticket.forgetGrant();
    ticket.wasFree = false;
    ticket.expiryReason = "EXPIRED";
    ticket.deadline = 0;
    lock(ticket);
  }

  /**
   * Moves the request ID and the lock call, which a server may have seen, to a new ticket and
   * returns it. The new ticket can be cancelled without the caller noticing, while the original
   * keeps waiting as if it had never been sent.
   */
  Ticket splitOff(Ticket ticket, Ticket.Recipient recipient) {
    Ticket sent = new Ticket(recipient, ticket.key, ticket.terms, ticket.autoRenew, ticket.waitEnd);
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

  /**
   * Gives up a lock whose lease has expired on the client's clock or reached its {@link Margin}.
   * Reports the loss now, and schedules an unlock for the end of the lease.
   */
  void giveUp(Ticket ticket) {
    LockLostException error = ticket.expiry(problem, ticket.stall);
    UnlockRequest.Builder request = ticket.unlockRequest().setAbandoned(true);
    ticket.phase = Phase.GIVEN_UP;
    leases.exclude(ticket);
    outbox.addLater(new Call(Kind.UNLOCK, request.build(), ticket, null), ticket.leaseEnd);
    notifications.add(() -> ticket.recipient.onLost(error));
  }

  void answer(Call call, Message response, TicketlockException error) {
    Call.Done done = call.done;
    if (done != null) {
      notifications.add(() -> done.accept(response, error));
    }
  }

  void endRequest(Ticket ticket, TicketlockException error) {
    remove(ticket);
    notifications.add(() -> ticket.recipient.onAnswer(error));
  }

  void leaveOut(Ticket ticket, boolean isFallback) {
    remove(ticket);
    notifications.add(() -> ticket.recipient.onLeftOut(isFallback));
  }

  void endUnlock(Ticket ticket, TicketlockException error) {
    remove(ticket);
    notifications.add(() -> ticket.recipient.onUnlocked(error));
  }

  /** Removes a ticket from the stream. Later events for its lock call are ignored. */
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
