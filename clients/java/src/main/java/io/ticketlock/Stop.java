package io.ticketlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/**
 * Cancellation for one {@link Run}. The client reports five causes: a lost lock, a lock that is
 * about to reach its limit, the client closing, an operator's release request to a leader, and the
 * deadline. Each aborts the wait for a lock or fires the {@link Interrupter}. The interrupter
 * tracks the other two causes: an interrupt from the application, and the cancellation of an
 * enclosing callback.
 */
final class Stop implements Claim.Listener {
  /** A warning is logged if the callback is still running this long after its lock was lost. */
  private static final long WARNING_SECONDS = 5;

  final Interrupter interrupter = new Interrupter();

  /** The deadline for the whole call, as a {@link Clock} time. */
  final long deadline;

  /** Set when an operator asks a leader to release its lock, and otherwise null. */
  volatile NotAcquiredException revocation;

  private final Sessions sessions;
  private final boolean isLeader;

  /**
   * The first cancellation cause, or null. The call fails with it if the callback has not started.
   */
  private volatile RuntimeException refusal;

  /** The lock request that the caller is waiting for or last waited for, or null. */
  private volatile CompletableFuture<Lock> awaited;

  /** The timer for {@link #warnIfWorking}. Null until a lock is lost. */
  private volatile Future<?> warningTimer;

  /** Confined to the loop thread. */
  private Future<?> deadlineTimer;

  Stop(Sessions sessions, long deadline, boolean isLeader) {
    this.sessions = sessions;
    this.deadline = deadline;
    this.isLeader = isLeader;
  }

  /**
   * Makes a lock request's future fail once the run has lost its lock, the client has closed or a
   * leader is asked to release. If that has already happened, the future fails immediately.
   */
  void failOnStop(CompletableFuture<Lock> answer) {
    // Order: write `awaited`, then read `refusal`. stop() writes `refusal`, then reads `awaited`,
    // so at least one of the two threads fails the future.
    awaited = answer;
    if (refusal != null) {
      answer.completeExceptionally(refusal);
    }
  }

  /**
   * Marks the callback as running and starts the deadline timer, or throws if the run was already
   * cancelled. Unless it throws, {@link #endWork} must follow.
   */
  void beginWork() {
    if (!interrupter.beginWork()) {
      throw Sessions.forCaller(refusal);
    }
    if (deadline != Clock.NEVER) {
      sessions.loop.post(this::startTimer);
    }
  }

  /**
   * Marks the callback as finished. {@code error} is what it threw, or null. {@code mustFinish} is
   * true for a job that has to run again if it was interrupted.
   */
  void endWork(Throwable error, boolean mustFinish) {
    interrupter.endWork(error, mustFinish);
    cancelWarningUnlessWorking();
    if (deadline != Clock.NEVER) {
      sessions.loop.post(this::cancelTimer);
    }
  }

  /**
   * Returns {@code CLOSED} if the client is closing, {@code CANCELLED} if the call was cancelled or
   * timed out, and otherwise null.
   */
  Ending.Cause cause() {
    if (sessions.isClosing) {
      return Ending.Cause.CLOSED;
    }
    return interrupter.isCancelled() || isPastDeadline() ? Ending.Cause.CANCELLED : null;
  }

  boolean isPastDeadline() {
    return deadline != Clock.NEVER && Clock.now() >= deadline;
  }

  @Override
  public boolean isStopRequested() {
    return interrupter.readSignal();
  }

  @Override
  public void onLost(String key, LockLostException error) {
    stop(error);
    if (warningTimer == null) {
      // Do not use the loop's timers, which stop once the client is closed.
      long delay = TimeUnit.SECONDS.toNanos(WARNING_SECONDS);
      warningTimer = sessions.senders.schedule(delay, () -> warnIfWorking(key));
      cancelWarningUnlessWorking();
    }
  }

  @Override
  public void onLimitNear(LockLostException notice) {
    stop(notice);
  }

  @Override
  public void onClosing() {
    stop(Sessions.closedError());
  }

  @Override
  public void onReleaseRequested(ReleaseRequest asked) {
    if (isLeader && revocation == null) {
      String text = asked.by() + " requested release of the lock: " + asked.message();
      revocation = new NotAcquiredException("REVOKED", text);
      stop(revocation);
    }
  }

  private void stop(RuntimeException cause) {
    if (refusal == null) {
      refusal = cause;
    }
    fire();
    if (awaited != null) {
      awaited.completeExceptionally(cause);
    }
  }

  private void fire() {
    interrupter.fire(sessions.senders);
  }

  private void startTimer() {
    if (!sessions.isClosing) {
      deadlineTimer = sessions.loop.postLater(deadline - Clock.now(), this::fire);
    }
  }

  private void cancelTimer() {
    if (deadlineTimer != null && !sessions.isClosing) {
      deadlineTimer.cancel(false);
    }
  }

  /**
   * A pending warning would keep a closed client's spare thread alive. The signalling thread and
   * the callback's thread each call this after their own write, so at least one of them sees both.
   */
  private void cancelWarningUnlessWorking() {
    if (warningTimer != null && !interrupter.isWorking()) {
      warningTimer.cancel(false);
    }
  }

  private void warnIfWorking(String key) {
    if (interrupter.isWorking()) {
      String text =
          "callback still running %ds after losing lock %s; the callback should return when"
              + " isStopRequested() is true";
      sessions.log.warn(text.formatted(WARNING_SECONDS, key));
    }
  }
}
