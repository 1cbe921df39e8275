package ticketlock

// This part of the session requests several keys in one message. The server only executes each member of such a chain if it has granted
// the previous one at once, and leaves out the rest otherwise. several_keys.go chooses the members.
//
// Invariant: no member waits for its key while a server holds a later one, or may still grant it. A ticket reacts to its events with
// retries and new requests, so the chain keeps them back until all members have an answer. Begin with settle.

import (
	"errors"
	"time"

	pb "ticketlock/v1"
)

// errLeftOut answers a member whose key has to be requested again, after the caller has got all earlier ones.
var errLeftOut = errors.New("internal error: a key of a multi-key lock must be requested again")

// chain follows its members until each of them is an ordinary ticket, or has ended.
type chain struct {
	session *session
	// Those that are not known to be left out, in the order of their keys.
	members []*chainMember
	// The number of the message with the members, and the id of the last one in it so far. Both are 0 until the first is sent.
	message, lastCallID uint64
	// The first member that was given back, or nil. It is requested again when no cancellation is pending any more.
	retry          *ticket
	pendingCancels int
}

type chainMember struct {
	chain  *chain
	ticket *ticket
	// The answered lock call, and its events so far.
	call   *call
	events []*pb.SessionEvent
	// The last event has arrived. If it is an error, err is set.
	hasEnded bool
	err      *Error
}

// chainRoom returns the number of members that a new chain can have.
func (s *session) chainRoom() int {
	if !s.welcomed || !s.supportsChains {
		return 0
	}
	room := s.ticketsMax - len(s.tickets)
	if room > s.outbox.callsMax {
		return s.outbox.callsMax
	}
	return room
}

// lockChain is like lock for each ticket. The observers get their grants in this order. Whoever cancels one of them must cancel
// all that still wait.
func (s *session) lockChain(tickets []*ticket) *chain {
	ch := &chain{session: s}
	for _, t := range tickets {
		t.inChain = &chainMember{chain: ch, ticket: t}
		ch.members = append(ch.members, t.inChain)
		s.lock(t)
	}
	return ch
}

// settleChains must be called before the session forgets its stream. No member is sent on the next one, whose server may ignore
// the condition.
func (s *session) settleChains(now time.Duration) {
	for t := range s.tickets {
		if m := t.inChain; m != nil && t.isWanted() && !m.chain.hasFallenBack() {
			m.chain.settle(now)
		}
	}
}

func (ch *chain) wasSent() bool { return ch.message != 0 }

func (ch *chain) hasFallenBack() bool { return ch.retry != nil }

// fail ends all members that still wait.
func (ch *chain) fail(err error, now time.Duration) {
	for _, m := range ch.members {
		if t := m.ticket; t.inChain != nil && t.isWanted() {
			t.inChain = nil
			ch.session.failRequest(t, err, now)
		}
	}
}

// admit leaves the member out, and returns false, if it would not be in the same message as its condition.
func (m *chainMember) admit(now time.Duration) bool {
	ch := m.chain
	if ch.wasSent() && ch.message != ch.session.lastSent {
		ch.leaveOut(m, now)
		return false
	}
	return true
}

func (m *chainMember) onSent(id uint64) {
	m.chain.message = m.chain.session.lastSent
	m.chain.lastCallID = id
}

// onEvent keeps an event of the lock call for later. The call is only set for its first event.
func (m *chainMember) onEvent(c *call, event *pb.SessionEvent, now time.Duration) {
	s := m.chain.session
	failure := event.GetError()
	if failure.GetReason() == "LEFT_OUT" {
		m.chain.leaveOut(m, now)
		return
	}

	m.events = append(m.events, event)
	if failure != nil {
		m.err = s.noted(fromEvent(failure))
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

// leaveOut ends a member that no server has executed, and the later ones, which depend on it.
func (ch *chain) leaveOut(first *chainMember, now time.Duration) {
	for first.ticket.isWanted() {
		last := len(ch.members) - 1
		ch.session.refuse(ch.members[last].ticket, errLeftOut)
		ch.members = ch.members[:last]
	}
	ch.settleIfAnswered(now)
}

func (ch *chain) settleIfAnswered(now time.Duration) {
	for _, m := range ch.members {
		if m.call == nil {
			return
		}
	}
	ch.settle(now)
}

// settle hands over the granted members. The last one may also wait or fail as an ordinary request, because no later one exists.
func (ch *chain) settle(now time.Duration) {
	for i, m := range ch.members {
		isLast := i == len(ch.members)-1
		if isLast && m.hasCertainAnswer() {
			m.replayAnswer(now)
		} else if !m.handOver(now) {
			ch.fallBack(ch.members[i:], now)
			return
		}

		m.ticket.inChain = nil
		for _, event := range m.events[1:] {
			ch.session.onLockEvent(m.ticket, nil, event, now)
		}
	}
}

// hasCertainAnswer returns false without an answer, and after an error that may have left a ticket in the store.
func (m *chainMember) hasCertainAnswer() bool {
	if m.err != nil {
		return !m.err.isTransient() && m.err.Reason != "SHARD_BUSY"
	}
	return m.call != nil
}

func (m *chainMember) replayAnswer(now time.Duration) {
	m.chain.session.onLockEvent(m.ticket, m.call, m.events[0], now)
}

// handOver returns true if the member was granted at once, and enough of its lease is left. Otherwise, its observer learns nothing.
func (m *chainMember) handOver(now time.Duration) bool {
	if m.call == nil || m.hasEnded || m.events[0].GetGranted() == nil {
		return false
	}
	m.replayAnswer(now)
	return m.ticket.phase == held
}

// fallBack gives members back. The first one becomes a new request at once, so that the usual time limits of a request apply while it
// waits for the cancellations.
func (ch *chain) fallBack(members []*chainMember, now time.Duration) {
	for i := len(members) - 1; i >= 0; i-- {
		ch.cancel(members[i].ticket, now)
	}
	for _, m := range members[1:] {
		ch.session.refuse(m.ticket, errLeftOut)
	}

	first := members[0]
	ch.retry = first.ticket
	ch.retry.startAgain()
	ch.retry.delayed = true
	if first.call != nil && first.events[0].GetError() == nil {
		ch.retry.noteServed()
	}
	ch.retryIfCancelled()
}

// cancel moves the request of a member to a ticket of its own, which stays until a server has answered its unlock.
func (ch *chain) cancel(t *ticket, now time.Duration) {
	if !t.mayExist {
		return
	}
	s := ch.session
	old := *t
	old.observer = givenBack{observer: t.observer, chain: ch}
	old.forgetUnconfirmedGrant()
	s.leaveStream(t)

	s.tickets[&old] = struct{}{}
	if old.callID != 0 {
		s.attached[old.callID] = &old
	}
	ch.pendingCancels++
	s.unlock(&old, nil, now)
}

// givenBack passes the result of a cancellation to the chain, instead of the caller.
type givenBack struct {
	observer
	chain *chain
}

func (g givenBack) onEnded(err error) {
	ch := g.chain
	if !ch.retry.isWanted() {
		return
	}
	if !confirmsCancel(err) {
		ch.session.refuse(ch.retry, err)
		return
	}
	ch.pendingCancels--
	ch.retryIfCancelled()
}

// confirmsCancel also accepts the errors with which the server must have refused the request itself.
func confirmsCancel(err error) bool {
	switch reasonFor(err) {
	case "WRONG_PARTITION", "PERMISSION_DENIED", "INVALID_KEY", "MESSAGE_TOO_LARGE":
		return true
	}
	return err == nil
}

// onCancelDelayed counts a failed attempt to cancel a member like one of the request that waits for it.
func (ch *chain) onCancelDelayed(err *Error, now time.Duration) {
	if ch.hasFallenBack() && ch.retry.isWanted() && err.isTransient() && ch.session.isOutOfPatience(ch.retry, now) {
		ch.session.refuse(ch.retry, err.copy())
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
