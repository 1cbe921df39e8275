package io.ticketlock;

import io.ticketlock.v1.Holder;
import io.ticketlock.v1.Outcome;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * One call of {@link Client#run} or {@link Client#runMany}, or one term of a {@link Leader}.
 * Confined to the caller's thread. The entry point is {@link #attempt}. {@link Stop} handles
 * cancellation, and {@link Ending} determines the result.
 */
final class Run {
  /** The application's callback, which receives the locks in key order. */
  interface Body<T> {
    T run(List<Lock> locks) throws Exception;
  }

  /**
   * How long to still wait for the unlocks once the call has been cancelled, has timed out, or has
   * lost or failed to acquire a lock.
   */
  static final long UNLOCK_WAIT_NANOS = TimeUnit.MILLISECONDS.toNanos(250);

  private final Sessions sessions;
  private final LockOptions options;
  private final Stop stop;

  /** The requests made so far, in key order. The granted ones come first. */
  private final List<Claim> claims = new ArrayList<>(1);

  /** The claim whose lock the caller is waiting for or has failed to get, or null. */
  private Claim awaited;

  /** Null if the client has no observer. */
  private ObservedCall observed;

  private Run(Sessions sessions, LockOptions options, long deadline, boolean isLeader) {
    this.sessions = sessions;
    this.options = Arguments.required("options", options).copy().checked();
    stop = new Stop(sessions, deadline, isLeader);
  }

  static Run withTimeout(Sessions sessions, LockOptions options, long nanos) {
    return new Run(sessions, options, Clock.after(Clock.now(), Math.max(0, nanos)), false);
  }

  static Run forLeader(Sessions sessions, LockOptions options) {
    return new Run(sessions, options, Clock.NEVER, true);
  }

  Interrupter interrupter() {
    return stop.interrupter;
  }

  /** Acquires the keys in order, runs the callback, and releases the locks. */
  <T> Ending<T> attempt(List<String> keys, Body<T> work) {
    List<Lock> locks;
    try {
      locks = acquireAll(keys);
      stop.beginWork();
    } catch (InterruptedException | RuntimeException | Error error) {
      return Ending.refused(refuse(keys, error));
    }

    Ending.Result<T> result = call(work, locks);
    boolean mustFinish =
        Messages.dependsOnRuns(options.terms) && !claims.stream().allMatch(Claim::hasJobSucceeded);
    stop.endWork(result.error(), mustFinish);
    Ending.Cause cause = stop.cause();
    if (cause == null
        && mustFinish
        && result.error() == null
        && stop.interrupter.wasInterrupted()) {
      // The callback has swallowed the interrupt, which may have made it return early.
      cause = Ending.Cause.CANCELLED;
    }
    NotAcquiredException revocation = stop.revocation;
    List<LockLostException> lapses = findLosses();

    // If any lock was lost, the other keys must not record the job as successful.
    boolean hasLapsed = firstOf(lapses) != null;
    boolean isUnfinished = mustFinish && (cause != null || revocation != null);
    boolean isSuccess = result.error() == null && !hasLapsed && !isUnfinished;
    unlockAll(
        isSuccess ? Messages.SUCCESS : Messages.FAILURE,
        hasLapsed || stop.interrupter.isCancelled());
    if (revocation != null && cause == null) {
      // Check again: a leader that is stepping down after a revoke can be cancelled during its
      // unlock.
      cause = stop.cause();
    }
    stop.interrupter.propagate();

    List<Release> releases = judgeReleases(lapses);
    boolean isJob = Messages.isJob(options.terms);
    return new Ending<>(null, result, cause, revocation, releases, isJob, mustFinish);
  }

  private List<Lock> acquireAll(List<String> keys) throws InterruptedException {
    List<Lock> locks = new ArrayList<>(keys.size());
    long started = Clock.now();
    if (sessions.observer != null) {
      observed = new ObservedCall(sessions, keys, options);
    }

    int keysAtOnce = keys.size() > 1 && Chain.allows(options) ? Chain.REQUESTS_MAX : 1;
    while (locks.size() < keys.size()) {
      int next = locks.size();
      if (next == claims.size()) {
        checkWanted(keys.get(next));
        int end = Math.min(next + keysAtOnce, keys.size());
        request(keys.subList(next, end), options.afterWaitingSince(started));
      }

      Claim claim = claims.get(next);
      awaited = claim;
      Lock lock = await(claim, keys.size() > 1);
      awaited = null;
      if (lock == null) {
        // The chain dropped this key and all later ones, so request them again.
        claims.subList(next, claims.size()).clear();
      } else {
        locks.add(lock);
      }
      if (claim.isFallback) {
        keysAtOnce = 1;
      }
    }

    if (observed != null) {
      observed.endWait();
      observed.reportGrants(claims);
    }

    // Order: check after the observer has returned, because it may have taken long.
    LockLostException loss = firstOf(findLosses());
    if (loss != null) {
      throw loss.copy();
    }
    checkWanted(keys.get(0));
    return locks;
  }

  private void checkWanted(String key) throws InterruptedException {
    stop.interrupter.throwIfCancelled();
    if (stop.isPastDeadline()) {
      throw timeoutError(key, null, null);
    }
  }

  private void request(List<String> keys, LockOptions request) {
    List<Claim> added = new ArrayList<>(keys.size());
    for (String key : keys) {
      Claim claim = new Claim(sessions, key, request);
      claim.listener = stop;
      claim.isInBlock = true;
      if (observed != null) {
        observed.addMetadata(claim);
      }
      added.add(claim);
    }
    claims.addAll(added);

    Claim first = added.remove(0);
    sessions.loop.post(() -> first.acquireWith(added));
  }

  /** Waits for the claim's lock. Returns null if the request was dropped from its {@link Chain}. */
  private Lock await(Claim claim, boolean isOneOfSeveral) throws InterruptedException {
    String key = claim.key();
    stop.failOnStop(claim.answer);
    try {
      return Waits.get(claim.answer, stop.deadline);
    } catch (ExecutionException error) {
      if (isOneOfSeveral && error.getCause() instanceof TicketlockException known) {
        throw known.withKey(key);
      }
      throw Sessions.forCaller(error.getCause());
    } catch (TimeoutException error) {
      TicketlockException outage = claim.outage();
      throw outage == null ? timeoutError(key, claim.waitStatus, claim.blocker) : outage.copy();
    }
  }

  private static NotAcquiredException timeoutError(String key, WaitStatus status, Holder blocker) {
    String text = "lock " + key + " was not acquired before the call timed out";
    WaitStatus.Freeze freeze = status == null ? null : status.freeze().orElse(null);
    if (freeze != null) {
      text += ": frozen until %s by %s: %s".formatted(freeze.until(), freeze.by(), freeze.reason());
    }
    return new NotAcquiredException("WAIT_TIMEOUT", text + Holders.describeLast(blocker), blocker);
  }

  /** Calls {@link #abortAcquisition} first, so that a slow observer does not keep any key held. */
  private Ending.Refusal refuse(List<String> keys, Throwable error) {
    if (observed == null) {
      return abortAcquisition(keys, error);
    }
    observed.endWait();
    Ending.Refusal refusal = abortAcquisition(keys, error);
    observed.reportRefusal(refusal.error(), awaited);
    return refusal;
  }

  /**
   * Cancels the requests and releases the locks after an error that kept the callback from
   * starting. Returns the error to report.
   */
  private Ending.Refusal abortAcquisition(List<String> keys, Throwable error) {
    if (error instanceof InterruptedException) {
      stop.interrupter.onWaitInterrupted();
    }
    unlockAll(null, true);

    if (error instanceof InterruptedException interrupt) {
      LockLostException reentered = findLostReentry(keys);
      if (reentered == null) {
        return new Ending.Refusal(Interrupter.explain(interrupt), false);
      }
      // When re-entering a lost lock, report the loss instead of the interrupt that it caused.
      stop.interrupter.propagate();
      return new Ending.Refusal(reentered.copy(), true);
    }

    stop.interrupter.propagate();
    boolean isLocal = claims.isEmpty() || claims.get(claims.size() - 1).isRejectedLocally();
    return new Ending.Refusal(
        Sessions.isClosedError(error) ? Sessions.closedBeforeWork() : error, isLocal);
  }

  private LockLostException findLostReentry(List<String> keys) {
    if (!options.isReentrant) {
      return null;
    }
    for (String key : keys) {
      Hold.Place place = new Hold.Place(Thread.currentThread(), key);
      Hold lost = sessions.ask(result -> result.complete(sessions.lost.find(place)));
      if (lost != null) {
        return lost.loss;
      }
    }
    return null;
  }

  private static <T> Ending.Result<T> call(Body<T> work, List<Lock> locks) {
    long started = Clock.now();
    try {
      T value = work.run(locks);
      return new Ending.Result<>(value, null, Clock.now() - started);
    } catch (Throwable error) {
      return new Ending.Result<>(null, error, Clock.now() - started);
    }
  }

  /**
   * Returns the loss of each claim, or null. The notice of a limit counts like the loss that it
   * announces, unless the callback has recorded the job's success itself.
   */
  private List<LockLostException> findLosses() {
    List<LockLostException> losses = new ArrayList<>(claims.size());
    for (Claim claim : claims) {
      LockLostException loss = claim.findLoss();
      losses.add(loss != null || claim.hasJobSucceeded() ? loss : claim.limitNotice);
    }
    return losses;
  }

  private static LockLostException firstOf(List<LockLostException> losses) {
    for (LockLostException loss : losses) {
      if (loss != null) {
        return loss;
      }
    }
    return null;
  }

  /**
   * Unlocks all claims and waits for the responses, but only for {@link #UNLOCK_WAIT_NANOS} if
   * {@code isLeaving} is set. Unanswered unlocks continue in the background.
   */
  private void unlockAll(Outcome outcome, boolean isLeaving) {
    CompletableFuture<?>[] unlocks = new CompletableFuture<?>[claims.size()];
    List<Runnable> tasks = new ArrayList<>(claims.size());
    for (int index = 0; index < unlocks.length; index++) {
      Claim claim = claims.get(index);
      claim.isInBlock = false;
      claim.noteUnlock(outcome);
      CompletableFuture<Boolean> result = new CompletableFuture<>();
      unlocks[index] = result;
      tasks.add(() -> {
        claim.explainUnlock(stop.revocation != null);
        claim.unlock(outcome, result);
      });
    }
    // Post the unlocks as a single task, so that they share a message and a commit.
    sessions.loop.post(() -> tasks.forEach(Runnable::run));
    CompletableFuture<?> all = unlocks.length == 1 ? unlocks[0] : CompletableFuture.allOf(unlocks);

    if (isLeaving || !awaitUnlocks(all, stop.deadline)) {
      boolean isAnswered = awaitUnlocks(all, Clock.now() + UNLOCK_WAIT_NANOS);
      // Without an outcome, the callback never started.
      if (!isAnswered && outcome != null) {
        ExitWait.add(all);
      }
    }
    claims.forEach(Claim::reportEnd);
  }

  /** Waits for the unlocks. Returns false if the deadline passes or the thread is interrupted. */
  private boolean awaitUnlocks(CompletableFuture<?> unlocks, long deadline) {
    try {
      Waits.get(unlocks, deadline);
      return true;
    } catch (ExecutionException error) {
      if (!(error.getCause() instanceof LockLostException)) {
        Settings.LOG.log(System.Logger.Level.WARNING, error.getCause().getMessage());
      }
      return true;
    } catch (InterruptedException error) {
      stop.interrupter.onWaitInterrupted();
      return false;
    } catch (TimeoutException error) {
      return false;
    }
  }

  private List<Release> judgeReleases(List<LockLostException> lapses) {
    List<Release> releases = new ArrayList<>(claims.size());
    for (int index = 0; index < claims.size(); index++) {
      Claim claim = claims.get(index);
      releases.add(
          Release.judge(
              claim.key(), lapses.get(index), claim.lossAfterUnlock(), claim.confirmedOutcome));
    }
    return releases;
  }
}
