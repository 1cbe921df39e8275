package ticketlock

// This part of the session handles failed calls and lost streams: it decides whether to retry, and enforces the timeouts.

import (
	"strings"
	"time"
)

const (
	retryDelay = 200 * time.Millisecond
	// How long a lock request may wait for its first response from any server.
	connectTimeout = 5 * time.Second
	// If no server is available, a request fails this long after its wait timeout. That is enough time to try a second server.
	extraTime = 3 * time.Second
	// If the server keeps the stream alive but does not answer a request, the request fails this long after its wait timeout.
	overdueAnswerTimeout = 5 * time.Second
	// Slow DNS resolution extends connectTimeout and extraTime up to this limit. It allows 5 s each to resolve a standby and the active
	// server that the standby redirects to.
	slowDNSTimeoutMax = 12 * time.Second
)

// onStreamLost handles a lost stream or a failed attempt to open one. It decides which calls and requests to retry, and fails the others.
func (s *session) onStreamLost(err *Error, now time.Duration) {
	// A stream that was welcomed is always reopened, whatever the error, because a new access token may be available.
	final := !s.welcomed && !err.isTransient()
	var tooLarge *call
	if err.Reason == "MESSAGE_TOO_LARGE" {
		tooLarge = s.outbox.onTooLarge()
		// The server is responding, but finding its message size limit takes several streams. Keep connectTimeout from failing the requests
		// meanwhile.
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
			s.failWithoutCancel(c.ticket, err.copy())
		case c.done == nil && c.kind != unlockCall:
			// Drop lock calls, automatic renewals and keepalives. The session recreates them as needed after the next Welcome.
		case c == tooLarge || final:
			s.failCall(c, err.copy())
		default:
			c.failure = transient
			c.unservedSince = min(c.unservedSince, s.waitStart())
			s.outbox.add(c)
		}
	}
	for t := range s.tickets {
		if t.phase == waiting && final {
			s.failRequest(t, err.copy(), now)
		} else if t.phase == waiting && s.isRequestTimedOut(t, now) {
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

// noteIfStandby returns err unchanged. If err says that the server has become a standby, it also marks the stream for replacement.
func (s *session) noteIfStandby(err *Error) *Error {
	if err.Reason == "NOT_ACTIVE" {
		s.failure = err
	}
	return err
}

// onLockError handles a failed lock call. wasNew means that no server knew the request before this attempt.
func (s *session) onLockError(t *ticket, wasNew bool, err *Error, now time.Duration) {
	t.noteFailedAttempt(wasNew, err)
	switch {
	case t.phase == held:
		s.onRenewalFailed(t, err, now)
		s.retryLockCall(t, now+retryDelay)
	case !err.isTransient():
		s.onRequestRejected(t, err, now)
	case s.isRequestTimedOut(t, now):
		s.failRequest(t, err.copy(), now)
	default:
		s.retryLockCall(t, now+retryDelay)
	}
}

// onRequestRejected handles a non-transient error of a lock request. It retries only if the server specified a retry delay, and the retry
// falls within the wait timeout.
func (s *session) onRequestRejected(t *ticket, err *Error, now time.Duration) {
	// Add jitter so that clients do not all retry at once.
	delay := after(err.RetryAfter, randomPart(err.RetryAfter))
	retryAt := after(now, delay)
	if delay <= 0 || retryAt >= t.waitEnd {
		s.failRequest(t, err, now)
		return
	}

	t.noteServed()
	s.retryLockCall(t, retryAt)
}

// onRenewalFailed schedules another renewal. Whatever the error, the current lease remains valid.
func (s *session) onRenewalFailed(t *ticket, err *Error, now time.Duration) {
	s.problem = err
	s.planRetry(t, now)
}

func (s *session) retryLockCall(t *ticket, at time.Duration) {
	t.delayed = true
	s.outbox.addLater(&call{kind: lockCall, ticket: t}, at)
}

// onCallError handles the failure of any call other than a lock call.
func (s *session) onCallError(c *call, err *Error, now time.Duration) {
	switch t := c.ticket; {
	case c.kind == renewCall && t.phase == held:
		s.onRenewalFailed(t, err, now)
	case c.kind == renewCall && (!err.isTransient() || s.isRequestTimedOut(t, now)):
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
		s.outbox.addLater(c, now+retryDelay)
	}
}

// failOverdue enforces timeouts while the server's disk hangs. Such a server still answers renewals, so the stream does not fail. The time
// that a call waits to be sent does not count as long as the server is answering other calls.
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
		if t.overdueSince == never || s.hasProgress && t.isUnsent() {
			t.overdueSince = s.runTime
		} else if s.hasWaited(t.overdueSince, overdueAnswerTimeout) {
			s.failRequest(t, t.overdueError(), now)
		}
	}

	s.outbox.eachOfStream(func(c *call) {
		if !c.wasSent && c.failure == nil && (s.hasProgress || c.unservedSince == never) {
			c.unservedSince = s.waitStart()
		}
	})
	s.hasProgress = false
}

// failUnresolved enforces request timeouts during slow DNS resolution. They are normally checked after each failed connection attempt, but
// an attempt that waits for DNS takes too long for that.
func (s *session) failUnresolved(now time.Duration) {
	if !s.slowLookup.isRunning() {
		return
	}
	for t := range s.tickets {
		if t.phase == waiting && s.isRequestTimedOut(t, now) {
			s.failRequest(t, s.withLookup(nil), now)
		}
	}
}

// withLookup returns a copy of err, the error of the last attempt, or a timeout error if err is nil. If a slow DNS lookup is still pending,
// the message says so.
func (s *session) withLookup(err *Error) *Error {
	err = orTimeoutError(err).copy()
	if !s.slowLookup.isRunning() {
		return err
	}
	if problem := s.slowLookup.unfinished().Error(); !strings.Contains(err.Message, problem) {
		err.Message += "; " + problem
	}
	return err
}

// checkTimeout notifies the caller if no server has served c within ClientOptions.Timeout. An unlock is still retried after that, but other
// calls fail.
func (s *session) checkTimeout(c *call) {
	if !s.hasWaited(c.unservedSince, s.timeout) {
		return
	}
	if c.done != nil {
		c.finish(nil, s.withLookup(c.failure))
	} else if c.kind == unlockCall && c.ticket.phase == unlocking {
		c.unservedSince = s.runTime
		c.ticket.recipient.onUnlockOverdue()
	}
}

// failCall handles a non-retryable error of a call.
func (s *session) failCall(c *call, err *Error) {
	switch t := c.ticket; {
	case c.kind != unlockCall:
		c.finish(nil, err)
	case t.phase == unlocking && c.outcome != nil:
		// Resend the unlock without its outcome, so that the lock does not stay held because the note is too long.
		c.outcome = nil
		c.refusal = err
		s.outbox.add(c)
	default:
		s.detach(t)
		t.recipient.onEnded(err)
	}
}

// isRequestTimedOut reports whether a request has gone unserved for too long and should fail. It starts the clock if that is not running
// yet. It is called after each failed attempt, and periodically during slow DNS resolution.
func (s *session) isRequestTimedOut(t *ticket, now time.Duration) bool {
	if t.unservedSince == never {
		t.unservedSince = s.waitStart()
		return false
	}

	lookupTime := max(0, s.slowLookupAt-t.unservedSince)
	limit := never
	if now >= after(t.waitEnd, extraTime) {
		limit = min(lookupTime+extraTime, slowDNSTimeoutMax)
	} else if !t.wasServed {
		limit = min(lookupTime+connectTimeout, slowDNSTimeoutMax)
	}
	return s.hasWaited(t.unservedSince, min(limit, s.timeout))
}

// failRequest reports err to the caller, and cancels the request if a server may have received it.
func (s *session) failRequest(t *ticket, err error, now time.Duration) {
	if t.inChain != nil {
		t.inChain.chain.fail(err, now)
		return
	}
	t.recipient.onAnswer(err)
	s.unlock(t, nil, now)
}

func orTimeoutError(err *Error) *Error {
	if err == nil {
		return unavailable("no server responded in time")
	}
	return err
}
