package ticketlock

// This part of the session decides after each failure whether to try again.

import (
	"strings"
	"time"
)

const (
	retryPause = 200 * time.Millisecond
	// The maximum time until the first server responds to a request.
	connectTimeout = 5 * time.Second
	// Without a server, a request with a wait timeout fails this long after its timeout. This is enough to try a second server.
	extraTime = 3 * time.Second
	// The same for a server that keeps its stream alive.
	owedMax = 5 * time.Second
	// Slow lookups extend connectTimeout and extraTime up to this time. It allows 5 s each for a standby and for the server that it names.
	lookupPatience = 12 * time.Second
)

// onStreamLost also reports a failed attempt to open a stream.
func (s *session) onStreamLost(err *Error, now time.Duration) {
	// A stream that has worked is opened again in any case, because there may be a new token.
	final := !s.welcomed && !err.isTransient()
	var tooLarge *call
	if err.Reason == "MESSAGE_TOO_LARGE" {
		tooLarge = s.outbox.onTooLarge()
		// The server responds, but finding its limit takes several streams.
		for t := range s.tickets {
			t.wasServed = true
		}
	}
	s.settleChains(now)
	s.forgetStream()
	s.problem = err
	transient := err.copy()
	transient.kind = ErrUnavailable
	for _, c := range s.outbox.takeAll() {
		switch {
		case !c.isNeeded():
		case c == tooLarge && c.kind == lockCall && c.ticket.phase == waiting:
			s.refuse(c.ticket, err.copy())
		case c.done == nil && c.kind != unlockCall:
			// The next Welcome creates such calls again.
		case c == tooLarge || final:
			s.failCall(c, err.copy())
		default:
			c.failure = transient
			c.unservedSince = earlier(c.unservedSince, s.waitStart())
			s.outbox.add(c)
		}
	}
	for t := range s.tickets {
		if t.phase == waiting && final {
			s.failRequest(t, err.copy(), now)
		} else if t.phase == waiting && s.isOutOfPatience(t, now) {
			s.failRequest(t, s.withLookup(transient), now)
		}
	}
}

func (s *session) forgetStream() {
	for _, t := range s.attached {
		t.callID = 0
		t.onStream = false
		t.forgetUnconfirmedGrant()
		if t.phase == detached {
			s.remove(t)
		}
	}
	s.welcomed = false
	s.needsHello = false
	s.needsHeartbeat = false
	s.hasTurnNotice = false
	s.attached = map[uint64]*ticket{}
	s.failure = nil
	s.heartbeatSent = never
}

// noted returns the error of a call. It asks for another stream if the server has become a standby.
func (s *session) noted(err *Error) *Error {
	if err.Reason == "NOT_ACTIVE" {
		s.failure = err
	}
	return err
}

// onLockError handles the error of a lock call. If the request was new, no server knew it before this attempt.
func (s *session) onLockError(t *ticket, wasNew bool, err *Error, now time.Duration) {
	t.noteFailedAttempt(wasNew, err)
	switch {
	case t.phase == held:
		s.onRenewalFailed(t, err, now)
		s.repeatLockCall(t, now+retryPause)
	case !err.isTransient():
		s.onRequestRejected(t, err, now)
	case s.isOutOfPatience(t, now):
		s.failRequest(t, err.copy(), now)
	default:
		s.repeatLockCall(t, now+retryPause)
	}
}

// onRequestRejected only tries again if the server has named a time for that, and the caller still waits then.
func (s *session) onRequestRejected(t *ticket, err *Error, now time.Duration) {
	// The random part keeps the clients from coming back together.
	pause := after(err.RetryAfter, randomPart(err.RetryAfter))
	retryAt := after(now, pause)
	if pause <= 0 || retryAt >= t.waitEnd {
		s.failRequest(t, err, now)
		return
	}

	t.noteServed()
	s.repeatLockCall(t, retryAt)
}

// onRenewalFailed plans another attempt. The lease continues, whatever the error.
func (s *session) onRenewalFailed(t *ticket, err *Error, now time.Duration) {
	s.problem = err
	s.planRetry(t, now)
}

func (s *session) repeatLockCall(t *ticket, at time.Duration) {
	t.delayed = true
	s.outbox.addLater(&call{kind: lockCall, ticket: t}, at)
}

// onCallError handles the error of any other call.
func (s *session) onCallError(c *call, err *Error, now time.Duration) {
	switch t := c.ticket; {
	case c.kind == renewCall && t.phase == held:
		s.onRenewalFailed(t, err, now)
	case c.kind == renewCall && (!err.isTransient() || s.isOutOfPatience(t, now)):
		s.failRequest(t, err.copy(), now)
	case !err.isTransient() && (c.kind == unaryCall || err.RetryAfter == 0):
		s.failCall(c, err)
	default:
		if c.kind == unlockCall {
			t.unlockDelayed = true
			if t.inChain != nil {
				t.inChain.chain.onCancelDelayed(err, now)
			}
		}
		c.failure = err
		s.outbox.addLater(c, now+retryPause)
	}
}

// failOverdue keeps the time limits while the disk of the server hangs. It still answers renewals then, so the stream
// does not fail. The time before a call is sent does not count while the server answers others.
func (s *session) failOverdue(now time.Duration) {
	s.hasLateRequest = false
	if !s.welcomed {
		return
	}

	for t := range s.tickets {
		if t.phase != waiting && t.phase != granted || now < t.waitEnd {
			continue
		}
		s.hasLateRequest = true
		if t.owedSince == never || s.hasProgress && t.isUnsent() {
			t.owedSince = s.runTime
		} else if s.hasWaited(t.owedSince, owedMax) {
			s.failRequest(t, orSilence(nil), now)
		}
	}

	s.outbox.eachOfStream(func(c *call) {
		if !c.wasSent && c.failure == nil && (s.hasProgress || c.unservedSince == never) {
			c.unservedSince = s.waitStart()
		}
	})
	s.hasProgress = false
}

// failUnresolved keeps the time limits of requests during a slow lookup, whose attempts are too long for that.
func (s *session) failUnresolved(now time.Duration) {
	if !s.slowLookup.isRunning() {
		return
	}
	for t := range s.tickets {
		if t.phase == waiting && s.isOutOfPatience(t, now) {
			s.failRequest(t, s.withLookup(nil), now)
		}
	}
}

// withLookup returns a copy of the error of the last attempt, which can be nil. It also names a lookup that is still missing.
func (s *session) withLookup(err *Error) *Error {
	err = orSilence(err).copy()
	if !s.slowLookup.isRunning() {
		return err
	}
	if problem := s.slowLookup.unfinished().Error(); !strings.Contains(err.Message, problem) {
		err.Message += "; " + problem
	}
	return err
}

// checkTimeout tells the caller if no server has served a call for the timeout of the client. Only an unlock continues then.
func (s *session) checkTimeout(c *call) {
	if !s.hasWaited(c.unservedSince, s.timeout) {
		return
	}
	if c.done != nil {
		c.finish(nil, s.withLookup(c.failure))
	} else if c.kind == unlockCall && c.ticket.phase == unlocking {
		c.unservedSince = s.runTime
		c.ticket.observer.onUnlockOverdue()
	}
}

// failCall handles an error that a retry would not change.
func (s *session) failCall(c *call, err *Error) {
	switch t := c.ticket; {
	case c.kind != unlockCall:
		c.finish(nil, err)
	case t.phase == unlocking && c.outcome != nil:
		// The lock must not stay held because of a note that is too long.
		c.outcome = nil
		c.refusal = err
		s.outbox.add(c)
	default:
		s.detach(t)
		t.observer.onEnded(err)
	}
}

// isOutOfPatience is asked after each failed attempt of a request.
func (s *session) isOutOfPatience(t *ticket, now time.Duration) bool {
	if t.unservedSince == never {
		t.unservedSince = s.waitStart()
		return false
	}

	lookupTime := later(0, s.slowLookupAt-t.unservedSince)
	patience := never
	if now >= after(t.waitEnd, extraTime) {
		patience = earlier(lookupTime+extraTime, lookupPatience)
	} else if !t.wasServed {
		patience = earlier(lookupTime+connectTimeout, lookupPatience)
	}
	return s.hasWaited(t.unservedSince, earlier(patience, s.timeout))
}

// failRequest tells the caller, and cancels the request if a server may know it.
func (s *session) failRequest(t *ticket, err error, now time.Duration) {
	if t.inChain != nil {
		t.inChain.chain.fail(err, now)
		return
	}
	t.observer.onAnswer(err)
	s.unlock(t, nil, now)
}

func orSilence(err *Error) *Error {
	if err == nil {
		return unavailable("no server responded in time")
	}
	return err
}
