package io.ticketlock;

import java.util.concurrent.TimeUnit;

/**
 * Decides when the unconfirmed lease of a ticket counts as lost. Work is told that before the
 * ticket's deadline, so that it can stop before the next holder begins. Other locks have a margin
 * of 0, and are lost at their deadline.
 *
 * <p>Invariant: no lock is lost before its deadline unless a renewal has stayed unconfirmed for the
 * client's patience. That time is the <i>doubt</i>.
 */
final class Margin {
  private static final long LEASE_MIN_NANOS = TimeUnit.SECONDS.toNanos(3);
  private static final long MARGIN_MAX_NANOS = TimeUnit.SECONDS.toNanos(5);
  private static final long PATIENCE_MAX_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** After a check that is later than this, the confirmation may be unread in the socket. */
  private static final long STALL_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

  /** The first request for this lock comes from a call that runs work. */
  boolean isForWork;

  /** The end of the maximum hold or the deadline of a revoke, which no renewal can pass. */
  long limit = Clock.NEVER;

  private final Ticket ticket;

  /** The latest confirmation was for less than a whole lease. */
  private boolean isShortened;

  private long doubtSince = Clock.NEVER;

  /** A stall only restarts a doubt once, or a busy program would never get its margin. */
  private boolean isDoubtRestarted;

  Margin(Ticket ticket) {
    this.ticket = ticket;
  }

  long nanos() {
    boolean isLastLease = limit != Clock.NEVER && (isShortened || ticket.leaseEnd >= limit);
    if (!isForWork || !ticket.autoRenew || ticket.lease < LEASE_MIN_NANOS || isLastLease) {
      return 0;
    }
    return Math.min(ticket.lease / 6, MARGIN_MAX_NANOS);
  }

  /** The earliest time at which the lock can count as lost. Renewals have to succeed by then. */
  long start() {
    return ticket.deadline - nanos();
  }

  /** The time at which the lock is lost or needs a doubt, unless a confirmation comes first. */
  long checkAt() {
    long patience = Math.min(nanos() / 2, PATIENCE_MAX_NANOS);
    if (doubtSince == Clock.NEVER) {
      return start() - patience;
    }
    return Math.min(ticket.deadline, Math.max(start(), doubtSince + patience));
  }

  /** Call this from {@link #checkAt} on. If it returns false, a doubt has to begin. */
  boolean isLost(long now) {
    if (now >= ticket.deadline) {
      return true;
    }
    boolean hasStalled = now - checkAt() > STALL_NANOS;
    return doubtSince != Clock.NEVER && (!hasStalled || isDoubtRestarted);
  }

  /** The caller has to make sure that a renewal is tried. */
  void beginDoubt(long now) {
    isDoubtRestarted = doubtSince != Clock.NEVER;
    doubtSince = now;
  }

  void onConfirmed(long length, boolean hasMovedDeadline) {
    isShortened = length < ticket.lease;
    if (hasMovedDeadline) {
      doubtSince = Clock.NEVER;
    }
  }
}
