package io.ticketlock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/**
 * The causes that stop one {@link Run}. The loop reports a loss, closing, an operator's request to
 * a leader, and the deadline. Each of these ends the wait for a lock, or fires the {@link
 * Interrupter}, which also knows the other two causes: the application's interrupt, and the stop of
 * an enclosing work.
 */
final class Stop implements Claim.Listener {
  /** Work that still runs this long after a loss gets a warning. */
  private static final long WARNING_SECONDS = 5;

  final Interrupter interrupter = new Interrupter();

  /** The limit for the whole call, on the {@link Clock}. */
  final long deadline;

  /** An operator's request to a leader, or null. */
  volatile NotAcquiredException revocation;

  private final Sessions sessions;
  private final boolean isLeader;

  /** The first cause, as the error of a call whose work has not begun. */
  private volatile RuntimeException refusal;

  /** The answer for which the caller has waited last, or null. */
  private volatile CompletableFuture<Lock> awaited;

  /** Only the loop uses these two. */
  private Future<?> deadlineTimer;

  private boolean hasLost;

  Stop(Sessions sessions, long deadline, boolean isLeader) {
    this.sessions = sessions;
    this.deadline = deadline;
    this.isLeader = isLeader;
  }

  /** Lets an earlier or later cause fail this answer to a request. */
  void failOnStop(CompletableFuture<Lock> answer) {
    // Order: a cause that this thread misses finds the answer.
    awaited = answer;
    if (refusal != null) {
      answer.completeExceptionally(refusal);
    }
  }

  /** Throws if a cause has come first. Otherwise, {@link #endWork} must follow. */
  void beginWork() {
    if (!interrupter.beginWork()) {
      throw Sessions.forCaller(refusal);
    }
    if (deadline != Clock.NEVER) {
      sessions.loop.post(this::startTimer);
    }
  }

  /** {@code error} is what the work has thrown, or null. */
  void endWork(Throwable error) {
    interrupter.endWork(error);
    if (deadline != Clock.NEVER) {
      sessions.loop.post(this::cancelTimer);
    }
  }

  /** Returns why the caller has given up, or null. */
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
    if (!hasLost) {
      hasLost = true;
      // The loop has no timers after the client was closed.
      CompletableFuture.delayedExecutor(WARNING_SECONDS, TimeUnit.SECONDS, Interrupter.SENDERS)
          .execute(() -> warnIfWorking(key));
    }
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
    interrupter.fire();
    if (awaited != null) {
      awaited.completeExceptionally(cause);
    }
  }

  private void startTimer() {
    if (!sessions.isClosing) {
      deadlineTimer = sessions.loop.postLater(deadline - Clock.now(), interrupter::fire);
    }
  }

  private void cancelTimer() {
    if (deadlineTimer != null && !sessions.isClosing) {
      deadlineTimer.cancel(false);
    }
  }

  private void warnIfWorking(String key) {
    if (interrupter.isWorking()) {
      String text =
          "callback still running %ds after losing lock %s; the callback should return when"
              + " isStopRequested() is true";
      Settings.LOG.log(System.Logger.Level.WARNING, text.formatted(WARNING_SECONDS, key));
    }
  }
}
