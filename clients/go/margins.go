package ticketlock

// This part of the session reports the loss of a lock before its lease ends, so that the work has time to stop while nobody else can
// have the lock. Only a tick does that, and only after a renewal has stayed without a confirmation. Until then, the deadline counts.

import "time"

const (
	// A shorter lease has no margin.
	marginLeaseMin = 3 * time.Second
	marginMax      = 5 * time.Second
	// The longest time for which a doubt waits for a confirmation.
	doubtPatienceMax = time.Second
)

// doubt is the last attempt to renew a lock before its margin. Each confirmation ends it.
type doubt struct {
	isActive bool
	// The time of its renewal. If one was already in flight, or there was no stream, it is the time at which the doubt began.
	since time.Duration
	// Its renewal still waits for the writer.
	isUnsent bool
	// It has begun again after a stall. A program that keeps stalling must not lose its whole margin.
	wasRestarted bool
}

func (d *doubt) onRenewalSent(now time.Duration) {
	if d.isUnsent {
		d.isUnsent = false
		d.since = now
	}
}

// marginFor returns how long before the end of a lease of this length its loss is reported.
func (t *ticket) marginFor(length time.Duration) time.Duration {
	if !t.isForWork || t.options.NoAutoRenew || length < marginLeaseMin {
		return 0
	}
	return earlier(length/6, marginMax)
}

// margin is 0 for a lease that reaches the limit of the lock, because no renewal could extend it.
func (t *ticket) margin() time.Duration {
	isLastLease := t.limit != never && (t.leaseEnd >= t.limit || t.confirmedLength < t.lease)
	if isLastLease {
		return 0
	}
	return t.marginFor(earlier(t.lease, t.confirmedLength))
}

// beforeMargin shortens the pause before a renewal, so that the margin does not shorten the outage that the lock survives.
func beforeMargin(pause, margin time.Duration) time.Duration { return pause - earlier(margin, pause/2) }

func (t *ticket) marginStart() time.Duration { return t.deadline - t.margin() }

func (t *ticket) doubtPatience() time.Duration { return earlier(t.margin()/2, doubtPatienceMax) }

// doubtStart is the deadline for a lock without a margin.
func (t *ticket) doubtStart() time.Duration { return t.marginStart() - t.doubtPatience() }

// nextLeaseCheck returns the time of the next step towards the loss: the doubt, or the report.
func (t *ticket) nextLeaseCheck() time.Duration {
	if !t.doubt.isActive {
		return t.doubtStart()
	}
	reportAt := later(t.marginStart(), t.doubt.since+t.doubtPatience())
	return earlier(reportAt, t.deadline)
}

// checkMargin takes that step if it is due. The lock is held, and its deadline has not passed.
func (s *session) checkMargin(t *ticket, now time.Duration) {
	due := t.nextLeaseCheck()
	switch {
	case now < due:
	case !t.doubt.isActive:
		s.startDoubt(t, now)
	case now > due+stallMin && !t.doubt.wasRestarted:
		// The confirmation may be waiting in the socket.
		s.startDoubt(t, now)
		t.doubt.wasRestarted = true
	default:
		s.giveUp(t, now)
	}
}

func (s *session) startDoubt(t *ticket, now time.Duration) {
	t.doubt = doubt{isActive: true, since: now}
	if s.welcomed && !t.renewing {
		t.doubt.isUnsent = true
		s.renew(t)
	}
}

// abandonEarly ends the margin of a lost lock, because nothing uses the lock any more. It returns true if it has added a call.
func (s *session) abandonEarly(t *ticket, now time.Duration) bool {
	if t.phase != givenUp || t.margin() == 0 || now >= t.leaseEnd {
		return false
	}
	// The response makes the unlock obsolete that is planned for the end of the lease.
	t.leaseEnd = now
	s.outbox.add(t.abandonment())
	return true
}
