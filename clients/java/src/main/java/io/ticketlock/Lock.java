package io.ticketlock;

import io.ticketlock.v1.Outcome;
import io.ticketlock.v1.RenewItem;
import io.ticketlock.v1.RenewStatus;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * A lock that this client holds. It is renewed until it is released or lost. Any thread can use it.
 */
public final class Lock implements AutoCloseable {
  private final Claim claim;
  private final Ticket ticket;
  private final long fencingToken;
  private final OptionalInt slot;
  private final List<String> members;

  Lock(Claim claim, Ticket ticket) {
    this.claim = claim;
    this.ticket = ticket;
    fencingToken = ticket.token;
    slot = ticket.slot;
    members = ticket.members;
  }

  /** The name of the lock. */
  public String key() {
    return ticket.key;
  }

  /**
   * Higher than all earlier tokens of this key. Resources should refuse writes with a smaller token
   * than the highest one that they have seen.
   */
  public long fencingToken() {
    return fencingToken;
  }

  /**
   * The smallest token of all holders at the time of the grant. A resource that several holders
   * share should refuse smaller ones. For an exclusive lock, it is the {@link #fencingToken}.
   */
  public long lowestValid() {
    return ticket.lowestValid;
  }

  /**
   * The result of the previous holder, if this request was already waiting when that lock ended.
   */
  public PreviousOutcome previousOutcome() {
    return PreviousOutcome.fromProto(ticket.previousOutcome);
  }

  /** With permits: a number from 0 to capacity - 1 that no other holder has. */
  public OptionalInt slot() {
    return slot;
  }

  /** With permits of a key that has a pool: the first of {@link #members}. */
  public Optional<String> member() {
    return members.stream().findFirst();
  }

  /**
   * With permits of a key that has a pool: the names of the members that no other holder has, one
   * for each permit. Otherwise, the list is empty. It cannot be changed.
   */
  public List<String> members() {
    return members;
  }

  /** True if the lock is certainly held at this moment. */
  public boolean isHeld() {
    return validNanos() > 0;
  }

  /**
   * True if the work under this lock has to stop. Unlike the interrupt, this signal stays set, so
   * check it in each loop that catches exceptions.
   *
   * <p>A loss sets it, and so does {@link Client#close}. For the work of {@link Client#run}, {@link
   * Client#runMany} and {@link Client#lead}, so do the loss of another of its keys, the timeout of
   * the call, an operator's request to a leader, and the signal of an enclosing work. The lock can
   * then still be held. An interrupt by your application does not set it.
   *
   * <p>These three calls refuse to begin inside work that has to stop, so a clean-up takes its
   * locks with {@link Client#withLock}, after {@link Thread#interrupted} has cleared the status.
   */
  public boolean isStopRequested() {
    return claim.isStopRequested();
  }

  /** The time for which the lock is certainly held without another renewal. */
  public Duration validFor() {
    return Duration.ofNanos(validNanos());
  }

  /**
   * Starts a new lease now. The lock never ends earlier for it. Throws {@link LockLostException} if
   * it has ended.
   */
  public void extend(Duration ttl) {
    askWhileHeld(result -> claim.extend(ttl, result));
  }

  /**
   * Hands the lock over with a new lease, and waits for the server to confirm. Returns the fencing
   * token, with which any client can call {@link Client#renew} and {@link Client#unlockToken}. The
   * renewals also stop if this throws {@link UnavailableException}.
   */
  public long detach() {
    askWhileHeld(claim::detach);
    RenewItem item =
        RenewItem.newBuilder().setKey(key()).setFencingToken(fencingToken).setDetach(true).build();
    if (claim.sessions.askToRenew(item).getStatus() != RenewStatus.RENEW_STATUS_RENEWED) {
      throw ticket.loss("EXPIRED", "has ended");
    }
    return fencingToken;
  }

  /**
   * Releases the lock after successful work. Throws {@link LockLostException} if it was lost
   * before. After {@link UnavailableException}, the release continues in the background.
   *
   * <p>For a job, which is a lock with {@link LockOptions#once}, {@link LockOptions#sequence} or
   * {@link LockOptions#recordRun}, this reports no outcome, because it may be called in a {@code
   * finally} block. Use {@link #unlock(boolean, String)} for a success.
   */
  public void unlock() {
    finish(defaultOutcome());
  }

  /**
   * Releases the lock, and tells the next holder whether the work was successful. For the success
   * of a job, this throws unless the server has confirmed it. A later {@link #close()} does not
   * change the outcome.
   */
  public void unlock(boolean success, String note) {
    finish(Messages.outcome(success, Arguments.required("note", note)));
  }

  /**
   * Like {@link #unlock()}, but returns false if there was nothing to release, because the lock was
   * released or lost before.
   */
  public boolean release() {
    try {
      return finish(defaultOutcome());
    } catch (LockLostException error) {
      return false;
    }
  }

  /**
   * Releases the lock. Throws {@link LockLostException} if it was lost before. If no server
   * responds, the release continues in the background. This reports no outcome, so a job does not
   * count as done: call {@link #unlock(boolean, String)} first.
   */
  @Override
  public void close() {
    close(null);
  }

  /** Runs work during which each re-entry of this lock fails after a loss. */
  <T, E extends Exception> T runBlock(Client.Work<T, E> work) throws E {
    claim.isInBlock = true;
    try {
      return work.run(this);
    } finally {
      claim.isInBlock = false;
    }
  }

  /**
   * Ends work that relied on the lock until now. Unlike {@link #close()}, this also reports that
   * the client has released it.
   */
  void endWork(Outcome outcome) {
    close(outcome);
    if (claim.reason != null) {
      throw claim.reason.copy();
    }
  }

  private void close(Outcome outcome) {
    try {
      finish(outcome);
    } catch (UnavailableException error) {
      if (Messages.isJobSuccess(ticket.terms, outcome)) {
        throw error;
      }
      Settings.LOG.log(System.Logger.Level.WARNING, error.getMessage());
    }
  }

  /** Returns true if this call has released the lock. */
  private boolean finish(Outcome outcome) {
    claim.noteUnlock();
    boolean isFirst = claim.sessions.<Boolean>ask(result -> claim.unlock(outcome, result));
    if (Messages.isJobSuccess(ticket.terms, outcome)
        && !Messages.isJobSuccess(ticket.terms, claim.confirmedOutcome)) {
      String problem = "has ended without a confirmed success; the job may run again";
      throw claim.reason == null ? ticket.loss("UNLOCKED", problem) : claim.reason.copy();
    }
    return isFirst;
  }

  private void askWhileHeld(Consumer<CompletableFuture<Void>> task) {
    try {
      claim.sessions.ask(task);
    } catch (LockLostException loss) {
      claim.noteEndSeen(ticket.deadline);
      throw loss;
    }
  }

  private Outcome defaultOutcome() {
    return Messages.isJob(ticket.terms) ? null : Messages.SUCCESS;
  }

  private long validNanos() {
    long deadline = ticket.deadline;
    long nanos = claim.isStopped ? 0 : Math.max(0, deadline - Clock.now());
    if (nanos == 0) {
      claim.noteEndSeen(deadline);
    }
    return nanos;
  }
}
