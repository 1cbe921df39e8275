package ticketlock

// This file contains the session's state transitions for tickets and calls, which are driven by callers and by server responses.

import (
	"errors"
	"time"

	pb "ticketlock/v1"
)

// errSessionFull is the result of a request that was never sent because the session was at its ticket limit.
var errSessionFull = errors.New("the request was not sent because the session has reached its limit of lock requests")

func (s *session) lock(t *ticket) {
	s.requested++
	t.number = s.requested
	t.overdueSince = never
	t.unservedSince = never
	s.tickets[t] = struct{}{}
	if s.welcomed {
		s.add(&call{kind: lockCall, ticket: t})
	} else {
		t.unservedSince = s.waitStart()
	}
}

// unlock releases a lock or cancels a request. From then on, the unlock response, not a loss event, tells the recipient whether the lock
// was lost.
func (s *session) unlock(t *ticket, outcome *pb.Outcome, now time.Duration) {
	if !t.isWanted() {
		return
	}
	if !t.mayExist {
		s.remove(t)
		return
	}
	c := &call{kind: unlockCall, ticket: t, outcome: outcome, started: now}
	if t.phase == held {
		c.token = t.token
	}
	t.phase = unlocking
	s.add(c)
}

// extend queues a renewal on behalf of a caller. done is not called if the lock ends before the response arrives. To stop waiting, set the
// returned call's done field to nil.
func (s *session) extend(t *ticket, ttl time.Duration, done func(any, error)) *call {
	t.hasNewTTL = t.hasNewTTL || ttl != 0
	c := &call{kind: extendCall, ticket: t, token: t.token, ttl: ttl, done: done}
	s.add(c)
	return c
}

// detach stops renewing a lock without releasing it. The lock expires with its lease unless someone else renews it.
func (s *session) detach(t *ticket) {
	if t.callID != 0 {
		t.phase = detached
	} else {
		s.remove(t)
	}
}

// unlockAll notifies the recipients that the client is closing, and then releases their locks and cancels their requests. It skips locks
// that a running callback still needs.
func (s *session) unlockAll(now time.Duration) {
	s.isClosing = true
	for t := range s.tickets {
		if t.outlastsClose {
			continue
		}
		if t.phase == held {
			t.recipient.onEnded(ErrClosed)
		} else if t.isWanted() {
			t.recipient.onAnswer(ErrClosed)
		}
		s.unlock(t, nil, now)
	}
}

// add queues a new call. As long as the server is answering other calls, time spent in the queue does not count toward the call's timeout.
func (s *session) add(c *call) {
	c.unservedSince = never
	if !s.welcomed {
		c.unservedSince = s.waitStart()
	}
	s.outbox.add(c)
}

// admit reports whether a queued call should be sent. If not, the outbox drops it.
func (s *session) admit(c *call, now time.Duration) bool {
	if !c.isNeeded() {
		return false
	}
	if c.kind == lockCall && c.ticket.inChain != nil {
		// No ticket limit check is needed, because a chain is only as long as the session has room for.
		return c.ticket.inChain.admit(now)
	}
	if c.kind == lockCall && !c.ticket.mayExist && len(s.attached) >= s.ticketsMax {
		s.failWithoutCancel(c.ticket, errSessionFull)
		return false
	}
	return true
}

func (s *session) onSent(c *call, id uint64, now time.Duration) {
	c.sent = now
	c.firstAttempt = !c.wasSent
	c.wasSent = true
	c.unservedSince = min(c.unservedSince, s.waitStart())
	if t := c.ticket; c.kind == lockCall {
		c.firstAttempt = !t.mayExist
		s.attached[id] = t
		t.callID = id
		t.mayExist = true
		t.hasResumedWait = false
		t.overdueSince = never
		if t.inChain != nil {
			t.inChain.onSent(id)
		}
	} else if c.kind == renewCall {
		t.lastChance.onRenewalSent(now)
	}
}

// onLockEvent handles an event of a lock call. c is nil except for the call's first event.
func (s *session) onLockEvent(t *ticket, c *call, event *pb.SessionEvent, now time.Duration) {
	if isLastEvent(event) {
		s.leaveStream(t)
		if t.phase == unlocking {
			t.noteLateLoss(event)
		} else {
			s.onLastEvent(t, c, event, now)
		}
		return
	}
	if !t.isWanted() {
		return
	}
	switch body := event.Event.(type) {
	case *pb.SessionEvent_Granted:
		t.onStream = true
		t.grantedAsOf = event.AsOf
		t.wasInQueue = true
		s.onGranted(t, c, event, now)
	case *pb.SessionEvent_Queued:
		t.noteServed()
		t.wasInQueue = true
		if c != nil && !c.firstAttempt {
			t.hasResumedWait = true
		}
		if body.Queued.Holder != nil {
			t.blocker = body.Queued.Holder
		}
		t.recipient.onQueued(newWaitStatus(body.Queued, event.WaitDetails))
	case *pb.SessionEvent_Contended:
		t.recipient.onContended(body.Contended.Waiters)
	case *pb.SessionEvent_RevokeRequested:
		asked := body.RevokeRequested
		t.noteLimit(asked.TimeLeft.AsDuration(), now, "REVOKED", asked.By+" requested its release: "+asked.Reason)
		s.planLimitCheck(t)
		t.recipient.onReleaseRequested(ReleaseRequest{By: asked.By, Message: asked.Reason, Within: asked.TimeLeft.AsDuration()})
	}
}

func isLastEvent(event *pb.SessionEvent) bool {
	switch event.Event.(type) {
	case *pb.SessionEvent_Unlocked, *pb.SessionEvent_Lost, *pb.SessionEvent_Refused, *pb.SessionEvent_Error:
		return true
	}
	return false
}

func (s *session) onGranted(t *ticket, c *call, event *pb.SessionEvent, now time.Duration) {
	grant := event.GetGranted()
	length := grant.Ttl.AsDuration()
	t.noteServed()
	if grant.MaxHoldLeft != nil {
		t.noteLimit(grant.MaxHoldLeft.AsDuration(), now, "MAX_HOLD", "its maximum hold time is almost over")
	}
	if !t.hasNewTTL {
		t.lease = length
	}
	if t.phase == held {
		// Resending the request of a held lock also renews it.
		if c != nil && !t.options.NoAutoRenew {
			t.confirm(c.sent, length, now)
			s.planRenewal(t, now)
		}
		s.planLimitCheck(t)
		return
	}
	t.phase = granted
	t.token = grant.FencingToken
	t.lowestValid = grant.LowestValid
	t.previousOutcome = grant.PreviousOutcome
	t.slot = grant.GetSlot()
	t.members = grant.Members
	// A grant needs an acknowledgment unless it is final or is the immediate response to the first attempt.
	if event.IsFinalGrant {
		s.confirmFinalGrant(t, event.AsOf, length, now)
	} else if c != nil && c.firstAttempt {
		t.wasFree = true
		t.confirm(c.sent, length, now)
	}
	s.handOver(t, now)
}

// handOver gives a granted lock to the caller if enough of its lease is confirmed. Otherwise, it first sends a renewal, which also
// acknowledges the grant.
func (s *session) handOver(t *ticket, now time.Duration) {
	if t.lastChanceStart() <= now {
		s.renew(t)
		return
	}
	t.phase = held
	s.planLeaseCheck(t)
	s.planRenewal(t, now)
	s.planLimitCheck(t)
	t.recipient.onAnswer(nil)
	t.checkLimit(now)
}

func (s *session) onLastEvent(t *ticket, c *call, event *pb.SessionEvent, now time.Duration) {
	switch body := event.Event.(type) {
	case *pb.SessionEvent_Error:
		if err := s.noteIfStandby(fromEvent(body.Error)); t.isWanted() {
			s.onLockError(t, c != nil && c.firstAttempt, err, now)
		} else if t.phase == detached {
			s.remove(t)
		}
	case *pb.SessionEvent_Lost:
		if t.hasMissedGrant(body.Lost.Reason, now) {
			s.onGrantMissed(t)
		} else {
			s.lose(t, t.loss(body.Lost))
		}
	case *pb.SessionEvent_Unlocked:
		s.lose(t, t.unlockedByOther())
	case *pb.SessionEvent_Refused:
		if t.phase == waiting && t.yieldsTurn() && body.Refused.Reason == pb.RefusedReason_REFUSED_REASON_DISCONNECTED {
			s.onGrantMissed(t)
		} else if t.phase == waiting {
			s.failWithoutCancel(t, t.refusal(body.Refused))
		} else {
			s.lose(t, t.lost("EXPIRED", "was lost: the lock was no longer held when the client reconnected"+t.stall.explanation()))
		}
	}
}

func (s *session) onGrantMissed(t *ticket) {
	if t.dependsOnArrival() {
		s.failWithoutCancel(t, t.notAcquired("NOT_ACKED", ": this process was stalled when the lock was granted"))
		return
	}
	s.leaveStream(t)
	t.startAgain()
	t.hasMissedTurn = true
	s.add(&call{kind: lockCall, ticket: t})
}

// onResponse handles the response to an unlock or a renewal, which is always a single event.
func (s *session) onResponse(c *call, event *pb.SessionEvent, now time.Duration) {
	if c.kind == renewCall {
		c.ticket.renewing = false
	}
	if c.kind == keepaliveCall || c.isObsolete() {
		return
	}
	switch body := event.Event.(type) {
	case *pb.SessionEvent_Error:
		s.onCallError(c, s.noteIfStandby(fromEvent(body.Error)), now)
	case *pb.SessionEvent_Unlock:
		s.remove(c.ticket)
		c.ticket.recipient.onEnded(c.unlockResult(body.Unlock))
	case *pb.SessionEvent_Renew:
		s.onRenewed(c, body.Renew, now)
	}
}

// lose removes a ticket that has ended on the server, and reports err to its recipient.
func (s *session) lose(t *ticket, err error) {
	before := t.phase
	s.remove(t)
	switch before {
	case waiting, granted:
		t.recipient.onAnswer(err)
	case held, unlocking:
		t.recipient.onEnded(err)
	}
}

// failWithoutCancel fails a request without cancelling it, because no server has a ticket for it.
func (s *session) failWithoutCancel(t *ticket, err error) {
	s.remove(t)
	t.recipient.onAnswer(err)
}

// leaveStream makes the session ignore any later events of the ticket's lock call.
func (s *session) leaveStream(t *ticket) {
	delete(s.attached, t.callID)
	t.callID = 0
	t.onStream = false
}

func (s *session) remove(t *ticket) {
	delete(s.attached, t.callID)
	delete(s.tickets, t)
	t.phase = ended
	t.callID = 0
}
