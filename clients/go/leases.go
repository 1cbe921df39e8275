package ticketlock

// This part of the session knows when locks must be renewed, and when they expire. All locks are renewed together, in rounds.

import (
	"time"

	pb "ticketlock/v1"
)

// The minimum time between two rounds, and between two searches for expired locks. Both visit all tickets.
const roundPause = 50 * time.Millisecond

// certainPart shortens a lease, because the clocks of client and server may differ by 1 %.
func certainPart(length time.Duration) time.Duration { return length - length/50 }

// confirm records a lease that counts from the time at which its call was sent.
func (t *ticket) confirm(sent, length, now time.Duration) {
	t.deadline = later(t.deadline, after(sent, certainPart(length)))
	t.leaseEnd = later(t.leaseEnd, after(now, length))
	t.confirmedLength = length
	t.doubt = doubt{}
	if sent >= t.stall.end {
		t.stall = stall{}
	}
	if t.options.MaxHold != 0 && length < certainPart(t.ttl) {
		t.atMaxHold = true
	}
}

// confirmFinalGrant records a lease that counts from the message asOf. It records none if the work would begin with too little of it:
// if its renewal is already due, or if the lock gets no renewals.
func (s *session) confirmFinalGrant(t *ticket, asOf uint64, length, now time.Duration) {
	sent, isKnown := s.sentAt(asOf)
	renewAt := after(sent, beforeMargin(length/3, t.marginFor(length)))
	if isKnown && now < renewAt && !t.options.NoAutoRenew {
		t.confirm(sent, length, now)
		s.roundAt = earlier(s.roundAt, renewAt)
	}
}

func (t *ticket) isRenewed() bool { return t.phase == held && !t.options.NoAutoRenew }

// mustExpire returns true if a heartbeat would renew the lock, although it has to end with its lease.
func (t *ticket) mustExpire() bool {
	return t.callID != 0 && (t.phase == held && t.options.NoAutoRenew || t.phase == givenUp || t.phase == detached || t.unlockDelayed)
}

// renewalPause returns the time between two renewals of a lease of this length.
func (s *session) renewalPause(t *ticket, length time.Duration) time.Duration {
	return beforeMargin(earlier(length/3, s.roundInterval), t.margin())
}

// planRenewal plans the round that follows a confirmation.
func (s *session) planRenewal(t *ticket, now time.Duration) {
	s.planRound(t, now, s.renewalPause(t, earlier(t.lease, t.deadline-now)))
}

// planRetry plans a round after a third of the time until the loss, so the attempts become more frequent.
func (s *session) planRetry(t *ticket, now time.Duration) {
	s.planRound(t, now, earlier(t.lease, t.marginStart()-now)/3)
}

func (s *session) planRound(t *ticket, now, pause time.Duration) {
	if !t.options.NoAutoRenew {
		s.roundAt = earlier(s.roundAt, now+later(roundPause, pause))
	}
}

// planLeaseCheck makes sure that a tick notices the end of the lease, or its margin.
func (s *session) planLeaseCheck(t *ticket) { s.expiryAt = earlier(s.expiryAt, t.nextLeaseCheck()) }

// startRound renews the locks with a heartbeat if it can, and with renew calls otherwise.
func (s *session) startRound(now time.Duration) {
	var anyTicket *ticket
	allowsHeartbeat := true
	interval := s.roundInterval
	for t := range s.tickets {
		anyTicket = t
		if t.mustExpire() {
			allowsHeartbeat = false
		}
		if t.isRenewed() {
			interval = earlier(interval, s.renewalPause(t, t.lease))
		}
	}
	if anyTicket == nil {
		s.roundAt = never
		return
	}
	s.roundAt = now + later(roundPause, interval)
	s.needsHeartbeat = allowsHeartbeat && s.heartbeatSent == never
	for t := range s.tickets {
		// A heartbeat misses a lock whose lock call the server has refused on this stream.
		needsCall := !allowsHeartbeat || t.hasNewTTL || !t.onStream
		if t.isRenewed() && needsCall && !t.renewing && t.marginStart()-now < t.lease-t.lease/5 {
			s.renew(t)
		}
	}
	if !s.hasMessage() && !s.expectsResponse() {
		// Proxies end a stream without messages.
		s.add(&call{kind: probeCall, ticket: anyTicket})
	}
}

// testServer renews a lock early. A server whose disk hangs answers that, and so keeps the stream. On a new one, the
// locks would need the disk.
func (s *session) testServer(silentSince time.Duration) {
	if !s.hasWaited(later(silentSince, s.testedAt), testPause) {
		return
	}
	s.testedAt = s.runTime
	for _, t := range s.attached {
		if t.isRenewed() && t.onStream && !t.renewing {
			s.renew(t)
			return
		}
	}
}

func (s *session) renew(t *ticket) {
	t.renewing = true
	s.add(&call{kind: renewCall, ticket: t, token: t.token})
}

func (s *session) onHeartbeat(done *pb.HeartbeatDone, now time.Duration) {
	// The locks that did not get their usual lease, with the length that they got instead.
	exceptions := map[uint64]time.Duration{}
	for _, shorter := range done.Shorter {
		exceptions[shorter.Id] = shorter.LeaseLeft.AsDuration()
	}
	for _, id := range done.NotRenewed {
		exceptions[id] = 0
	}
	for id, t := range s.attached {
		if !t.isRenewed() {
			continue
		}
		length, isException := exceptions[id]
		if !isException {
			length = t.lease
		}
		if length > 0 && t.onStream && t.grantedAsOf < done.AsOf && !t.hasNewTTL {
			t.confirm(s.heartbeatSent, length, now)
		}
		// Somebody may have shortened the lease with Renew. Near the end of MaxHold, more rounds would not help.
		if isException && (length == 0 || t.options.MaxHold == 0) {
			s.planRetry(t, now)
		}
	}
}

func (s *session) onRenewed(c *call, result *pb.RenewResult, now time.Duration) {
	t := c.ticket
	if result.Status == pb.RenewStatus_RENEW_STATUS_INVALID_TTL {
		c.finish(nil, invalidTTL(c.ttl))
		return
	} else if result.Status != pb.RenewStatus_RENEW_STATUS_RENEWED {
		// If there is another reason, it has arrived before as an event.
		reason := pb.LostReason_LOST_REASON_EXPIRED
		if t.atMaxHold {
			reason = pb.LostReason_LOST_REASON_MAX_HOLD
		}
		if t.hasMissedGrant(reason, now) {
			s.onGrantMissed(t)
		} else {
			s.lose(t, t.expired(wasLost("EXPIRED")))
		}
		return
	}
	if c.ttl != 0 {
		t.ttl = c.ttl
		t.lease = c.ttl
	}
	t.confirm(c.sent, result.Ttl.AsDuration(), now)
	if t.phase == granted {
		s.handOver(t, now)
	} else if c.kind == extendCall || t.options.MaxHold == 0 {
		s.planRenewal(t, now)
		s.planLeaseCheck(t)
	}
	c.finish(nil, nil)
}

// validFor returns the time for which a lock is certainly held. Once that was 0, it stays 0, even if a late renewal succeeds.
func (s *session) validFor(t *ticket, now time.Duration) time.Duration {
	if t.phase == held && t.deadline <= now {
		s.measureStall(now)
		s.giveUp(t, now)
	}
	if t.phase != held {
		return 0
	}
	return t.deadline - now
}

func (s *session) giveUpExpired(now time.Duration) {
	if now < s.expiryAt {
		return
	}
	earliest := never
	for t := range s.tickets {
		if s.validFor(t, now) > 0 {
			s.checkMargin(t, now)
		}
		if t.phase == held {
			earliest = earlier(earliest, t.nextLeaseCheck())
		}
	}
	s.expiryAt = later(earliest, now+roundPause)
}

// giveUp reports the loss of a lock whose lease is not confirmed. Nothing renews the lock afterwards.
func (s *session) giveUp(t *ticket, now time.Duration) {
	t.phase = givenUp
	if s.needsHeartbeat && t.mustExpire() {
		// A new round renews the other locks with calls.
		s.needsHeartbeat = false
		s.roundAt = now
	}

	if t.options.NoAutoRenew {
		t.observer.onEnded(t.expired("was lost: the lease expired, and automatic renewal is off"))
	} else if t.stall.length > 0 {
		t.observer.onEnded(t.expired("was lost: the lease could not be renewed in time"))
	} else {
		t.observer.onEnded(t.expired("was lost: the lease could not be renewed in time: " + s.withLookup(s.problem).Error()))
	}
	s.outbox.addLater(t.abandonment(), t.leaseEnd)
}

// abandonment returns the unlock of a lock that was given up.
func (t *ticket) abandonment() *call {
	c := &call{kind: unlockCall, ticket: t, token: t.token, unservedSince: never}
	if t.options.LockDelay != 0 {
		// Servers up to version 0.2 ignore `abandoned`, and would skip the lock delay. They refuse this outcome.
		c.outcome = &pb.Outcome{Status: pb.OutcomeStatus_OUTCOME_STATUS_LOST}
	}
	return c
}
