package ticketlock

// This file implements the session's safety margin. A callback's lock is reported lost before its lease expires, so that the callback has
// time to stop before anyone else can acquire the lock. Only a tick reports this early loss, and only after a last-chance renewal has gone
// unconfirmed. Until then, the lock is valid up to its normal deadline.

import "time"

const (
	// Leases shorter than this have no margin.
	marginLeaseMin = 3 * time.Second
	marginMax      = 5 * time.Second
	// The maximum time to wait for the confirmation of a last-chance renewal.
	lastChanceTimeoutMax = time.Second
)

// lastChance is the state of a lock's last-chance renewal, which starts just before the margin. Any confirmation of the lease resets it.
type lastChance struct {
	isActive bool
	// When the renewal was sent. If another renewal was already in flight or there was no stream, this is when the attempt started.
	since time.Duration
	// The renewal is queued, but the writer has not sent it yet.
	isUnsent bool
	// The attempt was restarted after a stall. This is allowed only once, so that a process that keeps stalling does not use up its whole
	// margin.
	wasRestarted bool
}

func (d *lastChance) onRenewalSent(now time.Duration) {
	if d.isUnsent {
		d.isUnsent = false
		d.since = now
	}
}

// marginFor returns the margin for a lease of the given length: how long before the lease expires the lock is reported lost.
func (t *ticket) marginFor(length time.Duration) time.Duration {
	if !t.isForWork || t.options.NoAutoRenew || length < marginLeaseMin {
		return 0
	}
	return min(length/6, marginMax)
}

// margin returns the margin of the current lease. It is 0 for the last lease before a limit, which has its own (see limits.go).
func (t *ticket) margin() time.Duration {
	if t.isLastLease() {
		return 0
	}
	return t.marginFor(min(t.lease, t.confirmedLength))
}

// beforeMargin shortens the time until the next renewal by the margin, but at most by half, so that the margin does not shorten the outage
// that the lock can survive.
func beforeMargin(interval, margin time.Duration) time.Duration {
	return interval - min(margin, interval/2)
}

func (t *ticket) marginStart() time.Duration { return t.deadline - t.margin() }

func (t *ticket) lastChanceTimeout() time.Duration {
	return min(t.margin()/2, lastChanceTimeoutMax)
}

// lastChanceStart returns when to start the last-chance renewal. For a lock without a margin, this is the lease deadline.
func (t *ticket) lastChanceStart() time.Duration { return t.marginStart() - t.lastChanceTimeout() }

// nextLeaseCheck returns when to start the last-chance renewal or, if one is running, when to give up the lock.
func (t *ticket) nextLeaseCheck() time.Duration {
	if !t.lastChance.isActive {
		return t.lastChanceStart()
	}
	reportAt := max(t.marginStart(), t.lastChance.since+t.lastChanceTimeout())
	return min(reportAt, t.deadline)
}

// checkMargin starts the last-chance renewal or gives up the lock, if nextLeaseCheck is due. The lock must be held, and its deadline must
// not have passed.
func (s *session) checkMargin(t *ticket, now time.Duration) {
	due := t.nextLeaseCheck()
	switch {
	case now < due:
	case !t.lastChance.isActive:
		s.startLastChance(t, now)
	case now > due+stallMin && !t.lastChance.wasRestarted:
		// The client stalled, so the confirmation may be waiting unread in the socket.
		s.startLastChance(t, now)
		t.lastChance.wasRestarted = true
	default:
		s.giveUp(t, now)
	}
}

func (s *session) startLastChance(t *ticket, now time.Duration) {
	t.lastChance = lastChance{isActive: true, since: now}
	if s.welcomed && !t.renewing {
		t.lastChance.isUnsent = true
		s.renew(t)
	}
}

// abandonEarly unlocks a given-up lock now instead of waiting out its margin. Call it once nothing uses the lock any more. It reports
// whether it queued an unlock.
func (s *session) abandonEarly(t *ticket, now time.Duration) bool {
	if t.phase != givenUp || t.margin() == 0 || now >= t.leaseEnd {
		return false
	}
	// The response to this unlock makes the one that giveUp scheduled for the end of the lease obsolete.
	t.leaseEnd = now
	s.outbox.add(t.abandonment())
	return true
}
