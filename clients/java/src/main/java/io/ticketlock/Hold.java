package io.ticketlock;

import io.ticketlock.Ticket.Phase;
import io.ticketlock.v1.LockMode;
import io.ticketlock.v1.LockRequest;
import io.ticketlock.v1.Outcome;
import java.util.ArrayList;
import java.util.List;

/**
 * A ticket, and the claims that share it: the first request of a thread, and its re-entries. Only
 * the loop may use the methods.
 */
final class Hold implements Ticket.Observer {
  record Place(Thread thread, String key) {}

  final List<Claim> claims = new ArrayList<>(1);

  /** Both are replaced if the request moves to another session. */
  Ticket ticket;

  volatile Connection connection;
  final Place place;

  /** Set if the lock was lost before its unlock. */
  LockLostException loss;

  /** The claims at the time of that loss. */
  private List<Claim> lostClaims = List.of();

  private final Sessions sessions;
  private final LockOptions options;
  private final long waitEnd;

  /** A re-entry does not change this. */
  private final boolean isForWork;

  /** The number of partitions that have referred to another one. */
  private int hops;

  private boolean hasQueued;

  /** Set while the lock is held. */
  private Nesting.Entry nestingEntry;

  Hold(Sessions sessions, Place place, Claim claim) {
    this.sessions = sessions;
    this.place = place;
    options = claim.options;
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

  /** Like {@link #send}, as the next member of a chain. Returns false if the key cannot join it. */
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
    ticket = new Ticket(this, place.key(), options.terms, options.autoRenew, waitEnd);
    ticket.margin.isForWork = isForWork;
  }

  boolean isJob() {
    return Messages.isJob(options.terms);
  }

  /** True if this is a reader's lock, and the request is a writer's. */
  boolean needsUpgradeFor(LockRequest other) {
    return Messages.isShared(options.terms) && Messages.isExclusive(other);
  }

  /** True if a re-entry in the mode of the request can join this lock. */
  boolean covers(LockRequest other) {
    LockRequest terms = options.terms;
    if (Messages.isExclusive(terms) && Messages.isShared(other)) {
      return true;
    }
    return terms.getMode() == other.getMode()
        && terms.getPermits() == other.getPermits()
        && terms.getCapacity() == other.getCapacity();
  }

  /** After a loss: true if the thread is still inside a lambda that runs under this lock. */
  boolean hasOpenBlock() {
    return lostClaims.stream().anyMatch(claim -> claim.isInBlock);
  }

  /** After a loss: true if the thread may still work as if it had the lock. */
  boolean isReliedOn() {
    boolean isUnlocked = lostClaims.stream().allMatch(claim -> claim.isGivenBack);
    boolean isKnown = lostClaims.stream().anyMatch(claim -> claim.endSeenAt == ticket.deadline);
    return hasOpenBlock() || !(isUnlocked || isKnown);
  }

  /** The thread has released the lock, with all its entries. */
  void noteGivenBack() {
    for (Claim claim : loss == null ? claims : lostClaims) {
      claim.isGivenBack = true;
    }
  }

  /** An entry has been unlocked after its end. */
  void onLateUnlock() {
    boolean isUnlocked = lostClaims.stream().allMatch(claim -> claim.isGivenBack);
    if (loss != null && isUnlocked && !hasOpenBlock()) {
      connection.session.onWorkStopped(ticket);
    }
  }

  /** Reports the end of the lease now, instead of at the next tick. */
  void expireIfDue() {
    if (ticket.deadline <= Clock.now()) {
      connection.expire(ticket);
    }
  }

  /** Releases the lock, or leaves the queue. */
  void release(Outcome outcome) {
    forget();
    if (ticket.phase == Phase.ENDED) {
      // The request is on its way to another session.
      end(null, null);
    } else {
      connection.session.unlock(ticket, outcome, Clock.now());
    }
  }

  void detach() {
    connection.session.detach(ticket);
    end(null, null);
  }

  /**
   * Ends the claims, except those whose work is awaited, but keeps the lock. Returns true if a
   * callback will be told.
   */
  boolean announceClose() {
    boolean isTold = false;
    for (Claim claim : claims) {
      if (ticket.phase != Phase.HELD) {
        claim.end(null, Sessions.closedError());
      } else if (claim.listener != null) {
        claim.listener.onClosing();
      } else {
        claim.end(closedLoss(), null);
        isTold |= claim.options.onLost != null;
      }
    }
    claims.removeIf(claim -> claim.isStopped);
    return isTold;
  }

  /** Leaves the lock to its lease, because its work still runs at the end of closing. */
  void abandon() {
    connection.session.detach(ticket);
    end(closedLoss(), null);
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
      Settings.LOG.log(
          System.Logger.Level.WARNING,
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
        claims.get(0).onGranted(ticket);
      }
    } else if (ticket.phase == Phase.ENDED
        && sessions.partitions.follow(place.key(), error, connection.servers.current(), hops)) {
      sessions.loop.postLater(Partitions.pause(hops), this::send);
      hops++;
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
