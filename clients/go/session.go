package ticketlock

import (
	"bytes"
	"sort"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const (
	// While the client waits for a server, it ticks at this interval. A tick that is more than a little late adds no more run time.
	tickInterval = 100 * time.Millisecond
	tickMax      = 120 * time.Millisecond
	// The time for which a grant may wait for a paused client. After that, the server would close the connection anyway.
	ackPatience = 15 * time.Second
	// The run time before each renewal that tests a silent server.
	testPause = 400 * time.Millisecond
	// The minimum time between two searches for overdue requests.
	searchPause = 500 * time.Millisecond
	// The number of messages whose times are kept. It is enough for one message for each call in flight.
	sentTimesMax = 1024
)

// session is the state machine of one session: its requests, its locks, and its calls. It has no I/O, clock or goroutine.
//
// The layers above call lock, lockChain, unlock, extend, detach and add. They report onStreamOpened, onMessage, onUnaryResult and
// onStreamLost, and call tick at nextDeadline. After each of these, they send what nextMessage and nextUnary return.
// proto/writing-a-client.md explains the rules, and session.proto the protocol.
//
// Leases count in real time. The patience with a server counts in runTime, which stands still while the client cannot run.
type session struct {
	owner   string
	timeout time.Duration
	tickets map[*ticket]struct{}
	// The number of tickets so far, and the number that the session can have at a time.
	requested  uint64
	ticketsMax int
	outbox     outbox
	storeID    []byte

	runTime, lastTick time.Duration
	// The latest lookup that was too slow for an attempt, or nil. The connection sets it, and a Welcome clears it.
	slowLookup *lookup
	// The last run time at which such a lookup was running.
	slowLookupAt time.Duration
	// The time for which the connection has planned the next tick, or never.
	tickDue time.Duration
	// The run time of the next search for calls whose timeout is over.
	timeoutCheckAt time.Duration
	// The time of the next failOverdue, and the run time of the last test of a silent server.
	searchAt, testedAt time.Duration
	// A call other than a renewal was answered since the last failOverdue.
	hasProgress bool
	// That has found a request whose wait is over.
	hasLateRequest bool
	// The next round of renewals, the next search for expired locks, and the maximum time between two rounds.
	roundAt, expiryAt, roundInterval time.Duration

	// The client has begun to close.
	isClosing bool

	// The number of streams so far. The following fields describe the present one.
	streams                              uint64
	lastSent, lastReceived               uint64
	welcomed, needsHello, needsHeartbeat bool
	supportsChains                       bool
	// The server has sent a turn notice since the last message of the client.
	hasTurnNotice bool
	// The times of the latest messages, by their numbers modulo the length.
	sentTimes [sentTimesMax]time.Duration
	// The time of the heartbeat that has no response yet, or never.
	heartbeatSent time.Duration
	// The tickets that belong to the stream, by the ids of their lock calls.
	attached map[uint64]*ticket
	// Set if the stream must be replaced.
	failure *Error
	// Why locks are not renewed, for the message of a loss.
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

// needsAnswer returns true if a turn notice needs a message, even an empty one. A closing client does not answer, because a final
// grant would block the key if the process exits.
func (s *session) needsAnswer() bool { return s.hasTurnNotice && !s.isClosing }

func (s *session) expectsResponse() bool {
	return !s.welcomed || s.outbox.expectsResponse() || s.heartbeatSent != never
}

// expectsMessage is like expectsResponse, but ignores unary calls.
func (s *session) expectsMessage() bool {
	return !s.welcomed || len(s.outbox.inFlight) > 0 || s.heartbeatSent != never
}

// waitStart returns the run time for a wait that begins now. The next tick also adds time that has already passed.
func (s *session) waitStart() time.Duration { return s.runTime + tickMax }

// hasWaited returns true if the client could run for this time since the result of waitStart.
func (s *session) hasWaited(start, duration time.Duration) bool {
	return start != never && s.runTime-start >= duration
}

func (s *session) nextDeadline(now time.Duration) time.Duration {
	deadline := earlier(s.expiryAt, s.outbox.nextRetry())
	if s.outbox.nextRetry() != never || s.hasLateRequest || s.hasWork() && s.expectsResponse() {
		deadline = earlier(deadline, now+tickInterval)
	}
	if s.welcomed {
		deadline = earlier(deadline, s.roundAt)
	}
	return deadline
}

func (s *session) tick(now time.Duration) {
	s.measureStall(now)
	s.tickDue = never
	s.runTime += earlier(now-s.lastTick, tickMax)
	s.lastTick = now
	if s.slowLookup.isRunning() {
		s.slowLookupAt = s.runTime
	}
	s.giveUpExpired(now)
	// Each retry has a tick of its own, so thousands of them must not each visit all calls.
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
	if now >= s.searchAt {
		s.searchAt = now + searchPause
		s.failOverdue(now)
		s.failUnresolved(now)
	}
	if s.welcomed && now >= s.roundAt {
		s.startRound(now)
	}
}

// nextMessage returns nil if there is nothing to send.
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
	s.roundAt = earlier(s.roundAt, now+s.roundInterval)
	return message
}

// sentAt returns the time at which a message of the present stream was sent.
func (s *session) sentAt(number uint64) (sent time.Duration, isKnown bool) {
	if number == 0 || number > s.lastSent || s.lastSent-number >= sentTimesMax {
		return 0, false
	}
	return s.sentTimes[number%sentTimesMax], true
}

// nextUnary returns nil if no unary call can start.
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

// onUnaryResult must follow each result of nextUnary, even after onStreamLost.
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
	s.supportsChains = welcome.SupportsIfGranted
	s.storeID = welcome.StoreId
	s.problem = nil
	s.slowLookup = nil
	s.ticketsMax = atLeastOne(welcome.LocksMax)
	if welcome.WaitersMax < welcome.LocksMax {
		s.ticketsMax = atLeastOne(welcome.WaitersMax)
	}
	s.outbox.callsMax = atLeastOne(welcome.CallsMax)
	s.roundInterval = later(roundPause, welcome.Heartbeat.AsDuration())
	tickets := make([]*ticket, 0, len(s.tickets))
	for t := range s.tickets {
		tickets = append(tickets, t)
	}
	sort.Slice(tickets, func(i, j int) bool { return tickets[i].number < tickets[j].number })
	for _, t := range tickets {
		t.renewing = false
		if storeChanged && t.token != 0 {
			s.lose(t, t.lost("STORE_CHANGED", wasLost("STORE_CHANGED")))
		} else if t.isWanted() && !t.delayed {
			s.add(&call{kind: lockCall, ticket: t})
		}
	}
}

// atLeastOne converts a limit of the server. The result also fits into an int of 32 bits.
func atLeastOne(limit uint32) int {
	const highest = 1 << 30
	if limit == 0 {
		return 1
	} else if limit > highest {
		return highest
	}
	return int(limit)
}
