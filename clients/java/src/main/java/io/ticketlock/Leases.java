package io.ticketlock;

import io.ticketlock.v1.HeartbeatDone;
import io.ticketlock.v1.ShorterLease;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * The part of a {@link Session} that knows when locks must be renewed, and when they expire. All
 * locks are renewed together, in rounds. A round and a search for expired locks each visit all
 * locks, and nothing else does.
 */
final class Leases {
  /** The clocks of client and server may differ by 1 %, so the client counts on a shorter lease. */
  static final double CERTAIN_PART = 0.98;

  /** The minimum time between two rounds, and between two searches. */
  private static final double PAUSE_SECONDS = 0.05;

  /** A round sends a renew call if less than this part of the lease is left. */
  private static final double DUE_PART = 0.8;

  /** The maximum time between two rounds, from the welcome. */
  double interval = 10;

  double roundAt = Clock.NEVER;
  double expiryAt = Clock.NEVER;
  private final Set<Ticket> held = new HashSet<>();

  /** Locks that a heartbeat must not renew. */
  private final Set<Ticket> excluded = new HashSet<>();

  void add(Ticket ticket) {
    held.add(ticket);
    expiryAt = Math.min(expiryAt, ticket.deadline);
    if (!ticket.autoRenew) {
      excluded.add(ticket);
    }
  }

  /** Leaves a lock to its lease, although it may still belong to the stream. */
  void exclude(Ticket ticket) {
    held.remove(ticket);
    excluded.add(ticket);
  }

  void remove(Ticket ticket) {
    held.remove(ticket);
    excluded.remove(ticket);
  }

  /** Records a lease that counts from {@code sent}. */
  void confirm(Ticket ticket, double sent, double length, double now) {
    ticket.deadline = Math.max(ticket.deadline, sent + length * CERTAIN_PART);
    ticket.leaseEnd = Math.max(ticket.leaseEnd, now + length);
    if (length < ticket.ttl * CERTAIN_PART && ticket.terms.hasMaxHold()) {
      ticket.expiryReason = "MAX_HOLD";
    }
  }

  /** Makes sure that there is a round after a third of the time that a lock has left. */
  void planRound(Ticket ticket, double now) {
    if (ticket.autoRenew) {
      roundAt =
          Math.min(
              roundAt,
              now + Math.max(PAUSE_SECONDS, Math.min(ticket.lease, ticket.deadline - now) / 3));
    }
  }

  boolean allowsHeartbeat() {
    return excluded.stream().allMatch(ticket -> ticket.callId == 0);
  }

  /** Returns the locks that need a renew call. */
  List<Ticket> startRound(boolean hasHeartbeat, double now) {
    List<Ticket> due = new ArrayList<>();
    double pause = interval;
    for (Ticket ticket : held) {
      if (ticket.autoRenew) {
        pause = Math.min(pause, ticket.lease / 3);
        // A heartbeat misses a lock whose lock call the server has refused on this stream.
        boolean needsCall =
            !hasHeartbeat || ticket.hasNewTtl || ticket.grantedAsOf == Long.MAX_VALUE;
        if (needsCall && !ticket.isRenewing && ticket.deadline - now < ticket.lease * DUE_PART) {
          due.add(ticket);
        }
      }
    }
    roundAt = now + Math.max(PAUSE_SECONDS, pause);
    return due;
  }

  void onHeartbeat(HeartbeatDone done, double sent, double now) {
    Set<Long> notRenewed = new HashSet<>(done.getNotRenewedList());
    Map<Long, Double> shorter = new HashMap<>();
    for (ShorterLease lease : done.getShorterList()) {
      shorter.put(lease.getId(), Messages.seconds(lease.getLeaseLeft()));
    }
    for (Ticket ticket : held) {
      if (notRenewed.contains(ticket.callId)) {
        planRound(ticket, now);
      } else if (ticket.grantedAsOf < done.getAsOf() && ticket.autoRenew && !ticket.hasNewTtl) {
        Double length = shorter.get(ticket.callId);
        confirm(ticket, sent, length == null ? ticket.lease : length, now);
        // Somebody has shortened the lease with a renewal. Near the end of the maximum hold, more
        // rounds would not help.
        if (length != null && !ticket.terms.hasMaxHold()) {
          planRound(ticket, now);
        }
      }
    }
  }

  List<Ticket> expired(double now) {
    if (now < expiryAt) {
      return List.of();
    }
    List<Ticket> expired = new ArrayList<>();
    double earliest = Clock.NEVER;
    for (Ticket ticket : held) {
      if (ticket.deadline <= now) {
        expired.add(ticket);
      } else {
        earliest = Math.min(earliest, ticket.deadline);
      }
    }
    expiryAt = Math.max(earliest, now + PAUSE_SECONDS);
    return expired;
  }
}
