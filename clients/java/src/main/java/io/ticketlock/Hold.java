package io.ticketlock;

import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.LockMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.Outcome;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;

/**
 * A ticket and the claims that share it: a thread's original request and its re-entries. Its
 * methods must run on the loop thread.
 */
final class Hold implements Ticket.Recipient {
  record Place(Thread thread, String key) {}

  final List<Claim> claims = new ArrayList<>(1);

  /** The ticket and the connection are replaced if the request moves to another session. */
  Ticket ticket;

  volatile Connection connection;
  final Place place;

  /** A snapshot for other threads. Null until the lock is held. */
  volatile Margin.Times times;

  /** Set if the lock was lost before it was unlocked. */
  LockLostException loss;

  /** Null unless the observer has been told of the grant. Set by the acquiring thread. */
  volatile ObservedHold observed;

  /** The claims that were open when the lock was lost. */
  private List<Claim> lostClaims = List.of();

  private final Sessions sessions;
  private final LockOptions options;
  private final long waitEnd;

  /** True if the original claim belongs to a {@link Run}. Re-entries do not change this. */
  private final boolean isForWork;

  /** How often the request has been redirected to another keyspace partition. */
  private int hops;

  private boolean hasQueued;

  /** The terms to send: those of the options, or a copy with the observer's metadata. */
  private LockRequest sentTerms;

  /** Set while the lock is held. */
  private Nesting.Entry nestingEntry;

  Hold(Sessions sessions, Place place, Claim claim) {
    this.sessions = sessions;
    this.place = place;
    options = claim.options;
    sentTerms = claim.observedTerms == null ? options.terms : claim.observedTerms;
    isForWork = claim.listener != null;
    waitEnd =
        options.terms.hasWaitTimeout()
            ? Clock.after(Clock.now(), Messages.nanos(options.terms.getWaitTimeout()))
            : Clock.NEVER;
    claims.add(claim);
    sessions.holds.add(this);
  }

  void send() {
    if (!claims.isEmpty()) {
      createTicket();
      if (Messages.canWait(options.terms)) {
        ticket.enclosing = sessions.nesting.enclosing(place.thread());
      }
      connection = sessions.connection(place.key(), true);
      connection.session.lock(ticket);
    }
  }

  /** Like {@link #send}, but adds the request to a chain. Returns false if it cannot be chained. */
  boolean sendAfter(Hold previous, Chain chain) {
    Partitions partitions = sessions.partitions;
    if (!partitions.endpoints(place.key()).equals(partitions.endpoints(previous.place.key()))) {
      return false;
    }

    createTicket();
    if (Messages.canWait(options.terms)) {
      ticket.enclosing = Nesting.enclosingAfter(previous.ticket);
    }
    connection = previous.connection;
    return chain.add(ticket);
  }

  private void createTicket() {
    ticket = new Ticket(this, place.key(), sentTerms, options.autoRenew, waitEnd);
    ticket.margin.isForWork = isForWork;
  }

  boolean isJob() {
    return Messages.isJob(options.terms);
  }

  /** True if this lock is shared and the other request is exclusive. */
  boolean needsUpgradeFor(LockRequest other) {
    return Messages.isShared(options.terms) && Messages.isExclusive(other);
  }

  /** True if the other request's mode and permits allow it to re-enter this lock. */
  boolean covers(LockRequest other) {
    LockRequest terms = options.terms;
    if (Messages.isExclusive(terms) && Messages.isShared(other)) {
      return true;
    }
    return terms.getMode() == other.getMode()
        && terms.getPermits() == other.getPermits()
        && terms.getCapacity() == other.getCapacity();
  }

  /** For a lost lock: true if the thread is still inside a callback that runs under it. */
  boolean hasOpenBlock() {
    return lostClaims.stream().anyMatch(claim -> claim.isInBlock);
  }

  /** For a lost lock: true if the thread may still act as if it held the lock. */
  boolean isReliedOn() {
    boolean isUnlocked = lostClaims.stream().allMatch(claim -> claim.isUnlockedByApplication);
    boolean isKnown = lostClaims.stream().anyMatch(claim -> claim.endSeenAt == ticket.deadline);
    return hasOpenBlock() || !(isUnlocked || isKnown);
  }

  /** Marks all claims as unlocked, after the thread has released the lock by its fencing token. */
  void noteUnlockedByApplication() {
    for (Claim claim : loss == null ? claims : lostClaims) {
      claim.isUnlockedByApplication = true;
    }
  }

  /**
   * Handles the unlock of a claim that has already ended. Tells the session once a lost lock is no
   * longer in use, so that the next holder need not wait out the margin.
   */
  void onLateUnlock() {
    boolean isUnlocked = lostClaims.stream().allMatch(claim -> claim.isUnlockedByApplication);
    if (loss != null && isUnlocked && !hasOpenBlock()) {
      connection.session.onWorkStopped(ticket);
    }
  }

  /** If the lease has expired, reports that now instead of at the next tick. */
  void expireIfDue() {
    if (ticket.deadline <= Clock.now()) {
      connection.expire(ticket);
    }
  }

  /** Releases the lock, or leaves the queue. */
  void release(Outcome outcome) {
    forget();
    if (ticket.phase == Phase.ENDED) {
      // The request is moving to another session, so there is nothing to cancel.
      end(null, null);
    } else {
      connection.session.unlock(ticket, outcome, Clock.now());
    }
  }

  /** Stops the observer's clock for the hold. Thread-safe. */
  void noteLoss() {
    if (observed != null) {
      observed.noteEnd();
    }
  }

  void detach() {
    if (observed != null) {
      observed.noteDetach();
    }
    connection.session.detach(ticket);
    end(null, null);
  }

  /**
   * Tells the claims that the client is closing, without releasing the lock. Code that may still be
   * running under the lock is told to stop but keeps its claim; all other claims end. Returns true
   * if an {@code onLost} listener will be called.
   *
   * @param finished the threads that will never run application code again
   */
  boolean announceClose(Set<Thread> finished) {
    boolean isTold = false;
    for (Claim claim : claims) {
      if (ticket.phase != Phase.HELD) {
        claim.end(null, Sessions.closedError());
      } else if (claim.listener != null) {
        claim.listener.onClosing();
      } else {
        if (isInUse(claim, finished)) {
          claim.announceClose(closedLoss());
        } else {
          claim.end(closedLoss(), null);
        }
        isTold |= claim.options.onLost != null;
      }
    }
    claims.removeIf(claim -> claim.isStopped);
    return isTold;
  }

  /** Ends the claims that {@link #announceClose} has kept, if they are no longer in use. */
  void endUnusedClaims(Set<Thread> finished) {
    for (Claim claim : claims) {
      if (claim.closeNotice != null && !isInUse(claim, finished)) {
        claim.end(closedLoss(), null);
      }
    }
    claims.removeIf(claim -> claim.isStopped);
  }

  /**
   * The client cannot see a {@code try} block, so it assumes that the acquiring thread uses a lock
   * until it unlocks, closes the client itself, or has finished.
   */
  private boolean isInUse(Claim claim, Set<Thread> finished) {
    if (finished.contains(place.thread())) {
      return false;
    }
    return claim.isForBlock || !sessions.closers.contains(place.thread());
  }

  /** True if a block of this thread holds the lock. */
  boolean isHeldByBlockOf(Thread thread) {
    return place.thread() == thread && claims.stream().anyMatch(claim -> claim.isForBlock);
  }

  /** Lets the lease expire, because the lock is still in use when closing times out. */
  void abandon() {
    sessions.log.warn(
        "thread \""
            + place.thread().getName()
            + "\" still holds lock "
            + place.key()
            + " after the client was closed; the lock will be released when its lease expires."
            + " Unlock it before you close the client");
    connection.session.detach(ticket);
    LockLostException abandonment = closedLoss();
    end(abandonment, abandonment);
  }

  private LockLostException closedLoss() {
    return new LockLostException(
        "CLOSED", "the client was closed while holding lock " + place.key());
  }

  @Override
  public void onQueued(WaitStatus status) {
    if (!hasQueued
        && sessions.own.containsKey(place)
        && options.terms.getMode() != LockMode.LOCK_MODE_PERMITS) {
      sessions.log.warn(
          "thread "
              + place.thread().getName()
              + " is waiting for lock "
              + place.key()
              + ", which it already holds; use reentrant()");
    }
    hasQueued = true;
    claims.forEach(claim -> claim.onQueued(status));
  }

  @Override
  public void onAnswer(TicketlockException error) {
    if (error == null) {
      if (!claims.isEmpty()) {
        sessions.own.putIfAbsent(place, this);
        sessions.lost.onGranted(place);
        nestingEntry = sessions.nesting.add(place.thread(), ticket);
        times = ticket.margin.times();
        claims.get(0).onGranted(ticket);
      }
    } else if (ticket.phase == Phase.ENDED
        && sessions.partitions.follow(place.key(), error, connection.servers.current(), hops)) {
      sessions.loop.postLater(Partitions.redirectDelay(hops), this::send);
      hops++;
    } else if (ticket.phase == Phase.ENDED
        && error.reason().equals("INVALID_METADATA")
        && sentTerms != options.terms) {
      // The server's limit is below the default, so resend without the observer's metadata.
      sentTerms = options.terms;
      sessions.loop.post(this::send);
    } else {
      end(null, error);
    }
  }

  @Override
  public void onOverflow() {
    sessions.loop.post(this::send);
  }

  @Override
  public void onLeftOut(boolean isFallback) {
    forget();
    claims.forEach(claim -> claim.leaveOut(isFallback));
    claims.clear();
  }

  @Override
  public void onContended(long waiters) {
    claims.forEach(claim -> claim.onContended(waiters));
  }

  @Override
  public void onReleaseRequested(ReleaseRequest request) {
    claims.forEach(claim -> claim.onReleaseRequested(request));
  }

  @Override
  public void onTimesChanged() {
    times = ticket.margin.times();
    claims.forEach(Claim::onTimesChanged);
  }

  @Override
  public void onLost(LockLostException error) {
    loss = error;
    lostClaims = List.copyOf(claims);
    if (sessions.own.getOrDefault(place, this) == this) {
      sessions.lost.add(this);
    }
    end(error, error);
  }

  @Override
  public void onUnlockOverdue() {
    String text =
        "no server acknowledged the release of "
            + place.key()
            + "; retrying until the client is closed";
    claims.forEach(claim -> claim.onUnlockResult(new UnavailableException("UNAVAILABLE", text)));
  }

  @Override
  public void onUnlocked(TicketlockException error) {
    end(error instanceof LockLostException loss ? loss : null, error);
  }

  private void end(LockLostException reason, TicketlockException error) {
    forget();
    claims.forEach(claim -> claim.end(reason, error));
    claims.clear();
  }

  private void forget() {
    sessions.holds.remove(this);
    sessions.own.remove(place, this);
    if (nestingEntry != null) {
      sessions.nesting.remove(place.thread(), nestingEntry);
      nestingEntry = null;
    }
  }
}
