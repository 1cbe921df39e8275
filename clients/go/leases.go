package ticketlock

// This part of the session renews leases and detects their expiry. All locks are renewed together, in rounds.

import (
	"time"

	pb "ticketlock/v1"
)

// The minimum interval between renewal rounds, and between scans for expired locks. Both iterate over all tickets.
const roundIntervalMin = 50 * time.Millisecond

// certainPart returns the 98% of a lease that the client can rely on, because the clock rates of client and server may differ by 1%.
func certainPart(length time.Duration) time.Duration { return length - length/50 }

// confirm records a lease that the server has confirmed. The lease counts from sent, when the client sent the call.
func (t *ticket) confirm(sent, length, now time.Duration) {
	t.deadline = max(t.deadline, after(sent, certainPart(length)))
	t.leaseEnd = max(t.leaseEnd, after(now, length))
	t.confirmedLength = length
	t.lastChance = lastChance{}
	if sent >= t.stall.end {
		t.stall = stall{}
	}
	if t.options.MaxHold != 0 && length < certainPart(t.ttl) {
		t.atMaxHold = true
	}
}

// confirmFinalGrant records the lease of a final grant, which counts from when the client sent message number asOf. It records nothing if
// the holder would start with too little of the lease, because a renewal is already due or automatic renewal is off. handOver then renews
// the lease first.
func (s *session) confirmFinalGrant(t *ticket, asOf uint64, length, now time.Duration) {
	sent, isKnown := s.sentAt(asOf)
	renewAt := after(sent, beforeMargin(length/3, t.marginFor(length)))
	if isKnown && now < renewAt && !t.options.NoAutoRenew {
		t.confirm(sent, length, now)
		s.roundAt = min(s.roundAt, renewAt)
	}
}

func (t *ticket) isRenewed() bool { return t.phase == held && !t.options.NoAutoRenew }

// mustExpire reports whether the lock must be left to expire but is still attached to the stream, so that a heartbeat would renew it.
func (t *ticket) mustExpire() bool {
	return t.callID != 0 && (t.phase == held && t.options.NoAutoRenew || t.phase == givenUp || t.phase == detached || t.unlockDelayed)
}

// renewalInterval returns the renewal interval for a lease of the given length.
func (s *session) renewalInterval(t *ticket, length time.Duration) time.Duration {
	return beforeMargin(min(length/3, s.roundInterval), t.margin())
}

// planRenewal schedules the next renewal round after the server has confirmed a lease.
func (s *session) planRenewal(t *ticket, now time.Duration) {
	s.planRound(t, now, s.renewalInterval(t, min(t.lease, t.deadline-now)))
}

// planRetry schedules a renewal round after a third of the time left until the lock is given up, so retries become more frequent toward the
// end.
func (s *session) planRetry(t *ticket, now time.Duration) {
	s.planRound(t, now, min(t.lease, t.marginStart()-now)/3)
}

func (s *session) planRound(t *ticket, now, delay time.Duration) {
	if !t.options.NoAutoRenew {
		s.roundAt = min(s.roundAt, now+max(roundIntervalMin, delay))
	}
}

// planLeaseCheck schedules a tick for the lock's next deadline: its last-chance renewal, the start of its margin, or its expiry.
func (s *session) planLeaseCheck(t *ticket) { s.expiryAt = min(s.expiryAt, t.nextLeaseCheck()) }

// planLimitCheck schedules a tick for the announcement of a held lock's limit. A new limit or a confirmed lease can make that earlier.
func (s *session) planLimitCheck(t *ticket) {
	if t.phase == held {
		s.expiryAt = min(s.expiryAt, t.announcementAt())
	}
}

// startRound starts a renewal round. It uses a heartbeat if possible, and individual renew calls otherwise.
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
			interval = min(interval, s.renewalInterval(t, t.lease))
		}
	}
	if anyTicket == nil {
		s.roundAt = never
		return
	}
	s.roundAt = now + max(roundIntervalMin, interval)
	s.needsHeartbeat = allowsHeartbeat && s.heartbeatSent == never
	for t := range s.tickets {
		// A heartbeat does not renew a lock whose lock call the server rejected on this stream, so that lock needs a renew call too.
		needsCall := !allowsHeartbeat || t.hasNewTTL || !t.onStream
		if t.isRenewed() && needsCall && !t.renewing && t.marginStart()-now < t.lease-t.lease/5 {
			s.renew(t)
		}
	}
	if !s.hasMessage() && !s.expectsResponse() {
		// Send a no-op call as a keepalive, because proxies close idle streams.
		s.add(&call{kind: keepaliveCall, ticket: anyTicket})
	}
}

// probeServer probes a server that is slow to respond by renewing one lock early. A server with a hung disk still answers the renewal, so
// the client keeps the stream. Resuming the locks on a new stream would need the disk.
func (s *session) probeServer(waitingSince time.Duration) {
	if !s.hasWaited(max(waitingSince, s.probedAt), probeInterval) {
		return
	}
	s.probedAt = s.runTime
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
	// The locks that did not get their usual lease, by call ID, with the lease that they got instead (0 if not renewed).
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
			s.planLimitCheck(t)
		}
		// Renew again soon, because someone may have shortened the lease with Client.Renew. Near the end of MaxHold, additional rounds
		// would not help.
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
		// If the lock was lost for any other reason, an earlier event has already reported that.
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
	s.planLimitCheck(t)
	if t.phase == granted {
		s.handOver(t, now)
	} else if c.kind == extendCall || t.options.MaxHold == 0 {
		s.planRenewal(t, now)
		s.planLeaseCheck(t)
	}
	c.finish(nil, nil)
}

// validFor returns how long the lock is guaranteed to remain held, and gives the lock up if its deadline has passed. After that, the result
// stays 0 even if a late renewal succeeds.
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
			t.checkLimit(now)
		}
		if t.phase == held {
			earliest = min(earliest, t.nextLeaseCheck(), t.announcementAt())
		}
	}
	s.expiryAt = max(earliest, now+roundIntervalMin)
}

// giveUp reports a lock as lost because its lease was not renewed in time. It stops renewing the lock and schedules an unlock for the end
// of the lease.
func (s *session) giveUp(t *ticket, now time.Duration) {
	t.phase = givenUp
	if s.needsHeartbeat && t.mustExpire() {
		// The pending heartbeat would renew this lock too. Start a new round instead, which renews the other locks with renew calls.
		s.needsHeartbeat = false
		s.roundAt = now
	}

	if t.options.NoAutoRenew {
		t.recipient.onEnded(t.expired("was lost: the lease expired, and automatic renewal is off"))
	} else if t.stall.length > 0 {
		t.recipient.onEnded(t.expired("was lost: the lease could not be renewed in time"))
	} else {
		t.recipient.onEnded(t.expired("was lost: the lease could not be renewed in time: " + s.withLookup(s.problem).Error()))
	}
	s.outbox.addLater(t.abandonment(), t.leaseEnd)
}

// abandonment returns the unlock call for a lock that the client has given up.
func (t *ticket) abandonment() *call {
	return &call{kind: unlockCall, ticket: t, token: t.token, unservedSince: never}
}
