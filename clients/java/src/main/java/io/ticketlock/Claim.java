package io.ticketlock;

import io.ticketlock.v1.Outcome;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/**
 * One call of {@link Client#lock}, and the state behind its {@link Lock}. Only the loop may change
 * it, except for the fields that record what the application has done.
 */
final class Claim {
  /** Learns in the loop what stops the work. A slow callback of the application cannot delay it. */
  interface Listener {
    /** Any thread may call this. */
    boolean isStopRequested();

    void onLost(String key, LockLostException error);

    void onClosing();

    void onReleaseRequested(ReleaseRequest request);
  }

  final Sessions sessions;
  final LockOptions options;

  /** The result is null if the claim was left out of a {@link Chain}. */
  final CompletableFuture<Lock> answer = new CompletableFuture<>();

  /** Set before such an answer if the caller has to go on key by key. */
  boolean isFallback;

  /**
   * Set before the request if closing has to wait for the work under this claim. Otherwise null.
   */
  Listener listener;

  /** A claim stops when its unlock begins, and ends with the result. */
  volatile boolean isStopped;

  /** Why the lock has ended, unless the application has asked for that. */
  volatile LockLostException reason;

  /** The outcome that the server has confirmed, or null. */
  volatile Outcome confirmedOutcome;

  /** True while a lambda of the application runs under this claim. */
  volatile boolean isInBlock;

  /** The application has called an unlock, other than from a callback. */
  volatile boolean isGivenBack;

  /**
   * The ticket's deadline when the claim's own thread read that the lock is not held. If a late
   * renewal moves the deadline, that reading does not count for a later loss.
   */
  volatile long endSeenAt = Clock.NEVER;

  /** The latest status in the queue, or null. */
  volatile WaitStatus waitStatus;

  private final Hold.Place place;

  /** Those who wait for the unlock. Only the first one can have released the lock. */
  private final List<CompletableFuture<Boolean>> unlocking = new ArrayList<>(1);

  private CompletableFuture<Boolean> firstUnlock;

  /** The outcome of the first unlock, or null. Later ones are not sent. */
  private Outcome firstOutcome;

  private volatile Hold hold;
  private boolean hasEnded;

  /** What an unlock throws. It differs from the reason after the client was closed. */
  private LockLostException loss;

  /** Keeps a copy of the options. The request belongs to the current thread. */
  Claim(Sessions sessions, String key, LockOptions options) {
    this.sessions = sessions;
    this.options = Arguments.required("options", options).copy().checked();
    place = new Hold.Place(Thread.currentThread(), Arguments.required("key", key));
  }

  /** The application's thread calls this before an unlock. */
  void noteUnlock() {
    if (Thread.currentThread() == place.thread() || !sessions.callbacks.isCurrentThread()) {
      isGivenBack = true;
    }
  }

  /** The application's thread calls this when it learns that the lock is not held. */
  void noteEndSeen(long deadline) {
    if (Thread.currentThread() == place.thread()) {
      endSeenAt = deadline;
    }
  }

  /** After a failure: true if the client has refused the request without asking a server. */
  boolean isRefusedLocally() {
    return hold == null;
  }

  String key() {
    return place.key();
  }

  /** Returns why the request has no server, if that is known, or null. Any thread may call this. */
  TicketlockException outage() {
    Connection connection = hold == null ? null : hold.connection;
    return connection == null ? null : connection.session.outage();
  }

  /**
   * Returns null if the lock is certainly held, or the application has released it. The
   * application's threads call this after the grant.
   */
  LockLostException findLoss() {
    if (!isStopped && hold.ticket.deadline <= Clock.now()) {
      // The loop has not noticed yet. The lock ends even if a renewal arrives before this task.
      sessions.ask(
          result -> {
            hold.connection.expire(hold.ticket);
            result.complete(null);
          });
    }
    return reason;
  }

  /** The application's threads call this after the grant. */
  boolean isStopRequested() {
    boolean isLost = findLoss() != null;
    if (isLost) {
      noteEndSeen(hold.ticket.deadline);
    }
    if (listener == null) {
      return isLost;
    }

    if (isLost && !listener.isStopRequested()) {
      // The loop is about to tell the listener, which has to know before the work does.
      sessions.ask(result -> result.complete(null));
    }
    return listener.isStopRequested();
  }

  /**
   * Returns the loss that the unlock or an event has reported, or null. Any thread may call this
   * after the grant.
   */
  LockLostException lossAfterUnlock() {
    return reason == null ? hold.ticket.lossDuringUnlock : reason;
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

  /** Also requests as many of the later keys as fit into a chain, and leaves out the others. */
  void acquireWith(List<Claim> later) {
    acquire();
    if (later.isEmpty()) {
      return;
    }

    Chain chain = isRefusedLocally() ? null : hold.connection.session.beginChain(hold.ticket);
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

  /** Returns false if the claim is left out. */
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
    Hold own = sessions.own.get(place);
    if (own != null) {
      own.expireIfDue();
    }

    Hold lost = sessions.lost.find(place);
    if (lost != null) {
      String text = lost.loss.text() + "; unlock it before this thread acquires it again";
      end(null, new LockLostException(lost.loss.reason(), text));
    } else if (own == null || own.loss != null) {
      send();
    } else if (own.isJob()) {
      // Only the outcome of the last entry would reach the server.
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

  /**
   * Releases the lock, or leaves the queue. The result is false if the claim had stopped before.
   */
  void unlock(Outcome outcome, CompletableFuture<Boolean> result) {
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
    if (options.onQueued != null) {
      callWhileWaiting(() -> options.onQueued.accept(status.ahead()));
    }
    if (options.onWait != null) {
      callWhileWaiting(() -> options.onWait.accept(status));
    }
  }

  void onGranted(Ticket ticket) {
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
   * {@code cause} goes to the callback, and {@code error} to a caller that waits for the grant or
   * for the unlock. Both can be null.
   */
  void end(LockLostException cause, RuntimeException error) {
    reason = cause;
    confirmedOutcome = cause == null && error == null ? firstOutcome : null;
    isStopped = true;
    hasEnded = true;
    loss = cause == error ? cause : null;
    if (cause != null && listener != null) {
      listener.onLost(key(), cause);
    }
    if (cause != null && options.onLost != null) {
      sessions.callbacks.run(() -> options.onLost.accept(cause));
    }
    if (error != null) {
      answer.completeExceptionally(error);
    }
    onUnlockResult(error);
  }

  /** After the wait, the position would only be confusing. */
  private void callWhileWaiting(Runnable callback) {
    sessions.callbacks.run(
        () -> {
          if (!answer.isDone() && !isStopped) {
            callback.run();
          }
        });
  }

  /** Fails the result unless the lock is held. */
  private boolean checkHeld(CompletableFuture<?> result) {
    if (!isStopped) {
      hold.expireIfDue();
    }
    if (isStopped && sessions.isClosing) {
      result.completeExceptionally(Sessions.closedError());
    } else if (isStopped) {
      result.completeExceptionally(
          reason == null ? hold.ticket.loss("EXPIRED", "is no longer held") : reason);
    }
    return !result.isDone();
  }
}
