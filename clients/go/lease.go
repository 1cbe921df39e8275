package ticketlock

import (
	"context"
	"errors"
	"time"

	pb "ticketlock/v1"
)

const (
	// The shortest pause between renewals.
	renewPause = 50 * time.Millisecond
	// The time in which the reason of a loss can still arrive after a refused renewal.
	reasonTimeout = time.Second
)

// lease contains the results of the renewals of a lock.
type lease struct {
	ttl time.Duration
	// The lock is certainly held until the first time. The server ends the lease a little later.
	heldUntil, serverEnd time.Duration
	expiryReason         string
}

func newLease(ttl time.Duration) lease {
	if ttl == 0 {
		ttl = 30 * time.Second
	}
	return lease{ttl: ttl, expiryReason: "EXPIRED"}
}

// IsHeld returns true if the lock is certainly held at this moment.
func (l *Lock) IsHeld() bool { return l.ValidFor() > 0 }

// ValidFor returns the time for which the lock is certainly held without another renewal.
func (l *Lock) ValidFor() time.Duration {
	if l.held.Err() != nil {
		return 0
	}
	return later(0, l.currentLease().heldUntil-now())
}

// Extend starts a new lease now, with a new length unless ttl is 0. The lock never ends earlier for it. It returns ErrLockLost if
// the lock has ended.
func (l *Lock) Extend(ctx context.Context, ttl time.Duration) error {
	if left := l.ValidFor(); left > 0 {
		if err := l.renew(ctx, ttl, earlier(left, l.client.timeout)); err != nil || l.IsHeld() {
			return err
		}
	}
	return l.notHeld()
}

func (l *Lock) currentLease() lease {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.lease
}

// renew extends the lease, and determines until when the lock is held.
func (l *Lock) renew(ctx context.Context, ttl, timeout time.Duration) error {
	sent := now()
	item := &pb.RenewItem{Key: l.Key(), FencingToken: l.FencingToken(), Ttl: optional(ttl)}
	length, err := l.client.sendRenewal(ctx, item, sent+timeout, true)
	if err != nil {
		return err
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if length == 0 {
		l.lease.heldUntil = 0
		err := l.lost(l.lease.expiryReason, "has ended")
		// The stream tells the reason, if there is one.
		time.AfterFunc(reasonTimeout, func() { l.end(err, nil) })
		return err
	}
	if ttl != 0 {
		l.lease.ttl = ttl
	}
	if l.options.MaxHold != 0 && length < certainPart(l.lease.ttl) {
		l.lease.expiryReason = "MAX_HOLD"
	}
	l.lease.heldUntil = later(l.lease.heldUntil, sent+certainPart(length))
	l.lease.serverEnd = later(l.lease.serverEnd, now()+length)
	return nil
}

// keepLease confirms the grant, renews the lease unless the application does, and reports its end.
func (l *Lock) keepLease() {
	if err := l.renew(l.held, 0, l.client.timeout); err != nil {
		l.leave(err)
		return
	}
	close(l.confirmed)
	problem := "was not extended in time"
	for l.IsHeld() {
		if !l.options.NoAutoRenew && pause(l.held, later(renewPause, l.ValidFor()/3)) {
			err := l.renew(l.held, 0, l.ValidFor())
			if err == nil {
				continue
			} else if errors.Is(err, ErrLockLost) {
				return
			}
			problem = "could not be renewed: " + err.Error()
		}
		pause(l.held, l.ValidFor())
	}
	l.end(l.lost(l.currentLease().expiryReason, problem), l.abandon)
}

// abandon ends a lock whose lease is over. A server that restarts would start the lease again.
func (l *Lock) abandon() {
	pause(l.client.open, l.currentLease().serverEnd-now())
	var outcome *pb.Outcome
	if l.options.LockDelay != 0 {
		// Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
		outcome = &pb.Outcome{Status: pb.OutcomeStatus_OUTCOME_STATUS_LOST}
	}
	l.sendUnlock(outcome, true)
}

// certainPart shortens a lease, because the clocks of client and server may differ by 1 %.
func certainPart(length time.Duration) time.Duration {
	return length - length/50
}
