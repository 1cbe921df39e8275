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
 * An acquired lock. By default, it is renewed until it is released or lost. Any thread can use it.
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

  /** Returns the name of the lock. */
  public String key() {
    return ticket.key;
  }

  /**
   * Returns the fencing token: a number greater than all earlier tokens for this key. Send it with
   * every write, so that the protected resource can reject tokens lower than the highest it has
   * seen.
   */
  public long fencingToken() {
    return fencingToken;
  }

  /**
   * Returns the threshold for rejecting stale holders of a shared lock or semaphore: the smallest
   * fencing token among the key's holders when this lock was granted. For example, if the holders
   * have tokens 7 and 9, it returns 7, and your database can reject tokens below 7. For an
   * exclusive lock, it equals {@link #fencingToken}.
   */
  public long lowestValid() {
    return ticket.lowestValid;
  }

  /**
   * Returns whether the previous holder succeeded, failed or lost the lock, so that you can decide
   * whether to clean up after it. You only get a result if your request was already queued when
   * that holder released or lost the lock. Otherwise, the status is {@code UNSPECIFIED}.
   */
  public PreviousOutcome previousOutcome() {
    return PreviousOutcome.fromProto(ticket.previousOutcome);
  }

  /**
   * Returns a number from 0 to capacity - 1 that no other current holder of this semaphore has. Use
   * it to give each holder its own resource, such as a port. Empty for exclusive and shared locks.
   */
  public OptionalInt slot() {
    return slot;
  }

  /**
   * Returns the name of the resource that this lock reserved from a pool, such as "staging-2" (see
   * {@link LockOptions#poolMember}). If the lock reserved several, this is the first of {@link
   * #members}. Empty if it reserved none.
   */
  public Optional<String> member() {
    return members.stream().findFirst();
  }

  /**
   * Returns the names of the resources that this lock reserved from a pool, one per permit (see
   * {@link LockOptions#permits}). No other holder has them at the same time. The list is
   * unmodifiable, and empty if the lock reserved none.
   */
  public List<String> members() {
    return members;
  }

  /**
   * Returns whether the lock is guaranteed to be held right now. It checks the lease locally,
   * without contacting the server.
   *
   * <p>On systems other than Linux, the result can be wrong after the machine wakes from sleep: an
   * expired lock can appear held until the next renewal.
   */
  public boolean isHeld() {
    return validNanos() > 0;
  }

  /**
   * Returns whether the code running under this lock must stop. Unlike the thread's interrupt
   * status, this flag stays set, so check it in every loop that catches exceptions.
   *
   * <p>The flag is set when the lock is lost or {@link Client#close} is called. An interrupt from
   * your application does not set it. In a callback of {@link Client#run}, {@link Client#runMany}
   * or {@link Client#lead}, these events also set it, even if the lock is still held:
   *
   * <ul>
   *   <li>The call times out.
   *   <li>The lock is about to reach {@link LockOptions#maxHold} or a revoke deadline.
   *   <li>Another lock of the same {@code runMany} call is lost.
   *   <li>An operator asks a {@code lead} callback to release its lock.
   *   <li>An enclosing callback is cancelled.
   * </ul>
   *
   * <p>Once this flag is set, nested {@code run}, {@code runMany} and {@code lead} calls fail. To
   * take a lock during cleanup, clear the interrupt status with {@link Thread#interrupted} and use
   * {@link Client#withLock}.
   */
  public boolean isStopRequested() {
    return claim.isStopRequested();
  }

  /** Returns how long the lock is guaranteed to remain held without another renewal. */
  public Duration validFor() {
    return Duration.ofNanos(validNanos());
  }

  /**
   * Renews the lease now with the given TTL. This never shortens the current lease.
   *
   * @throws LockLostException if the lock is no longer held
   */
  public void extend(Duration ttl) {
    askWhileHeld(result -> claim.extend(ttl, result));
  }

  /**
   * Hands the lock off to another process without releasing it. Send the returned fencing token to
   * that process, which passes it to {@link Client#renew} to keep the lock, or to {@link
   * Client#unlockToken} to release it.
   *
   * <p>This renews the lease one last time and waits for the server's acknowledgment. Unless
   * someone renews it again, the lock expires with that lease. Automatic renewal stops even if this
   * call throws {@link UnavailableException}.
   */
  public long detach() {
    askWhileHeld(claim::detach);
    RenewItem item =
        RenewItem.newBuilder().setKey(key()).setFencingToken(fencingToken).setDetach(true).build();
    if (claim.sessions.askToRenew(item).getStatus() != RenewStatus.RENEW_STATUS_RENEWED) {
      throw ticket.loss("EXPIRED", "is no longer held");
    }
    return fencingToken;
  }

  /**
   * Releases the lock. If this throws {@link UnavailableException}, the release continues in the
   * background. The reported outcome depends on the lock's options:
   *
   * <ul>
   *   <li>With {@link LockOptions#once}, {@link LockOptions#sequence} or {@link
   *       LockOptions#recordRun}, it reports none, so a {@code finally} block cannot mark a failed
   *       job as done. Use {@link #unlock(boolean, String)} to record a success.
   *   <li>Otherwise, it reports success, which the next waiter sees in {@link #previousOutcome}.
   * </ul>
   *
   * @throws LockLostException if the lock was already lost
   */
  public void unlock() {
    finish(defaultOutcome());
  }

  /**
   * Releases the lock and reports whether your critical section succeeded. The next waiter can read
   * the result and the note with {@link #previousOutcome}. A later {@link #close()} does not
   * overwrite them.
   *
   * <p>If you set {@link LockOptions#once}, {@link LockOptions#sequence} or {@link
   * LockOptions#recordRun}, pass true to record the job as successful. The call then throws if the
   * server did not acknowledge the success.
   */
  public void unlock(boolean success, String note) {
    finish(Messages.outcome(success, Arguments.required("note", note)));
  }

  /**
   * Releases the lock like {@link #unlock()}, but does not throw if it was lost. Returns true if
   * this call released the lock, and false if it was already released or lost.
   */
  public boolean release() {
    try {
      return finish(defaultOutcome());
    } catch (LockLostException error) {
      return false;
    }
  }

  /**
   * Releases the lock, typically at the end of a try-with-resources block. If no server responds,
   * the release continues in the background.
   *
   * <p>This does not report success or failure. If you set {@link LockOptions#once}, {@link
   * LockOptions#sequence} or {@link LockOptions#recordRun}, call {@link #unlock(boolean, String)}
   * first to record a success.
   *
   * @throws LockLostException if the lock was already lost
   */
  @Override
  public void close() {
    close(null, false);
  }

  /** Throws unless the lock is still held, and then also releases it. */
  void requireHeld() {
    if (!isHeld()) {
      endWork(Messages.FAILURE, false);
      throw ticket.loss("EXPIRED");
    }
  }

  /** True if a success would make others skip this job, and none is recorded yet. */
  boolean isUnfinishedJob() {
    return Messages.dependsOnRuns(ticket.terms) && !claim.hasJobSucceeded();
  }

  /** Runs a callback. If the lock is lost, every re-entry fails until the callback exits. */
  <T, E extends Exception> T runBlock(Client.Work<T, E> work) throws E {
    claim.isInBlock = true;
    try {
      return work.run(this);
    } finally {
      claim.isInBlock = false;
    }
  }

  /**
   * Releases the lock at the end of a critical section that relied on it. Unlike {@link #close()},
   * this also throws if the client was closed during the critical section. After a cancellation, it
   * waits only briefly for the server, unless it has a job's success to record.
   */
  void endWork(Outcome outcome, boolean isCancelled) {
    LockLostException notice = claim.closeNotice;
    if (notice != null && !claim.hasJobSucceeded()) {
      // The block was told to stop, so it may not have finished.
      close(Messages.FAILURE, isCancelled);
      throw notice.copy();
    }

    close(outcome, isCancelled);
    if (claim.reason != null) {
      throw claim.reason.copy();
    }
  }

  private void close(Outcome outcome, boolean isCancelled) {
    boolean isJobSuccess = Messages.isJobSuccess(ticket.terms, outcome);
    try {
      if (isCancelled && !isJobSuccess) {
        finishBriefly(outcome);
      } else {
        finish(outcome);
      }
    } catch (UnavailableException error) {
      if (isJobSuccess) {
        throw error;
      }
      Settings.LOG.log(System.Logger.Level.WARNING, error.getMessage());
    }
  }

  /** Unlocks, and leaves the unlock in the background unless a server answers it promptly. */
  private void finishBriefly(Outcome outcome) {
    CompletableFuture<Boolean> unlock = startUnlock(outcome);
    long deadline = Clock.now() + Run.UNLOCK_WAIT_NANOS;
    boolean isAnswered = Waits.awaitUninterruptibly(Waits.completionOf(unlock), deadline);
    claim.reportEnd();
    if (isAnswered) {
      Sessions.join(unlock);
    } else {
      ExitWait.add(unlock);
    }
  }

  private CompletableFuture<Boolean> startUnlock(Outcome outcome) {
    claim.noteUnlock(outcome);
    CompletableFuture<Boolean> unlock = new CompletableFuture<>();
    claim.sessions.loop.post(() -> claim.unlock(outcome, unlock));
    return unlock;
  }

  /** Unlocks, and returns true if this call released the lock. */
  private boolean finish(Outcome outcome) {
    boolean isFirst;
    try {
      isFirst = Sessions.join(startUnlock(outcome));
    } finally {
      claim.reportEnd();
    }

    if (Messages.isJobSuccess(ticket.terms, outcome) && !claim.hasJobSucceeded()) {
      String problem =
          "is no longer held, but no server acknowledged the job's success; the job may run again";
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
    boolean isOver = claim.isStopped || claim.reason != null || claim.closeNotice != null;
    long nanos = isOver ? 0 : Math.max(0, deadline - Clock.now());
    if (nanos == 0) {
      claim.noteEndSeen(deadline);
    }
    return nanos;
  }
}
