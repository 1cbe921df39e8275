package io.ticketlock;

import io.ticketlock.Call.Kind;
import io.ticketlock.Ticket.Phase;
import java.util.List;
import java.util.concurrent.TimeUnit;

/**
 * The part of a {@link Session} that keeps the time limits while the disk of the server hangs. Such
 * a server still answers renewals, so the stream does not fail.
 *
 * <p>Each search reads the {@link Stopwatch} of everything for which the server owes an answer. A
 * call that still waits in the client is only owed one if the server answers no other calls either.
 */
final class Watchdog {
  /** The minimum time between two searches. */
  private static final long SEARCH_NANOS = TimeUnit.MILLISECONDS.toNanos(500);

  /** The server has at least this time, so that a short timeout fails no call of a healthy one. */
  private static final long ANSWER_NANOS = TimeUnit.SECONDS.toNanos(5);

  /** The last search has found a request whose wait is over, so further ones have to follow. */
  boolean hasLateRequest;

  private final Requests requests;
  private final Outbox outbox;
  private final long callTimeout;
  private long searchAt;

  /** Since the last search, the server has answered a call that needs its disk. */
  private boolean isDiskWorking;

  Watchdog(Requests requests, Outbox outbox, long timeout) {
    this.requests = requests;
    this.outbox = outbox;
    callTimeout = Math.max(timeout, ANSWER_NANOS);
  }

  void onAnswered(Kind kind) {
    if (kind != Kind.RENEW) {
      isDiskWorking = true;
    }
  }

  void tick(long now) {
    if (now < searchAt) {
      return;
    }
    searchAt = now + SEARCH_NANOS;
    hasLateRequest = false;
    if (requests.isWelcomed) {
      searchRequests(now);
      searchCalls();
      isDiskWorking = false;
    } else if (requests.lookupDelay != null) {
      searchUnserved(now);
    }
  }

  /** The time for lookups can end in the middle of an attempt to connect. */
  private void searchUnserved(long now) {
    for (Ticket ticket : List.copyOf(requests.tickets)) {
      if (ticket.phase == Phase.WAITING
          && !requests.hasTimeForLookups(ticket)
          && requests.isOutOfPatience(ticket, now)) {
        requests.failRequest(ticket, requests.lookupDelay, now);
      }
    }
  }

  /** The server owes a request its answer from the end of its wait timeout on. */
  private void searchRequests(long now) {
    for (Ticket ticket : List.copyOf(requests.tickets)) {
      if (!ticket.isWanted() || ticket.phase == Phase.HELD || now < ticket.waitEnd) {
        continue;
      }
      hasLateRequest = true;
      boolean isSent =
          ticket.callId != 0 || ticket.coordinator != null && ticket.coordinator.isSent();
      if (!isSent && isDiskWorking) {
        ticket.unanswered.reset();
      }
      if (ticket.unanswered.read(requests.runTime) >= ANSWER_NANOS) {
        requests.failRequest(ticket, noResponse(), now);
      }
    }
  }

  private void searchCalls() {
    outbox.sent().forEach(this::checkCall);
    for (Call call : outbox.unsent()) {
      if (isDiskWorking) {
        call.unanswered.reset();
      }
      checkCall(call);
    }
    outbox.dropObsoleteUnary();
  }

  private void checkCall(Call call) {
    if (call.unanswered.read(requests.runTime) >= callTimeout) {
      call.unanswered.reset();
      requests.reportOverdue(call, noResponse());
    }
  }

  private static UnavailableException noResponse() {
    return new UnavailableException("DEADLINE_EXCEEDED", "the server is not responding");
  }
}
