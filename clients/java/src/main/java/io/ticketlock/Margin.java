package io.ticketlock;

import java.util.concurrent.TimeUnit;

/**
 * Decides when to give up a lock whose renewals are not being confirmed. The lock of a {@link Run}
 * is given up before the ticket's deadline, so that the callback can stop before the next holder
 * starts. Other locks have a margin of 0, and are lost at their deadline.
 *
 * <p>A {@link Limit} has a margin of its own. At its start, callbacks are cancelled, but the lock
 * stays held and is still renewed.
 *
 * <p>Invariant: no lock is given up before its deadline unless a <i>last-chance renewal</i> has
 * timed out, or the loop has failed to start one for as long. Its timeout is half the margin, at
 * most 1 s.
 */
final class Margin {
  /**
   * A known end of the lock, which no renewal can postpone: its maximum hold time or a revoke
   * deadline. Its margin lasts for {@code nanos} from {@code start}.
   */
  record Limit(long start, long nanos, String reason, String problem) {}

  /**
   * What the {@link Alarm} needs to know about a held lock.
   *
   * @param checkAt see {@link Margin#checkAt}
   * @param patience how long the loop may take to act on {@code checkAt}
   * @param stopAt when to cancel the callbacks because of the limit
   * @param limit null if there is none
   */
  record Times(long checkAt, long patience, long stopAt, Limit limit) {}

  private static final long LEASE_MIN_NANOS = TimeUnit.SECONDS.toNanos(3);
  private static final long MARGIN_MAX_NANOS = TimeUnit.SECONDS.toNanos(5);
  private static final long LAST_CHANCE_TIMEOUT_MAX_NANOS = TimeUnit.SECONDS.toNanos(1);

  /**
   * A check that runs this late indicates a stall, so a confirmation may be unread in the socket.
   */
  private static final long STALL_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

  /** The original request for this lock came from a {@link Run}, which executes a callback. */
  boolean isForWork;

  private final Ticket ticket;

  /** The limit whose margin starts first, or null. */
  private Limit limit;

  /** The earliest end of any limit. */
  private long limitEnd = Clock.NEVER;

  /** The latest confirmation was for less than a full lease. */
  private boolean isShortened;

  private long lastChanceSince = Clock.NEVER;

  /**
   * A stall restarts the last-chance renewal only once. Otherwise, an overloaded application would
   * never get its margin.
   */
  private boolean isLastChanceRestarted;

  Margin(Ticket ticket) {
    this.ticket = ticket;
  }

  /**
   * Records that the lock ends after {@code left}. The server repeats a limit after a reconnect,
   * which must not shorten its margin.
   */
  void addLimit(long now, long left, String reason, String problem) {
    long end = Clock.after(now, left);
    long nanos = Math.min(left / 6, MARGIN_MAX_NANOS);
    limitEnd = Math.min(limitEnd, end);
    if (limit == null || end - nanos < limit.start()) {
      limit = new Limit(end - nanos, nanos, reason, problem);
    }
  }

  void clearLimits() {
    limit = null;
    limitEnd = Clock.NEVER;
  }

  Times times() {
    return new Times(checkAt(), lastChanceTimeout(), stopAt(), limit);
  }

  /**
   * The margin of the current lease. The last lease before a limit has that of the limit instead.
   */
  long nanos() {
    if (!isForWork || !ticket.autoRenew || ticket.lease < LEASE_MIN_NANOS || isLastLease()) {
      return 0;
    }
    return Math.min(ticket.lease / 6, MARGIN_MAX_NANOS);
  }

  /**
   * When the margin starts. The lock can be given up from then on, so renewals must succeed first.
   */
  long start() {
    return ticket.deadline - nanos();
  }

  /**
   * When to start the last-chance renewal or, if one is running, to give up the lock. Without a
   * margin, this is the deadline. A confirmed renewal postpones it.
   */
  long checkAt() {
    long timeout = lastChanceTimeout();
    if (lastChanceSince == Clock.NEVER) {
      return start() - timeout;
    }
    return Math.min(ticket.deadline, Math.max(start(), lastChanceSince + timeout));
  }

  /**
   * Returns true if the lock must be given up, and false if a last-chance renewal must be started
   * or restarted. Call this only once {@link #checkAt} has been reached.
   */
  boolean isLost(long now) {
    if (now >= ticket.deadline) {
      return true;
    }
    boolean hasStalled = now - checkAt() > STALL_NANOS;
    return lastChanceSince != Clock.NEVER && (!hasStalled || isLastChanceRestarted);
  }

  /** Starts the timer of the last-chance renewal. The caller must ensure a renewal is attempted. */
  void beginLastChance(long now) {
    isLastChanceRestarted = lastChanceSince != Clock.NEVER;
    lastChanceSince = now;
  }

  void onConfirmed(long length, boolean hasMovedDeadline) {
    isShortened = length < ticket.lease;
    if (hasMovedDeadline) {
      lastChanceSince = Clock.NEVER;
    }
  }

  private long lastChanceTimeout() {
    return Math.min(nanos() / 2, LAST_CHANCE_TIMEOUT_MAX_NANOS);
  }

  private long stopAt() {
    if (!isLastLease()) {
      return limit == null ? Clock.NEVER : limit.start();
    }
    // A limit counts from the arrival of a message, which may have been late. The deadline allows
    // for that, and for clock drift.
    return Math.min(limit.start(), ticket.deadline - Math.min(limit.nanos(), ticket.lease / 6));
  }

  /** True if the current lease reaches a limit, so that no renewal could extend it. */
  private boolean isLastLease() {
    return limit != null && (isShortened || ticket.leaseEnd >= limitEnd);
  }
}
