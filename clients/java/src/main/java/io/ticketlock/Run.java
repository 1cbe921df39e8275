package io.ticketlock;

import io.ticketlock.v1.Outcome;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * One call of {@link Client#run} or {@link Client#runMany}, or one term of a leader: it acquires
 * the keys, runs the work, releases the keys, and decides what the caller is told. It belongs to
 * the caller's thread, except that the loop calls the methods of {@link Claim.Listener}.
 */
final class Run<T, E extends Exception> implements Claim.Listener {
  /** The work, which gets the locks in the order of their keys. */
  interface Body<T, E extends Exception> {
    T run(List<Lock> locks) throws E;
  }

  /** How long a caller that wants to leave still waits for the unlocks. */
  private static final long LEAVE_NANOS = TimeUnit.MILLISECONDS.toNanos(200);

  /**
   * If this is set before {@link #begin}, an operator's request for the lock stops the work, too.
   */
  boolean isLeader;

  private final Sessions sessions;
  private final LockOptions options;
  private final Body<T, E> work;

  /** The limit for the whole call, on the {@link Clock}. */
  private final long deadline;

  private final StopSignal signal = new StopSignal();

  /** The claims that were granted, and their locks. */
  private final List<Claim> claims = new ArrayList<>();

  private final List<Lock> locks = new ArrayList<>();

  /** The latest request. */
  private volatile Claim request;

  /** Why the signal has fired, as the error for a call whose work has not begun. */
  private volatile RuntimeException stopCause;

  /** Fires the signal at the deadline. Only the loop uses it. */
  private Future<?> timer;

  /** Only the loop uses this. */
  private boolean hasLost;

  private T value;
  private Throwable failure;
  private long workNanos;

  /** A loss that may have preceded the end of the work, or null. */
  private LockLostException loss;

  /** {@code CANCELLED} or {@code CLOSED} if the work was told to stop for that reason, or null. */
  private String stopReason;

  /** The {@link #stopCause} at the end of the work. */
  private RuntimeException stoppedBy;

  Run(Sessions sessions, LockOptions options, long timeout, Body<T, E> work) {
    this.sessions = sessions;
    this.options = Arguments.required("options", options).copy().checked();
    this.work = work;
    deadline = Clock.after(Clock.now(), Math.max(0, timeout));
  }

  T call(List<String> keys) throws E, InterruptedException {
    begin(keys);
    work();
    return result();
  }

  /** Acquires the keys in their order. Unless this throws, {@link #work} must follow. */
  void begin(List<String> keys) throws InterruptedException {
    try {
      long started = Clock.now();
      for (String key : keys) {
        checkWanted(key);
        acquire(key, Clock.now() - started, keys.size() > 1);
      }

      LockLostException early = findLoss();
      if (early != null) {
        throw early.copy();
      }
      checkWanted(keys.get(0));
      if (!signal.beginWork()) {
        throw Sessions.forCaller(stopCause);
      }
    } catch (InterruptedException error) {
      signal.onWaitInterrupted();
      withdraw();
      checkReentries(keys);
      throw StopSignal.explain(error);
    } catch (RuntimeException | Error error) {
      withdraw();
      signal.passOn();
      if (Sessions.isClosedError(error)) {
        throw Sessions.closedBeforeWork();
      }
      throw error;
    }
  }

  /** Runs the work, and releases the locks. */
  void work() {
    long started = Clock.now();
    try {
      startTimer();
      value = work.run(locks);
    } catch (Throwable error) {
      failure = error;
    }
    signal.endWork(failure);
    workNanos = Clock.now() - started;
    stopReason = findStopReason();
    stoppedBy = stopCause;
    loss = findLoss();
    stopTimer();

    // After a loss, the responses cannot change the result.
    boolean isLeaving = loss != null || signal.isCancelled();
    // After the loss of one key, the others must not record a finished job.
    release(failure == null && loss == null ? Messages.SUCCESS : Messages.FAILURE, isLeaving);
    if (loss == null) {
      loss = findLossInResponses();
    }
    if (stoppedBy != null && stopReason == null) {
      // A leader that has given way can be cancelled during its unlock.
      stopReason = findStopReason();
    }
    signal.passOn();
  }

  /** Returns or throws what the caller gets after {@link #work}. */
  T result() throws E {
    if (failure instanceof Error error) {
      throw error;
    }
    String key = claims.get(0).key();
    if (loss != null) {
      throw new WorkInterruptedException(
          key, loss.reason(), loss.text(), failure == null ? loss.copy() : failure);
    }
    if (failure == null) {
      checkConfirmed();
      return value;
    }

    if (stopReason != null) {
      String problem =
          stopReason.equals("CLOSED")
              ? "the client was closed"
              : "the call was cancelled, or has reached its timeout";
      throw new WorkInterruptedException(key, stopReason, problem, failure);
    }
    // The caller would take these for errors of this call, whose work never began.
    if (failure instanceof TicketlockException nested) {
      throw new WorkInterruptedException(key, nested.reason(), nested.text(), failure);
    }
    if (Sessions.isClosedError(failure)) {
      throw new WorkInterruptedException(key, "CLOSED", failure.getMessage(), failure);
    }
    throw Run.<E>rethrow(failure);
  }

  /**
   * After {@link #work}: returns the loss or the operator's request that has ended a leader's term.
   * Returns null if the call has to end.
   */
  RuntimeException endOfTerm() {
    if (stopReason != null || failure instanceof Error) {
      return null;
    }
    return stoppedBy == null ? loss : stoppedBy;
  }

  long workNanos() {
    return workNanos;
  }

  /** Returns what the work has thrown, or null. */
  Throwable failure() {
    return failure;
  }

  /** See {@link Claim#isRefusedLocally}. */
  boolean isRefusedLocally() {
    return request == null || request.isRefusedLocally();
  }

  @Override
  public boolean isStopRequested() {
    return signal.isRequested();
  }

  @Override
  public void onLost(String key, LockLostException error) {
    if (!hasLost) {
      hasLost = true;
      signal.watchAfterLoss(key);
    }
    stop(error);
  }

  @Override
  public void onClosing() {
    stop(Sessions.closedError());
  }

  @Override
  public void onReleaseRequested(ReleaseRequest asked) {
    if (isLeader) {
      stop(
          new NotAcquiredException(
              "REVOKED", asked.by() + " asks for the lock: " + asked.message()));
    }
  }

  private void stop(RuntimeException cause) {
    if (stopCause == null) {
      stopCause = cause;
    }
    signal.fire();
    request.answer.completeExceptionally(cause);
  }

  private void checkWanted(String key) throws InterruptedException {
    signal.throwIfCancelled();
    if (Clock.now() >= deadline) {
      throw timeoutError(key, null);
    }
  }

  /** A re-entry reports a loss, and not the interrupt that it has caused. The status stays set. */
  private void checkReentries(List<String> keys) {
    if (!options.isReentrant) {
      return;
    }
    for (String key : keys) {
      Hold.Place place = new Hold.Place(Thread.currentThread(), key);
      Hold lost = sessions.ask(result -> result.complete(sessions.lost.find(place)));
      if (lost != null) {
        signal.passOn();
        throw lost.loss.copy();
      }
    }
  }

  private void acquire(String key, long waited, boolean isOneOfSeveral)
      throws InterruptedException {
    Claim claim = new Claim(sessions, key, options.afterWaiting(waited));
    claim.listener = this;
    claim.isInBlock = true;
    request = claim;
    sessions.loop.post(claim::acquire);
    // Order: a later stop finds this request, and ends its wait.
    if (stopCause != null) {
      throw Sessions.forCaller(stopCause);
    }

    try {
      locks.add(claim.answer.get(deadline - Clock.now(), TimeUnit.NANOSECONDS));
      claims.add(claim);
    } catch (ExecutionException error) {
      if (isOneOfSeveral && error.getCause() instanceof TicketlockException known) {
        throw known.withKey(key);
      }
      throw Sessions.forCaller(error.getCause());
    } catch (TimeoutException error) {
      TicketlockException outage = claim.outage();
      throw outage == null ? timeoutError(key, claim.waitStatus) : outage.copy();
    }
  }

  private static NotAcquiredException timeoutError(String key, WaitStatus status) {
    String text = "the lock " + key + " was not acquired within the timeout of the call";
    WaitStatus.Freeze freeze = status == null ? null : status.freeze().orElse(null);
    if (freeze != null) {
      text +=
          ", because %s has frozen it until %s: %s"
              .formatted(freeze.by(), freeze.until(), freeze.reason());
    }
    return new NotAcquiredException("WAIT_TIMEOUT", text);
  }

  private void startTimer() {
    if (deadline != Clock.NEVER) {
      sessions.loop.post(
          () -> {
            if (!sessions.isClosing) {
              timer = sessions.loop.postLater(deadline - Clock.now(), signal::fire);
            }
          });
    }
  }

  private void stopTimer() {
    if (deadline != Clock.NEVER) {
      sessions.loop.post(
          () -> {
            if (timer != null && !sessions.isClosing) {
              timer.cancel(false);
            }
          });
    }
  }

  private String findStopReason() {
    if (sessions.isClosing) {
      return "CLOSED";
    }
    return signal.isCancelled() || Clock.now() >= deadline ? "CANCELLED" : null;
  }

  /** Returns null if each lock is certainly held, or the work itself has released it. */
  private LockLostException findLoss() {
    for (Claim claim : claims) {
      LockLostException found = claim.findLoss();
      if (found != null) {
        return found;
      }
    }
    return null;
  }

  /** The leases were certain at the end of the work, but any other loss may have been earlier. */
  private LockLostException findLossInResponses() {
    for (Claim claim : claims) {
      LockLostException end = claim.reason;
      if (end != null && !Set.of("EXPIRED", "MAX_HOLD", "CLOSED").contains(end.reason())) {
        return end;
      }
    }
    return null;
  }

  private void checkConfirmed() {
    for (Claim claim : claims) {
      if (Messages.isJob(options.terms)
          && !Messages.isJobSuccess(options.terms, claim.confirmedOutcome)) {
        throw new WorkUnconfirmedException(claim.key(), value);
      }
    }
  }

  /** Ends a call whose work has not begun. */
  private void withdraw() {
    if (request != null && !claims.contains(request)) {
      unlock(request, null);
    }
    release(null, true);
  }

  private void release(Outcome outcome, boolean isLeaving) {
    List<CompletableFuture<Boolean>> unlocks = new ArrayList<>();
    for (Claim claim : claims) {
      unlocks.add(unlock(claim, outcome));
    }
    CompletableFuture<Void> all =
        CompletableFuture.allOf(unlocks.toArray(CompletableFuture<?>[]::new));

    if (isLeaving || !awaitUnlocks(all, deadline - Clock.now())) {
      awaitUnlocks(all, LEAVE_NANOS);
    }
  }

  private CompletableFuture<Boolean> unlock(Claim claim, Outcome outcome) {
    CompletableFuture<Boolean> result = new CompletableFuture<>();
    claim.isInBlock = false;
    claim.noteUnlock();
    sessions.loop.post(() -> claim.unlock(outcome, result));
    return result;
  }

  /**
   * Returns false after a timeout or an interrupt. The releases then continue in the background.
   */
  private boolean awaitUnlocks(Future<Void> unlocks, long nanos) {
    try {
      unlocks.get(nanos, TimeUnit.NANOSECONDS);
      return true;
    } catch (ExecutionException error) {
      if (!(error.getCause() instanceof LockLostException)) {
        Settings.LOG.log(System.Logger.Level.WARNING, error.getCause().getMessage());
      }
      return true;
    } catch (InterruptedException error) {
      signal.onWaitInterrupted();
      return false;
    } catch (TimeoutException error) {
      return false;
    }
  }

  @SuppressWarnings("unchecked") // The work can only throw X and unchecked exceptions.
  private static <X extends Throwable> X rethrow(Throwable error) throws X {
    throw (X) error;
  }
}
