package io.ticketlock;

import io.ticketlock.v1.Outcome;
import java.time.Duration;
import java.util.OptionalInt;

/** A lock that this client holds. It is renewed until it is released or lost. Any thread can use it. */
public final class Lock implements AutoCloseable {
    private final Claim claim;
    private final Ticket ticket;
    private final long fencingToken;
    private final OptionalInt slot;

    Lock(Claim claim, Ticket ticket) {
        this.claim = claim;
        this.ticket = ticket;
        fencingToken = ticket.token;
        slot = ticket.slot;
    }

    /** The name of the lock. */
    public String key() {
        return ticket.key;
    }

    /**
     * Higher than all earlier tokens of this key. Resources should refuse writes with a smaller token than the highest
     * one that they have seen.
     */
    public long fencingToken() {
        return fencingToken;
    }

    /** With permits: a number from 0 to capacity - 1 that no other holder has. */
    public OptionalInt slot() {
        return slot;
    }

    /** True if the lock is certainly held at this moment. */
    public boolean isHeld() {
        return validSeconds() > 0;
    }

    /** The time for which the lock is certainly held without another renewal. */
    public Duration validFor() {
        return Clock.duration(validSeconds());
    }

    /** Starts a new lease now. The lock never ends earlier for it. Throws {@link LockLostException} if it has ended. */
    public void extend(Duration ttl) {
        claim.sessions.<Void>ask(result -> claim.extend(ttl, result));
    }

    /**
     * Leaves the lock to its lease. Returns the fencing token, with which any client can call {@link Client#renew} and
     * {@link Client#unlockToken}.
     */
    public long detach() {
        claim.sessions.ask(claim::detach);
        return fencingToken;
    }

    /**
     * Releases the lock after successful work. Throws {@link LockLostException} if it was lost before. After
     * {@link UnavailableException}, the release continues in the background.
     */
    public void unlock() {
        finish(Messages.SUCCESS);
    }

    /** Releases the lock, and tells the next holder whether the work was successful. */
    public void unlock(boolean success, String note) {
        finish(Messages.outcome(success, Arguments.required("note", note)));
    }

    /** Like {@link #unlock()}, but returns false if there was nothing to release, because the lock was released or lost before. */
    public boolean release() {
        try {
            return finish(Messages.SUCCESS);
        } catch (LockLostException error) {
            return false;
        }
    }

    /**
     * Releases the lock. Throws {@link LockLostException} if it was lost before. If no server responds, the release
     * continues in the background.
     */
    @Override
    public void close() {
        close(null);
    }

    /** Ends work that relied on the lock until now. Unlike {@link #close()}, this also reports that the client has released it. */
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
            Settings.LOG.log(System.Logger.Level.WARNING, error.getMessage());
        }
    }

    /** Returns true if this call has released the lock. */
    private boolean finish(Outcome outcome) {
        return claim.sessions.<Boolean>ask(result -> claim.unlock(outcome, result));
    }

    private double validSeconds() {
        return claim.isStopped ? 0 : Math.max(0, ticket.deadline - Clock.now());
    }
}
