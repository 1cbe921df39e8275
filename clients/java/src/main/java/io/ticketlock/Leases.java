package io.ticketlock;

import io.ticketlock.v1.HeartbeatDone;
import io.ticketlock.v1.ShorterLease;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/**
 * The part of a {@link Session} that tracks when locks must be renewed and when they expire. All
 * locks are renewed together, in rounds. Only renewal rounds and expiry scans iterate over all
 * locks.
 */
final class Leases {

  /** The minimum interval between renewal rounds, and between expiry scans. */
  private static final long INTERVAL_MIN_NANOS = TimeUnit.MILLISECONDS.toNanos(50);

  /** The maximum interval between renewal rounds. The server sets it in its welcome. */
  long interval = TimeUnit.SECONDS.toNanos(10);

  long roundAt = Clock.NEVER;
  long expiryAt = Clock.NEVER;
  private final Set<Ticket> held = new HashSet<>();

  /** Locks that a heartbeat must not renew. */
  private final Set<Ticket> excluded = new HashSet<>();

  /** Client and server clocks may drift by 1%, so the client relies on only 98% of a lease. */
  static long certainPart(long length) {
    return length - length / 50;
  }

  void add(Ticket ticket) {
    held.add(ticket);
    expiryAt = Math.min(expiryAt, ticket.margin.checkAt());
    if (!ticket.autoRenew) {
      excluded.add(ticket);
    }
  }

  /**
   * Schedules an expiry scan for a held lock whose {@link Margin} has changed, and tells its
   * recipient.
   */
  void planExpiryScan(Ticket ticket, long now) {
    expiryAt = Math.min(expiryAt, Math.max(ticket.margin.checkAt(), now + INTERVAL_MIN_NANOS));
    ticket.recipient.onTimesChanged();
  }

  /** Stops renewing a lock so that it expires, even though it may still be on the stream. */
  void exclude(Ticket ticket) {
    held.remove(ticket);
    excluded.add(ticket);
  }

  void remove(Ticket ticket) {
    held.remove(ticket);
    excluded.remove(ticket);
  }

  /** Records a confirmed lease, measured from {@code sent}. */
  void confirm(Ticket ticket, long sent, long length, long now) {
    long deadline = Clock.after(sent, certainPart(length));
    ticket.margin.onConfirmed(length, deadline > ticket.deadline);
    ticket.deadline = Math.max(ticket.deadline, deadline);
    ticket.leaseEnd = Math.max(ticket.leaseEnd, Clock.after(now, length));
    if (ticket.phase == Ticket.Phase.HELD) {
      // The margin depends on the lease length, so the next check may be due earlier.
      planExpiryScan(ticket, now);
    }
    if (sent >= ticket.stallEnd) {
      ticket.stall = 0;
    }
    if (length < certainPart(ticket.ttl) && ticket.terms.hasMaxHold()) {
      ticket.expiryReason = "MAX_HOLD";
    }
  }

  /**
   * Records the lease of a final grant, unless the caller could start with too little of it left.
   * That is the case if the lease's start is unknown, its renewal is already due, or automatic
   * renewal is off.
   */
  void confirmFinalGrant(Ticket ticket, long sent, long length, long now) {
    long delay = renewalDelay(ticket, length);
    if (sent != Clock.NEVER && now - sent < delay && ticket.autoRenew) {
      confirm(ticket, sent, length, now);
      roundAt = Math.min(roundAt, Clock.after(sent, delay));
    }
  }

  /** Schedules the next renewal after a lease was confirmed. */
  void planRound(Ticket ticket, long now) {
    long left = Math.min(ticket.lease, ticket.deadline - now);
    planRoundAfter(ticket, renewalDelay(ticket, left), now);
  }

  /** Schedules the retry of a failed renewal, after a third of the time left until the loss. */
  void planRetry(Ticket ticket, long now) {
    long left = Math.min(ticket.lease, ticket.margin.start() - now);
    planRoundAfter(ticket, left / 3, now);
  }

  private void planRoundAfter(Ticket ticket, long delay, long now) {
    if (ticket.autoRenew) {
      roundAt = Math.min(roundAt, Clock.after(now, Math.max(INTERVAL_MIN_NANOS, delay)));
    }
  }

  /**
   * Returns the delay until the next renewal: a third of the time left. A lock with a margin is
   * renewed earlier, so that it survives outages of the same length.
   */
  private long renewalDelay(Ticket ticket, long left) {
    long margin = ticket.margin.nanos();
    if (margin == 0) {
      return left / 3;
    }
    long delay = Math.min(left / 3, interval);
    return delay - Math.min(margin, delay / 2);
  }

  boolean allowsHeartbeat() {
    return excluded.stream().allMatch(ticket -> ticket.callId == 0);
  }

  /** Starts a renewal round. Returns the locks that need an individual renew call. */
  List<Ticket> startRound(boolean hasHeartbeat, long now) {
    List<Ticket> due = new ArrayList<>();
    long delay = interval;
    for (Ticket ticket : held) {
      if (ticket.autoRenew) {
        delay = Math.min(delay, renewalDelay(ticket, ticket.lease));
        // A heartbeat does not cover a lock whose lock call the server rejected on this stream.
        boolean needsCall =
            !hasHeartbeat || ticket.hasNewTtl || ticket.grantedAsOf == Long.MAX_VALUE;
        if (needsCall && !ticket.isRenewing && isDue(ticket, now)) {
          due.add(ticket);
        }
      }
    }
    roundAt = Clock.after(now, Math.max(INTERVAL_MIN_NANOS, delay));
    return due;
  }

  /** Returns any lock on the current stream that can be renewed now. */
  Optional<Ticket> anyRenewable() {
    return held.stream()
        .filter(ticket -> ticket.grantedAsOf != Long.MAX_VALUE)
        .filter(ticket -> ticket.autoRenew && !ticket.isRenewing)
        .findAny();
  }

  /** True if less than 80% of the lease is left before the margin starts. */
  private static boolean isDue(Ticket ticket, long now) {
    return ticket.margin.start() - now < ticket.lease - ticket.lease / 5;
  }

  void onHeartbeat(HeartbeatDone done, long sent, long now) {
    Set<Long> notRenewed = new HashSet<>(done.getNotRenewedList());
    Map<Long, Long> shorter = new HashMap<>();
    for (ShorterLease lease : done.getShorterList()) {
      shorter.put(lease.getId(), Messages.nanos(lease.getLeaseLeft()));
    }
    for (Ticket ticket : held) {
      if (notRenewed.contains(ticket.callId)) {
        planRetry(ticket, now);
      } else if (ticket.grantedAsOf < done.getAsOf() && ticket.autoRenew && !ticket.hasNewTtl) {
        Long length = shorter.get(ticket.callId);
        confirm(ticket, sent, length == null ? ticket.lease : length, now);
        // Someone shortened the lease with a renewal, so renew sooner. If the maximum hold time is
        // what shortened it, more rounds would not help.
        if (length != null && !ticket.terms.hasMaxHold()) {
          planRound(ticket, now);
        }
      }
    }
  }

  /** Returns the locks that have reached their {@link Margin#checkAt}. */
  List<Ticket> unconfirmed(long now) {
    if (now < expiryAt) {
      return List.of();
    }
    List<Ticket> found = new ArrayList<>();
    long earliest = Clock.NEVER;
    for (Ticket ticket : held) {
      long checkAt = ticket.margin.checkAt();
      if (checkAt <= now) {
        found.add(ticket);
      } else {
        earliest = Math.min(earliest, checkAt);
      }
    }
    expiryAt = Math.max(earliest, now + INTERVAL_MIN_NANOS);
    return found;
  }
}
