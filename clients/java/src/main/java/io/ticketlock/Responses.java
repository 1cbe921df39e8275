package io.ticketlock;

import com.google.protobuf.Message;
import io.ticketlock.Call.Kind;
import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.Granted;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.RenewResult;
import io.ticketlock.v1.RenewStatus;
import io.ticketlock.v1.RevokeRequested;
import io.ticketlock.v1.SessionEvent;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.Queue;
import java.util.concurrent.ThreadLocalRandom;

/** The part of a {@link Session} that applies the server's events to tickets and calls. */
final class Responses {
  /** The error that requires a new stream, or null. */
  TicketlockException failure;

  private final Requests requests;
  private final Outbox outbox;
  private final Leases leases;
  private final Watchdog watchdog;
  private final Queue<Runnable> notifications;

  Responses(
      Requests requests,
      Outbox outbox,
      Leases leases,
      Watchdog watchdog,
      Queue<Runnable> notifications) {
    this.requests = requests;
    this.outbox = outbox;
    this.leases = leases;
    this.watchdog = watchdog;
    this.notifications = notifications;
  }

  void onEvent(SessionEvent event, long now) {
    if (event.getEventCase() == SessionEvent.EventCase.EVENT_NOT_SET) {
      return;
    }
    Call call = outbox.takeAnswered(event.getId());
    if (call != null) {
      watchdog.onAnswered(call.kind);
    }
    Ticket ticket = requests.attached.get(event.getId());
    if (ticket != null && ticket.coordinator != null && ticket.isWanted()) {
      ticket.coordinator.onEvent(ticket, call, event, now);
    } else if (ticket != null) {
      onLockEvent(ticket, call, event, now);
    } else if (call != null && call.kind != Kind.KEEPALIVE) {
      onResponse(call, event, now);
    }
  }

  void onUnaryResult(long id, Message response, TicketlockException error, long now) {
    Call call = outbox.takeAnsweredUnary(id);
    watchdog.onAnswered(Kind.UNARY);
    if (call == null) {
      return;
    }
    if (error == null) {
      requests.answer(call, response, null);
    } else {
      onCallError(call, error, now);
    }
  }

  /**
   * Handles an event for a ticket's lock call. {@code call} is non-null only for the first event of
   * that call.
   */
  void onLockEvent(Ticket ticket, Call call, SessionEvent event, long now) {
    switch (event.getEventCase()) {
      case UNLOCKED, LOST, REFUSED, ERROR -> {
        requests.leaveStream(ticket);
        if (ticket.phase != Phase.UNLOCKING) {
          onLastEvent(ticket, call, event, now);
        } else if (event.hasLost()) {
          ticket.lossDuringUnlock = ticket.loss(event.getLost());
        } else if (event.hasRefused()) {
          ticket.lossDuringUnlock = ticket.forgotten();
        }
      }
      default -> {
        if (ticket.isWanted()) {
          onProgress(ticket, call, event, now);
        }
      }
    }
  }

  private void onProgress(Ticket ticket, Call call, SessionEvent event, long now) {
    markServed(ticket);
    ticket.wasInQueue = true;
    switch (event.getEventCase()) {
      case GRANTED -> onGranted(ticket, call, event, now);
      case QUEUED -> {
        ticket.hasResumedWait |= call != null && call.attempts > 1;
        if (event.getQueued().hasHolder()) {
          ticket.blocker = event.getQueued().getHolder();
        }
        WaitStatus status = new WaitStatus(event.getQueued(), event.getWaitDetails());
        notifications.add(() -> ticket.recipient.onQueued(status));
      }
      case CONTENDED ->
          notifications.add(() -> ticket.recipient.onContended(event.getContended().getWaiters()));
      case REVOKE_REQUESTED -> {
        RevokeRequested asked = event.getRevokeRequested();
        String problem = asked.getBy() + " requested its release: " + asked.getReason();
        ticket.margin.addLimit(now, Messages.nanos(asked.getTimeLeft()), "REVOKED", problem);
        if (ticket.phase == Phase.HELD) {
          leases.planExpiryScan(ticket, now);
        }
        ReleaseRequest request =
            new ReleaseRequest(
                asked.getBy(), asked.getReason(), Messages.fromProto(asked.getTimeLeft()));
        notifications.add(() -> ticket.recipient.onReleaseRequested(request));
      }
      default -> {}
    }
  }

  private void onGranted(Ticket ticket, Call call, SessionEvent event, long now) {
    Granted granted = event.getGranted();
    long length = Messages.nanos(granted.getTtl());
    ticket.grantedAsOf = event.getAsOf();
    if (!ticket.hasNewTtl) {
      ticket.lease = length;
    }
    if (ticket.phase == Phase.HELD) {
      // The request was resent to resume a held lock, which also renews the lease.
      if (call != null && ticket.autoRenew) {
        leases.confirm(ticket, call.sent, length, now);
        leases.planRound(ticket, now);
      }
      return;
    }
    ticket.phase = Phase.GRANTED;
    ticket.token = granted.getFencingToken();
    ticket.margin.clearLimits();
    if (granted.hasMaxHoldLeft()) {
      long left = Messages.nanos(granted.getMaxHoldLeft());
      ticket.margin.addLimit(now, left, "MAX_HOLD", "its maximum hold time is almost over");
    }
    ticket.lowestValid = granted.getLowestValid();
    ticket.previousOutcome = granted.getPreviousOutcome();
    ticket.slot = granted.hasSlot() ? OptionalInt.of(granted.getSlot()) : OptionalInt.empty();
    ticket.members = List.copyOf(granted.getMembersList());
    // A grant needs no acknowledgment only if it is final, or the immediate response to the first
    // attempt.
    if (event.getIsFinalGrant()) {
      leases.confirmFinalGrant(ticket, outbox.sentAt(event.getAsOf()), length, now);
    } else if (call != null && call.attempts == 1) {
      ticket.wasFree = true;
      leases.confirm(ticket, call.sent, length, now);
    }
    handOver(ticket, now);
  }

  /**
   * Gives a granted lock to the caller if its lease is confirmed and not yet due for a last-chance
   * renewal. Otherwise, sends a renewal first, which also acknowledges the grant.
   */
  private void handOver(Ticket ticket, long now) {
    if (ticket.margin.checkAt() <= now) {
      requests.renew(ticket);
      return;
    }
    ticket.phase = Phase.HELD;
    ticket.enclosing = List.of();
    leases.add(ticket);
    leases.planRound(ticket, now);
    notifications.add(() -> ticket.recipient.onAnswer(null));
  }

  private void onLastEvent(Ticket ticket, Call call, SessionEvent event, long now) {
    if (event.hasError() && ticket.isWanted()) {
      onLockError(ticket, call != null && call.attempts == 1, error(event), now);
    } else if (event.hasLost()) {
      requests.loseOrQueueAgain(ticket, ticket.loss(event.getLost()), now);
    } else if (event.hasUnlocked()) {
      requests.lose(ticket, ticket.unlockedByOther());
    } else if (ticket.wasSkipped(event.getRefused())) {
      requests.queueAgain(ticket);
    } else if (ticket.phase == Phase.WAITING) {
      requests.endRequest(ticket, ticket.refusal(event.getRefused()));
    } else if (!event.hasError() || ticket.phase != Phase.GIVEN_UP) {
      String problem = "was lost: the lock was no longer held when the client reconnected";
      requests.lose(ticket, ticket.forgotten("EXPIRED", problem));
    }
  }

  private void onLockError(Ticket ticket, boolean wasNew, TicketlockException error, long now) {
    boolean isUnavailable = error instanceof UnavailableException;
    ticket.forgetGrant();
    // In these cases, no server has the request. For WRONG_PARTITION, that is because a key only
    // moves to another partition when it has no tickets.
    if (wasNew && !isUnavailable
        || error.reason().equals("WRONG_PARTITION") && ticket.phase == Phase.WAITING) {
      ticket.mayExist = false;
    }
    long delay = Requests.RETRY_NANOS;
    if (ticket.phase == Phase.HELD) {
      // The lease is still valid, whatever the error, so keep the lock and retry.
      requests.problem = error.getMessage();
      leases.planRetry(ticket, now);
    } else {
      delay = retryDelay(ticket, error, now);
    }
    if (delay == Clock.NEVER) {
      requests.failRequest(ticket, error, now);
    } else {
      ticket.isDelayed = true;
      outbox.addLater(Call.lock(ticket, outbox.nestedBytesMax), now + delay);
    }
  }

  /**
   * Records an error for a lock request and returns the delay before its retry, or {@link
   * Clock#NEVER} if the request must fail.
   */
  long retryDelay(Ticket ticket, TicketlockException error, long now) {
    if (error instanceof UnavailableException) {
      return requests.hasTimedOut(ticket, now) ? Clock.NEVER : Requests.RETRY_NANOS;
    }
    markServed(ticket);
    long delay = requestedDelay(error);
    return Clock.after(now, delay) >= ticket.waitEnd ? Clock.NEVER : delay;
  }

  private void onResponse(Call call, SessionEvent event, long now) {
    if (call.kind == Kind.RENEW && call.done == null) {
      call.ticket.isRenewing = false;
    }
    if (requests.isDropped(call)) {
      return;
    }
    if (event.hasError()) {
      onCallError(call, error(event), now);
    } else if (event.hasUnlock()) {
      requests.endUnlock(
          call.ticket,
          call.refusal == null ? call.ticket.unlockResult(call, event.getUnlock()) : call.refusal);
    } else if (event.hasRenew()) {
      onRenewed(call.ticket, call, event.getRenew(), now);
    }
  }

  private void onRenewed(Ticket ticket, Call call, RenewResult result, long now) {
    RenewItem item = (RenewItem) call.body;
    if (result.getStatus() == RenewStatus.RENEW_STATUS_INVALID_TTL) {
      requests.answer(call, null, TicketlockException.invalidTtl(item));
      return;
    }
    if (result.getStatus() == RenewStatus.RENEW_STATUS_RENEWED) {
      if (item.hasTtl()) {
        ticket.ttl = Messages.nanos(item.getTtl());
        ticket.lease = ticket.ttl;
      }
      leases.confirm(ticket, call.sent, Messages.nanos(result.getTtl()), now);
      if (ticket.phase == Phase.GRANTED) {
        handOver(ticket, now);
      } else if (call.done != null) {
        leases.planRound(ticket, now);
      }
    } else {
      // If the lock was lost for a reason other than expiry, an earlier event has reported that.
      requests.loseOrQueueAgain(ticket, ticket.loss(ticket.expiryReason), now);
    }
    requests.answer(call, null, null);
  }

  private void onCallError(Call call, TicketlockException error, long now) {
    if (call.kind == Kind.UNLOCK && call.ticket.coordinator != null) {
      call.ticket.coordinator.onCancelError(error, now);
    }

    boolean isUnavailable = error instanceof UnavailableException;
    if (call.kind == Kind.RENEW && call.done == null) {
      requests.problem = error.getMessage();
      if (call.ticket.phase == Phase.HELD) {
        leases.planRetry(call.ticket, now);
      } else if ((isUnavailable || error.retryAfter().isPresent())
          && !requests.hasTimedOut(call.ticket, now)) {
        outbox.addLater(call, now + Requests.RETRY_NANOS);
      } else {
        requests.failRequest(call.ticket, error, now);
      }
    } else if (!isUnavailable && (call.kind == Kind.UNARY || error.retryAfter().isEmpty())) {
      requests.failCall(call, error);
    } else if (requests.keepsTrying(call, error)) {
      if (call.kind == Kind.UNLOCK) {
        leases.exclude(call.ticket);
      }
      outbox.addLater(call, now + Requests.RETRY_NANOS);
    }
  }

  /**
   * Returns the retry delay that the server requested, plus jitter, or {@link Clock#NEVER} if it
   * requested no retry.
   */
  private static long requestedDelay(TicketlockException error) {
    Optional<Duration> retryAfter = error.retryAfter();
    if (retryAfter.isEmpty()) {
      return Clock.NEVER;
    }
    // Jitter keeps clients from retrying at the same time. The cast saturates instead of
    // overflowing.
    double factor = ThreadLocalRandom.current().nextDouble(1, 1.5);
    return (long) (Clock.nanos(retryAfter.get()) * factor);
  }

  private static void markServed(Ticket ticket) {
    ticket.wasServed = true;
    ticket.unservedSince = Clock.NEVER;
  }

  private TicketlockException error(SessionEvent event) {
    TicketlockException error = TicketlockException.fromSession(event.getError());
    if (error.reason().equals("NOT_ACTIVE")) {
      failure = error;
    }
    return error;
  }
}
