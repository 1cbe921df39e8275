package ticketlock

// This part of the session implements chains, which request several keys in one message. The server executes a chained request only if it
// granted the previous one immediately. Otherwise, it leaves out the rest of the chain (LEFT_OUT). multi_key.go decides which keys to
// chain.
//
// Invariant: a chained request never waits for its key while a later key of the chain is held on a server, or may still be granted. An
// ordinary ticket reacts to events with retries and new requests, so the chain buffers the events until all its requests are answered.
// Start reading at settle.

import (
	"errors"
	"slices"
	"time"

	pb "ticketlock/v1"
)

// errLeftOut tells the caller to request a key of a chain again, once it holds all earlier keys.
var errLeftOut = errors.New("internal error: a key of a multi-key lock must be requested again")

// chain tracks a batch of chained requests until each has become an ordinary ticket or has ended.
type chain struct {
	session *session
	// The chained requests in key order, except those that are known to be left out.
	requests []*chainedRequest
	// The number of the message that carries the chain, and the call ID of the last request added to it. Both are 0 until the first request
	// is sent.
	message, lastCallID uint64
	// After fallBack, the ticket for the first key that was not handed to the caller. Otherwise nil. Its new request is sent once
	// pendingCancels is 0.
	retry          *ticket
	pendingCancels int
}

type chainedRequest struct {
	chain  *chain
	ticket *ticket
	// The lock call, which is nil until the server answers it, and its buffered events.
	call   *call
	events []*pb.SessionEvent
	// Whether the lock call's final event has arrived. If that event is an error, err is set.
	hasEnded bool
	err      *Error
}

// chainRoom returns the maximum number of requests in a new chain, or 0 if the session cannot send a chain now.
func (s *session) chainRoom() int {
	if !s.welcomed {
		return 0
	}
	room := s.ticketsMax - len(s.tickets)
	if room > s.outbox.callsMax {
		return s.outbox.callsMax
	}
	return room
}

// lockChain is like lock, but sends the tickets as one chain. Their recipients receive the grants in the order of tickets. A caller that
// cancels one of the tickets must cancel all that are still waiting.
func (s *session) lockChain(tickets []*ticket) *chain {
	ch := &chain{session: s}
	for _, t := range tickets {
		t.inChain = &chainedRequest{chain: ch, ticket: t}
		ch.requests = append(ch.requests, t.inChain)
		s.lock(t)
	}
	return ch
}

// settleChains settles every open chain when the stream is lost. Call it before forgetStream. A chained request is never sent on the next
// stream, because its if_granted condition refers to a call on the lost one.
func (s *session) settleChains(now time.Duration) {
	for t := range s.tickets {
		if m := t.inChain; m != nil && t.isWanted() && !m.chain.hasFallenBack() {
			m.chain.settle(now)
		}
	}
}

func (ch *chain) wasSent() bool { return ch.message != 0 }

func (ch *chain) hasFallenBack() bool { return ch.retry != nil }

// fail fails all requests of the chain that are still waiting.
func (ch *chain) fail(err error, now time.Duration) {
	for _, m := range ch.requests {
		if t := m.ticket; t.inChain != nil && t.isWanted() {
			t.inChain = nil
			ch.session.failRequest(t, err, now)
		}
	}
}

// admit reports whether the request can be sent. If its predecessor went out in an earlier message, the request is left out instead,
// because an if_granted condition must refer to the same message.
func (m *chainedRequest) admit(now time.Duration) bool {
	ch := m.chain
	if ch.wasSent() && ch.message != ch.session.lastSent {
		ch.leaveOut(m, now)
		return false
	}
	return true
}

func (m *chainedRequest) onSent(id uint64) {
	m.chain.message = m.chain.session.lastSent
	m.chain.lastCallID = id
}

// onEvent buffers an event of the lock call until the chain is settled. c is nil except for the call's first event.
func (m *chainedRequest) onEvent(c *call, event *pb.SessionEvent, now time.Duration) {
	s := m.chain.session
	failure := event.GetError()
	if failure.GetReason() == "LEFT_OUT" {
		m.chain.leaveOut(m, now)
		return
	}

	m.events = append(m.events, event)
	if failure != nil {
		m.err = s.noteIfStandby(fromEvent(failure))
	}
	if isLastEvent(event) {
		m.hasEnded = true
		s.leaveStream(m.ticket)
	}
	if c != nil {
		m.call = c
		m.chain.settleIfAnswered(now)
	}
}

// leaveOut fails a chained request that no server has executed with errLeftOut. The later requests depend on it, so they fail too.
func (ch *chain) leaveOut(first *chainedRequest, now time.Duration) {
	for first.ticket.isWanted() {
		last := len(ch.requests) - 1
		ch.session.failWithoutCancel(ch.requests[last].ticket, errLeftOut)
		ch.requests = ch.requests[:last]
	}
	ch.settleIfAnswered(now)
}

func (ch *chain) settleIfAnswered(now time.Duration) {
	for _, m := range ch.requests {
		if m.call == nil {
			return
		}
	}
	ch.settle(now)
}

// settle hands the granted keys to the caller in order and replays their buffered events. It calls fallBack at the first request that
// cannot be handed over. Only the last request may instead wait or fail like an ordinary ticket, because no later key is at stake.
func (ch *chain) settle(now time.Duration) {
	for i, m := range ch.requests {
		isLast := i == len(ch.requests)-1
		if isLast && m.hasCertainAnswer() {
			m.replayAnswer(now)
		} else if !m.handOver(now) {
			ch.fallBack(ch.requests[i:], now)
			return
		}

		m.ticket.inChain = nil
		for _, event := range m.events[1:] {
			ch.session.onLockEvent(m.ticket, nil, event, now)
		}
	}
}

// hasCertainAnswer reports whether the request's outcome is known. It is unknown without an answer, and after an error that may have left a
// ticket in the store.
func (m *chainedRequest) hasCertainAnswer() bool {
	if m.err != nil {
		return !m.err.isTransient() && m.err.Reason != "SHARD_BUSY"
	}
	return m.call != nil
}

func (m *chainedRequest) replayAnswer(now time.Duration) {
	m.chain.session.onLockEvent(m.ticket, m.call, m.events[0], now)
}

// handOver hands the lock to the recipient and returns true if it was granted immediately and enough of its lease is left. Otherwise, the
// recipient is not notified.
func (m *chainedRequest) handOver(now time.Duration) bool {
	if m.call == nil || m.hasEnded || m.events[0].GetGranted() == nil {
		return false
	}
	m.replayAnswer(now)
	return m.ticket.phase == held
}

// fallBack cancels the given requests and prepares a new, unchained request for the first key. That request is only sent after the
// cancellations complete, but it is created now so that the usual request timeouts apply in the meantime.
func (ch *chain) fallBack(requests []*chainedRequest, now time.Duration) {
	for _, request := range slices.Backward(requests) {
		ch.cancel(request.ticket, now)
	}
	for _, m := range requests[1:] {
		ch.session.failWithoutCancel(m.ticket, errLeftOut)
	}

	first := requests[0]
	ch.retry = first.ticket
	ch.retry.startAgain()
	ch.retry.delayed = true
	if first.call != nil && first.events[0].GetError() == nil {
		ch.retry.noteServed()
	}
	ch.retryIfCancelled()
}

// cancel cancels a chained request that a server may have received. The request moves to a copy of t, which stays in the session until a
// server has answered the unlock.
func (ch *chain) cancel(t *ticket, now time.Duration) {
	if !t.mayExist {
		return
	}
	s := ch.session
	old := *t
	old.recipient = cancelRecipient{recipient: t.recipient, chain: ch}
	old.forgetUnconfirmedGrant()
	s.leaveStream(t)

	s.tickets[&old] = struct{}{}
	if old.callID != 0 {
		s.attached[old.callID] = &old
	}
	ch.pendingCancels++
	s.unlock(&old, nil, now)
}

// cancelRecipient is the recipient of a cancelled chained request. It reports the result of the cancellation to the chain instead of the
// caller.
type cancelRecipient struct {
	recipient
	chain *chain
}

func (g cancelRecipient) onEnded(err error) {
	ch := g.chain
	if !ch.retry.isWanted() {
		return
	}
	if !confirmsCancel(err) {
		ch.session.failWithoutCancel(ch.retry, err)
		return
	}
	ch.pendingCancels--
	ch.retryIfCancelled()
}

// confirmsCancel reports whether err, the result of a cancellation, shows that the request is gone. Besides nil, it accepts the errors with
// which the server must also have rejected the lock request itself.
func confirmsCancel(err error) bool {
	switch reasonFor(err) {
	case "WRONG_PARTITION", "PERMISSION_DENIED", "INVALID_KEY", "MESSAGE_TOO_LARGE":
		return true
	}
	return err == nil
}

// onCancelDelayed handles a cancellation that failed and will be retried. The failure counts as a failed attempt of ch.retry, which is
// waiting for the cancellation and can therefore time out.
func (ch *chain) onCancelDelayed(err *Error, now time.Duration) {
	if ch.hasFallenBack() && ch.retry.isWanted() && err.isTransient() && ch.session.isRequestTimedOut(ch.retry, now) {
		ch.session.failWithoutCancel(ch.retry, err.copy())
	}
}

func (ch *chain) retryIfCancelled() {
	if ch.pendingCancels > 0 {
		return
	}
	ch.retry.inChain = nil
	ch.retry.delayed = false
	if ch.session.welcomed {
		ch.session.add(&call{kind: lockCall, ticket: ch.retry})
	}
}
