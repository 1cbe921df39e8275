package ticketlock

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const (
	// The tick interval while the client waits for a server. However late a tick is, it adds at most tickMax to runTime.
	tickInterval = 100 * time.Millisecond
	tickMax      = 120 * time.Millisecond
	// The extra time that the client requests for acknowledging a grant, in case it stalls. After a longer stall, the server would close
	// the connection anyway.
	ackPatience = 15 * time.Second
	// The interval, in runTime, between the early renewals that probe an unresponsive server.
	probeInterval = 400 * time.Millisecond
	// The minimum time between two scans for overdue requests.
	overdueScanInterval = 500 * time.Millisecond
	// How many of the latest messages have their send time recorded. This is enough even if every call in flight has its own message.
	sentTimesMax = 1024
)

// session is the state machine for one session's requests, locks and calls. It has no I/O, clock or goroutine.
//
// The layers above call lock, lockChain, unlock, extend, detach and add. They report I/O through onStreamOpened, onMessage, onUnaryResult
// and onStreamLost, and call tick at nextDeadline. After each of these, they send what nextMessage and nextUnary return.
// proto/writing-a-client.md explains the rules, and session.proto the protocol.
//
// Leases are measured in real time. Timeouts for server responses are measured in runTime, a clock that stops while the client is stalled.
type session struct {
	owner   string
	timeout time.Duration
	tickets map[*ticket]struct{}
	// The number of tickets created so far, and the maximum that the session can have at once.
	requested  uint64
	ticketsMax int
	outbox     outbox
	storeID    []byte

	runTime, lastTick time.Duration
	// The latest DNS lookup that was too slow for a connection attempt, or nil. The connection sets it, and a Welcome clears it.
	slowLookup *lookup
	// The last runTime at which a slow lookup was still running.
	slowLookupAt time.Duration
	// When the connection has scheduled the next tick, or never.
	tickDue time.Duration
	// The runTime of the next scan for calls that have timed out.
	timeoutCheckAt time.Duration
	// When failOverdue is next due, and the runTime at which an unresponsive server was last probed.
	overdueScanAt, probedAt time.Duration
	// A call other than an automatic renewal has been answered since the last failOverdue.
	hasProgress bool
	// The last failOverdue found a request whose wait timeout has expired.
	hasLateRequest bool
	// When the next renewal round and the next scan for expired locks are due, and the maximum time between two rounds.
	roundAt, expiryAt, roundInterval time.Duration

	isClosing bool

	// The number of streams opened so far. The fields below describe the current stream.
	streams                              uint64
	lastSent, lastReceived               uint64
	welcomed, needsHello, needsHeartbeat bool
	// The server has sent a turn notice since the client's last message.
	hasTurnNotice bool
	// The send times of the latest messages, as a ring buffer indexed by message number.
	sentTimes [sentTimesMax]time.Duration
	// When the unanswered heartbeat was sent, or never if there is none.
	heartbeatSent time.Duration
	// The tickets attached to the stream, by the ID of their lock call.
	attached map[uint64]*ticket
	// Set if the stream must be replaced.
	failure *Error
	// The latest stream or renewal error since the last Welcome, or nil. giveUp cites it as the reason why a lock could not be renewed.
	problem *Error
}

func newSession(owner string, timeout time.Duration, ticketsMax int) *session {
	return &session{
		owner:         owner,
		timeout:       timeout,
		tickets:       map[*ticket]struct{}{},
		ticketsMax:    ticketsMax,
		outbox:        newOutbox(),
		tickDue:       never,
		roundAt:       never,
		expiryAt:      never,
		heartbeatSent: never,
		attached:      map[uint64]*ticket{},
	}
}

func (s *session) hasWork() bool { return len(s.tickets) > 0 || !s.outbox.isEmpty() }

func (s *session) hasRoom() bool { return len(s.tickets) < s.ticketsMax }

func (s *session) hasUnlocks() bool {
	for t := range s.tickets {
		if t.phase == unlocking || t.phase == givenUp {
			return true
		}
	}
	return false
}

func (s *session) hasMessage() bool {
	return s.needsHello || s.welcomed && (s.needsHeartbeat || s.needsAnswer() || s.outbox.hasBatch())
}

// needsAnswer reports whether the client should answer a turn notice, if necessary with an empty message. A closing client does not answer,
// because a final grant would block the key if the process exits.
func (s *session) needsAnswer() bool { return s.hasTurnNotice && !s.isClosing }

func (s *session) expectsResponse() bool {
	return !s.welcomed || s.outbox.expectsResponse() || s.heartbeatSent != never
}

// expectsMessage is like expectsResponse, but ignores unary calls.
func (s *session) expectsMessage() bool {
	return !s.welcomed || len(s.outbox.inFlight) > 0 || s.heartbeatSent != never
}

// waitStart returns the runTime from which to measure a wait that starts now. It adds tickMax, because the next tick also counts time that
// passed before the wait started.
func (s *session) waitStart() time.Duration { return s.runTime + tickMax }

// hasWaited reports whether runTime has advanced by at least duration since start, which comes from waitStart.
func (s *session) hasWaited(start, duration time.Duration) bool {
	return start != never && s.runTime-start >= duration
}

func (s *session) nextDeadline(now time.Duration) time.Duration {
	deadline := min(s.expiryAt, s.outbox.nextRetry())
	if s.outbox.nextRetry() != never || s.hasLateRequest || s.hasWork() && s.expectsResponse() {
		deadline = min(deadline, now+tickInterval)
	}
	if s.welcomed {
		deadline = min(deadline, s.roundAt)
	}
	return deadline
}

func (s *session) tick(now time.Duration) {
	s.measureStall(now)
	s.tickDue = never
	s.runTime += min(now-s.lastTick, tickMax)
	s.lastTick = now
	if s.slowLookup.isRunning() {
		s.slowLookupAt = s.runTime
	}
	s.giveUpExpired(now)
	// Rate-limit this scan. Every retry triggers its own tick, and thousands of ticks must not each visit all calls.
	if s.runTime >= s.timeoutCheckAt {
		s.timeoutCheckAt = s.runTime + tickInterval/2
		s.outbox.each(s.checkTimeout)
	}
	for c := s.outbox.popRetry(now); c != nil; c = s.outbox.popRetry(now) {
		if c.kind == lockCall {
			c.ticket.delayed = false
		}
		if s.welcomed || c.kind != lockCall {
			s.outbox.add(c)
		}
	}
	if now >= s.overdueScanAt {
		s.overdueScanAt = now + overdueScanInterval
		s.failOverdue(now)
		s.failUnresolved(now)
	}
	if s.welcomed && now >= s.roundAt {
		s.startRound(now)
	}
}

// nextMessage returns the next message for the stream, or nil if there is nothing to send.
func (s *session) nextMessage(now time.Duration) *pb.SessionRequest {
	if !s.hasMessage() {
		return nil
	}
	s.lastSent++
	message := &pb.SessionRequest{Number: s.lastSent, Seen: s.lastReceived}
	if s.needsHello {
		s.needsHello = false
		message.Hello = &pb.Hello{
			Owner:              s.owner,
			Attach:             s.streams,
			AckPatience:        durationpb.New(ackPatience),
			AcceptsFinalGrants: true,
			AcceptsTurnNotices: true,
		}
		s.sentTimes[s.lastSent%sentTimesMax] = now
		return message
	}
	if s.needsHeartbeat {
		message.Heartbeat = true
		s.needsHeartbeat = false
		s.heartbeatSent = now
	}
	message.Calls = s.outbox.nextBatch(now, s.admit, func(c *call, id uint64) { s.onSent(c, id, now) })
	if len(message.Calls) == 0 && !message.Heartbeat && !s.needsAnswer() {
		// All calls were dropped.
		s.lastSent--
		return nil
	}
	s.hasTurnNotice = false
	s.sentTimes[s.lastSent%sentTimesMax] = now
	s.roundAt = min(s.roundAt, now+s.roundInterval)
	return message
}

// sentAt returns when the message with this number was sent on the current stream.
func (s *session) sentAt(number uint64) (sent time.Duration, isKnown bool) {
	if number == 0 || number > s.lastSent || s.lastSent-number >= sentTimesMax {
		return 0, false
	}
	return s.sentTimes[number%sentTimesMax], true
}

// nextUnary returns the next unary call to start, or nil if none can start now.
func (s *session) nextUnary(now time.Duration) *call {
	if !s.welcomed {
		return nil
	}
	c := s.outbox.nextUnary()
	if c != nil {
		s.onSent(c, 0, now)
	}
	return c
}

func (s *session) onStreamOpened() {
	s.streams++
	s.lastSent = 0
	s.lastReceived = 0
	s.needsHello = true
}

func (s *session) onMessage(message *pb.SessionResponse, now time.Duration) {
	s.measureStall(now)
	s.lastReceived = message.Number
	if message.TurnNotice {
		s.hasTurnNotice = true
	}
	if !s.welcomed && message.Welcome != nil {
		s.onWelcome(message.Welcome)
	}
	for _, event := range message.Events {
		if event.Event == nil {
			// A newer server can send events that this client does not know.
			continue
		}
		c := s.outbox.inFlight[event.Id]
		delete(s.outbox.inFlight, event.Id)
		s.hasProgress = s.hasProgress || c != nil && c.kind != renewCall
		if t := s.attached[event.Id]; t != nil && t.inChain != nil && t.isWanted() {
			t.inChain.onEvent(c, event, now)
		} else if t != nil {
			s.onLockEvent(t, c, event, now)
		} else if c != nil {
			s.onResponse(c, event, now)
		}
	}
	if s.heartbeatSent != never && message.Heartbeat != nil {
		s.onHeartbeat(message.Heartbeat, now)
		s.heartbeatSent = never
	}
}

// onUnaryResult must be called for every call that nextUnary returns, even after onStreamLost.
func (s *session) onUnaryResult(c *call, response any, err *Error, now time.Duration) {
	delete(s.outbox.unaryInFlight, c)
	s.hasProgress = true
	if err == nil {
		c.finish(response, nil)
	} else {
		s.onCallError(c, err, now)
	}
}

func (s *session) onWelcome(welcome *pb.Welcome) {
	storeChanged := s.storeID != nil && !bytes.Equal(s.storeID, welcome.StoreId)
	s.welcomed = true
	s.storeID = welcome.StoreId
	s.problem = nil
	s.slowLookup = nil
	s.ticketsMax = atLeastOne(welcome.LocksMax)
	if welcome.WaitersMax < welcome.LocksMax {
		s.ticketsMax = atLeastOne(welcome.WaitersMax)
	}
	s.outbox.callsMax = atLeastOne(welcome.CallsMax)
	s.roundInterval = max(roundIntervalMin, welcome.Heartbeat.AsDuration())
	tickets := slices.SortedFunc(maps.Keys(s.tickets), func(a, b *ticket) int { return cmp.Compare(a.number, b.number) })
	for _, t := range tickets {
		t.renewing = false
		if storeChanged && t.token != 0 {
			s.lose(t, t.lost("STORE_CHANGED", wasLost("STORE_CHANGED")))
		} else if t.isWanted() && !t.delayed {
			s.add(&call{kind: lockCall, ticket: t})
		}
	}
}

// atLeastOne converts a server limit to an int that is at least 1 and fits into 32 bits.
func atLeastOne(limit uint32) int {
	const highest = 1 << 30
	return int(min(max(limit, 1), highest))
}
