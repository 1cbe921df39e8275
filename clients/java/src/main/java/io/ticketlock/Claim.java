package io.ticketlock;

import io.ticketlock.v1.Holder;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.Outcome;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * One call of {@link Client#lock}, and the state behind its {@link Lock}. Only the loop thread may
 * modify it, except for the fields that record what the application has done or been told.
 */
final class Claim implements Alarm.Watched {
  /**
   * Receives the events that cancel a callback. The {@code on} methods never run on the {@link
   * Callbacks} thread, so a slow application listener cannot delay them.
   */
  interface Listener {
    /** Any thread may call this. */
    boolean isStopRequested();

    /** Any thread may call this, and more than once. */
    void onLost(String key, LockLostException error);

    /**
     * The lock is still held, but its maximum hold time or a revoke deadline is one margin away.
     */
    void onLimitNear(LockLostException notice);

    void onClosing();

    void onReleaseRequested(ReleaseRequest request);
  }

  final Sessions sessions;
  final LockOptions options;

  /** Completes with the lock, or with null if the claim was left out of a {@link Chain}. */
  final CompletableFuture<Lock> answer = new CompletableFuture<>();

  /** Set before a null {@link #answer} if the caller must fall back to one key at a time. */
  boolean isFallback;

  /**
   * Set before the request is made if the claim belongs to a {@link Run}, whose callback {@link
   * Client#close} must wait for. Otherwise null.
   */
  Listener listener;

  /**
   * Set before the request is made if the claim belongs to a <i>block</i>, the callback of {@link
   * Client#withLock}. {@link Client#close} waits for it, but does not interrupt it.
   */
  boolean isForBlock;

  /** Set before the request is made if the observer has added metadata. Otherwise null. */
  LockRequest observedTerms;

  /** Set once the holder has been told that the client is closing. The claim still has its lock. */
  volatile LockLostException closeNotice;

  /** True once the unlock has started or the claim has ended. */
  volatile boolean isStopped;

  /** Why the lock was lost. Null while it is held, or if the application released it. */
  volatile LockLostException reason;

  /** Set once the listener has been told that the lock is about to reach its limit. */
  volatile LockLostException limitNotice;

  /** The unlock outcome that the server acknowledged, or null. */
  volatile Outcome confirmedOutcome;

  /**
   * True while an application callback runs under this claim. A {@link Run} already sets it when it
   * makes the request.
   */
  volatile boolean isInBlock;

  /**
   * The application has unlocked this claim. An unlock from a listener such as {@code onLost} does
   * not count, unless the lock was also acquired on the {@link Callbacks} thread.
   */
  volatile boolean isUnlockedByApplication;

  /**
   * The ticket's deadline at the time the acquiring thread saw that the lock was not held. If a
   * late renewal then moves the deadline, the thread does not count as aware of a later loss.
   */
  volatile long endSeenAt = Clock.NEVER;

  /** The latest queue status, or null. */
  volatile WaitStatus waitStatus;

  /** The last holder that the request waited for, or null. */
  volatile Holder blocker;

  private final Hold.Place place;

  /** The callers waiting for the unlock. Only the first can be told that it released the lock. */
  private final List<CompletableFuture<Boolean>> unlocking = new ArrayList<>(1);

  private final AtomicBoolean hasCalledOnLost = new AtomicBoolean();

  private CompletableFuture<Boolean> firstUnlock;

  /** The outcome passed to the first unlock, or null. Later outcomes are not sent. */
  private Outcome firstOutcome;

  /** The times whose lease check the {@link Alarm} has found overdue, or null. */
  private Margin.Times overdueTimes;

  /** When the alarm signals the loss, unless the loop has replaced the {@link #overdueTimes}. */
  private long expireAt;

  private volatile Hold hold;
  private boolean hasEnded;

  /**
   * What a later unlock throws, or null. Unlike {@link #reason}, this stays null if the claim ended
   * because the client was closed.
   */
  private LockLostException loss;

  /** Keeps a copy of the options. The request belongs to the current thread. */
  Claim(Sessions sessions, String key, LockOptions options) {
    this.sessions = sessions;
    this.options = Arguments.required("options", options).copy().checked();
    place = new Hold.Place(Thread.currentThread(), Arguments.required("key", key));
  }

  /**
   * Updates {@link #isUnlockedByApplication}. Called on the application's thread before an unlock
   * with this outcome, which can be null.
   */
  void noteUnlock(Outcome outcome) {
    sessions.alarm.remove(this);
    if (Thread.currentThread() == place.thread() || !sessions.callbacks.isCurrentThread()) {
      isUnlockedByApplication = true;
    }
    ObservedHold observed = observed();
    if (observed != null && !ignoresUnlock()) {
      observed.noteUnlock(this, outcome);
    }
  }

  /** Called on the acquiring thread when it reports the grant of a new lock. */
  void observeHold(ObservedHold observed) {
    observed.add(this);
    hold.observed = observed;
    if (reason != null) {
      observed.noteEnd();
    }
  }

  /** Called on the acquiring thread after a re-entry, whose unlock may be the hold's last. */
  void observeReentry() {
    ObservedHold observed = observed();
    if (observed != null) {
      observed.add(this);
    }
  }

  /**
   * Tells the observer if this claim's unlock ended the lock. Called on an application thread after
   * waiting for the unlock. If a callback is running in another thread, that reports when it exits.
   */
  void reportEnd() {
    ObservedHold observed = observed();
    if (observed != null && (!isInBlock || Thread.currentThread() == place.thread())) {
      observed.reportEnd(this);
    }
  }

  private ObservedHold observed() {
    return hold == null ? null : hold.observed;
  }

  /** True if an {@code onLost} listener is cleaning up, but the holder is still running. */
  private boolean ignoresUnlock() {
    return closeNotice != null && !isStopped && !isUnlockedByApplication;
  }

  /** Any thread may call this after the grant. */
  long fencingToken() {
    return hold.ticket.token;
  }

  /** Updates {@link #endSeenAt}. Called on an application thread that sees the lock is not held. */
  void noteEndSeen(long deadline) {
    if (Thread.currentThread() == place.thread()) {
      endSeenAt = deadline;
    }
  }

  /** For a failed request: true if the client rejected it without contacting a server. */
  boolean isRejectedLocally() {
    return hold == null;
  }

  String key() {
    return place.key();
  }

  /** True if this is a job, and a server has acknowledged its success. Thread-safe. */
  boolean hasJobSucceeded() {
    return Messages.isJobSuccess(options.terms, confirmedOutcome);
  }

  /** Returns why no server is available for the request, or null if unknown. Thread-safe. */
  TicketlockException outage() {
    Connection connection = hold == null ? null : hold.connection;
    return connection == null ? null : connection.session.outage();
  }

  /**
   * Returns the loss, or null if the lock is guaranteed to be held or the application released it.
   * Called on application threads after the grant.
   */
  LockLostException findLoss() {
    if (hold.ticket.deadline <= Clock.now()) {
      expire();
    }
    return reason;
  }

  /** Implements {@link Lock#isStopRequested}. Called on application threads after the grant. */
  boolean isStopRequested() {
    LockLostException lapse = findLoss();
    if (lapse != null) {
      noteEndSeen(hold.ticket.deadline);
    }
    if (listener == null) {
      return lapse != null || closeNotice != null;
    }

    if (lapse != null) {
      // The thread that found the loss may not have told the listener yet.
      listener.onLost(key(), lapse);
    }
    return listener.isStopRequested();
  }

  /**
   * Returns the loss that the unlock response or a server event reported, or null. Any thread may
   * call this after the grant.
   */
  LockLostException lossAfterUnlock() {
    return reason == null ? hold.ticket.lossDuringUnlock : reason;
  }

  @Override
  public long check(long now) {
    Margin.Times times = hold.times;
    if (awaitsLimit() && now >= times.stopAt()) {
      String text = "lock " + key() + " is about to be lost: " + times.limit().problem();
      limitNotice = new LockLostException(times.limit().reason(), text);
      listener.onLimitNear(limitNotice);
    }

    // The loop replaces the times whenever it acts. Its patience counts from when this thread finds
    // it overdue, so that it gets to renew the lease after a stall of the whole process.
    if (now >= times.checkAt() && times != overdueTimes) {
      overdueTimes = times;
      expireAt = Math.min(hold.ticket.deadline, now + times.patience());
    }
    if (times != overdueTimes) {
      return nextCheck(times, times.checkAt());
    }
    if (now < expireAt) {
      return nextCheck(times, expireAt);
    }
    sessions.alarm.remove(this);
    expire();
    return Clock.NEVER;
  }

  void onTimesChanged() {
    if (needsAlarm()) {
      sessions.alarm.plan(nextCheck(hold.times, hold.times.checkAt()));
    }
  }

  private boolean needsAlarm() {
    return listener != null || options.onLost != null;
  }

  private boolean awaitsLimit() {
    return listener != null && limitNotice == null;
  }

  private long nextCheck(Margin.Times times, long leaseCheck) {
    return awaitsLimit() ? Math.min(times.stopAt(), leaseCheck) : leaseCheck;
  }

  /**
   * Signals the expiry of the lease without waiting for the loop. The lock is given up even if a
   * renewal is confirmed before the loop gets to it. Thread-safe.
   */
  private void expire() {
    if (isStopped || reason != null) {
      return;
    }
    LockLostException expiry = hold.connection.session.expiry(hold.ticket, Clock.now());
    // Order: post first, so that the loop gives the lock up before it handles the resulting unlock.
    sessions.loop.post(() -> hold.connection.expire(hold.ticket));
    reason = expiry;
    hold.noteLoss();
    signalLoss(expiry);
  }

  void acquire() {
    if (sessions.isClosing) {
      end(null, Sessions.closedError());
    } else if (options.isReentrant) {
      reenter();
    } else {
      send();
    }
  }

  /** Acquires this claim, and chains as many of the later claims as fit. Leaves out the rest. */
  void acquireWith(List<Claim> later) {
    acquire();
    if (later.isEmpty()) {
      return;
    }

    Chain chain = isRejectedLocally() ? null : hold.connection.session.beginChain(hold.ticket);
    boolean isOpen = chain != null;
    Claim previous = this;
    for (Claim claim : later) {
      if (isOpen) {
        isOpen = claim.sendAfter(previous, chain);
      } else {
        claim.leaveOut(false);
      }
      previous = claim;
    }
  }

  /** Adds this claim's request to the chain. Returns false if the claim is left out. */
  private boolean sendAfter(Claim previous, Chain chain) {
    hold = new Hold(sessions, place, this);
    boolean hasJoined = hold.sendAfter(previous.hold, chain);
    if (!hasJoined) {
      hold.onLeftOut(false);
    }
    return hasJoined;
  }

  void leaveOut(boolean isFallback) {
    this.isFallback = isFallback;
    end(null, null);
    answer.complete(null);
  }

  private void send() {
    hold = new Hold(sessions, place, this);
    hold.send();
  }

  private void reenter() {
    Hold own = sessions.findHeld(place);
    Hold lost = sessions.lost.find(place);
    if (lost != null) {
      String text = lost.loss.text() + "; unlock it before this thread acquires it again";
      end(null, new LockLostException(lost.loss.reason(), text));
    } else if (own == null) {
      send();
    } else if (own.isJob()) {
      // A job cannot be re-entered: only the last unlock's outcome would reach the server.
      String problem =
          " is held with once, sequence or recordRun, so it cannot be reentered; reuse the"
              + " existing lock";
      end(
          null,
          new TicketlockException("MODE_MISMATCH", "reentrant: lock " + place.key() + problem));
    } else if (options.isAttempt && own.needsUpgradeFor(options.terms)) {
      String text = "this thread already holds lock " + place.key() + " in shared mode";
      end(null, new NotAcquiredException("MODE_MISMATCH", text));
    } else if (!own.covers(options.terms)) {
      String problem =
          place.key()
              + " is already held with different values of shared, poolMember or permits; use the"
              + " same values";
      end(null, new TicketlockException("MODE_MISMATCH", "reentrant: lock " + problem));
    } else {
      hold = own;
      own.claims.add(this);
      onGranted(own.ticket);
    }
  }

  /** Makes the unlock of a {@link Run} tell the server if a limit or an operator stopped it. */
  void explainUnlock(boolean isSteppingDown) {
    if (isStopped || hold.claims.size() > 1) {
      return;
    }
    if (isSteppingDown) {
      hold.ticket.stopReason = "REVOKED";
    } else if (limitNotice != null) {
      hold.ticket.stopReason = limitNotice.reason();
    }
  }

  /**
   * Releases the lock or leaves the queue. The result is false if the claim was already stopped.
   */
  void unlock(Outcome outcome, CompletableFuture<Boolean> result) {
    if (ignoresUnlock()) {
      result.complete(false);
      return;
    }
    if (!isStopped) {
      firstUnlock = result;
      firstOutcome = outcome;
    }
    isStopped = true;
    unlocking.add(result);
    if (hasEnded) {
      if (hold != null) {
        hold.onLateUnlock();
      }
      onUnlockResult(loss);
    } else if (hold.claims.size() == 1) {
      hold.release(outcome);
    } else {
      hold.claims.remove(this);
      end(null, null);
    }
  }

  void extend(Duration ttl, CompletableFuture<Void> result) {
    if (checkHeld(result)) {
      hold.connection.session.extend(
          hold.ticket,
          ttl,
          (response, error) -> {
            if (checkHeld(result) && error == null) {
              result.complete(null);
            } else if (error != null) {
              result.completeExceptionally(error);
            }
          });
    }
  }

  void detach(CompletableFuture<Void> result) {
    if (!checkHeld(result)) {
      return;
    }
    if (hold.claims.size() > 1) {
      result.completeExceptionally(
          new IllegalStateException(
              "lock " + place.key() + " has other reentrant claims; unlock them before detach"));
    } else {
      hold.detach();
      result.complete(null);
    }
  }

  void onQueued(WaitStatus status) {
    waitStatus = status;
    blocker = hold.ticket.blocker;
    if (options.onQueued != null) {
      callWhileWaiting(() -> options.onQueued.accept(status.ahead()));
    }
    if (options.onWait != null) {
      callWhileWaiting(() -> options.onWait.accept(status));
    }
  }

  void onGranted(Ticket ticket) {
    if (needsAlarm()) {
      // Check at once, so that no callback starts in the margin of a limit.
      long next = check(Clock.now());
      sessions.alarm.add(this);
      sessions.alarm.plan(next);
    }
    answer.complete(new Lock(this, ticket));
  }

  void onContended(long waiters) {
    if (options.onContended != null && !isStopped) {
      sessions.callbacks.run(() -> options.onContended.accept(waiters));
    }
  }

  void onReleaseRequested(ReleaseRequest request) {
    if (listener != null && !isStopped) {
      listener.onReleaseRequested(request);
    }
    if (options.onReleaseRequested != null && !isStopped) {
      sessions.callbacks.run(() -> options.onReleaseRequested.accept(request));
    }
  }

  /** Reports the lock as lost to its holder, which keeps it until it unlocks. */
  void announceClose(LockLostException notice) {
    closeNotice = notice;
    signalLoss(notice);
  }

  void onUnlockResult(RuntimeException error) {
    for (CompletableFuture<Boolean> result : unlocking) {
      if (error == null) {
        result.complete(result == firstUnlock);
      } else {
        result.completeExceptionally(error);
      }
    }
    unlocking.clear();
  }

  /**
   * Ends the claim. {@code cause} goes to the {@code onLost} listeners, and {@code error} to any
   * caller that is waiting for the grant or the unlock. Either can be null.
   */
  void end(LockLostException cause, RuntimeException error) {
    sessions.alarm.remove(this);
    reason = cause;
    confirmedOutcome = cause == null && error == null ? firstOutcome : null;
    isStopped = true;
    hasEnded = true;
    loss = cause == error ? cause : null;
    if (cause != null) {
      hold.noteLoss();
      signalLoss(cause);
    }
    if (error != null) {
      answer.completeExceptionally(error);
    }
    onUnlockResult(error);
  }

  /** Thread-safe. The application gets only the first signal. */
  private void signalLoss(LockLostException cause) {
    if (listener != null) {
      listener.onLost(key(), cause);
    }
    if (options.onLost != null && !hasCalledOnLost.getAndSet(true)) {
      sessions.callbacks.run(() -> options.onLost.accept(cause));
    }
  }

  /** Runs a queue listener unless the wait is over by then, when a position would only confuse. */
  private void callWhileWaiting(Runnable callback) {
    sessions.callbacks.run(() -> {
      if (!answer.isDone() && !isStopped) {
        callback.run();
      }
    });
  }

  /** Returns true if the lock is held, and otherwise fails {@code result}. */
  private boolean checkHeld(CompletableFuture<?> result) {
    if (!isStopped) {
      hold.expireIfDue();
    }
    if (closeNotice != null || isStopped && sessions.isClosing) {
      result.completeExceptionally(Sessions.closedError());
    } else if (isStopped) {
      result.completeExceptionally(
          reason == null ? hold.ticket.loss("EXPIRED", "is no longer held") : reason);
    }
    return !result.isDone();
  }
}
