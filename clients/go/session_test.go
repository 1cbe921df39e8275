// Goal: the session state machine follows its rules under event orderings and timings that a real server rarely produces.

package ticketlock

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const second = time.Second

func check[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

// reasonOf returns the Reason of an *Error, the text of any other error, or "ok" for nil.
func reasonOf(err error) string {
	if details, ok := errors.AsType[*Error](err); ok {
		return details.Reason
	} else if err == nil {
		return "ok"
	}
	return err.Error()
}

// recorder is a ticket that records its notifications.
type recorder struct {
	ticket
	events []string
	// The error passed to onEnded.
	end error
}

func (r *recorder) onQueued(WaitStatus)               { r.events = append(r.events, "queued") }
func (r *recorder) onAnswer(err error)                { r.events = append(r.events, "answer "+reasonOf(err)) }
func (r *recorder) onContended(uint64)                { r.events = append(r.events, "contended") }
func (r *recorder) onReleaseRequested(ReleaseRequest) { r.events = append(r.events, "asked") }
func (r *recorder) onLimitNear()                      { r.events = append(r.events, "near "+r.limit.notice.Reason) }
func (r *recorder) onUnlockOverdue()                  { r.events = append(r.events, "overdue") }
func (r *recorder) enclosingKeys() []string           { return nil }
func (r *recorder) done(_ any, err error)             { r.events = append(r.events, "done "+reasonOf(err)) }

func (r *recorder) onEnded(err error) {
	r.end = err
	r.events = append(r.events, "ended "+reasonOf(err))
}

func (r *recorder) take() string {
	events := strings.Join(r.events, ", ")
	r.events = nil
	return events
}

// machine is a session with a simulated clock. The test plays the role of the server.
type machine struct {
	*session
	t   *testing.T
	now time.Duration
}

const startTime = 1000 * second

func newMachine(t *testing.T) *machine {
	m := &machine{newSession("owner", 30*second, 10_000), t, startTime}
	m.open("store", 10_000)
	return m
}

func (m *machine) open(store string, limit uint32) {
	m.onStreamOpened()
	check(m.t, m.sent()[0].Hello.AckPatience.AsDuration(), 15*second)
	welcome := &pb.Welcome{StoreId: []byte(store), Heartbeat: durationpb.New(10 * second), LocksMax: limit, WaitersMax: limit, CallsMax: 300}
	m.onMessage(&pb.SessionResponse{Welcome: welcome}, m.now)
}

func (m *machine) disconnect() { m.onStreamLost(unavailable("broken"), m.now) }

func (m *machine) sent() (messages []*pb.SessionRequest) {
	for m.hasMessage() {
		if message := m.nextMessage(m.now); message != nil {
			messages = append(messages, message)
		}
	}
	return messages
}

func (m *machine) calls() (calls []*pb.SessionCall) {
	for _, message := range m.sent() {
		calls = append(calls, message.Calls...)
	}
	return calls
}

func (m *machine) onlyCall() *pb.SessionCall {
	m.t.Helper()
	calls := m.calls()
	check(m.t, len(calls), 1)
	return calls[0]
}

// summary returns what the session sends now, such as "heartbeat, renew k".
func (m *machine) summary() string {
	var parts []string
	for _, message := range m.sent() {
		if message.Heartbeat {
			parts = append(parts, "heartbeat")
		}
		for _, call := range message.Calls {
			kind := strings.ToLower(strings.TrimPrefix(fmt.Sprintf("%T", call.Call), "*ticketlockv1.SessionCall_"))
			parts = append(parts, kind+" "+call.GetLock().GetKey()+call.GetUnlock().GetKey()+call.GetRenew().GetKey())
		}
	}
	return strings.Join(parts, ", ")
}

func (m *machine) answer(call *pb.SessionCall, event *pb.SessionEvent) {
	event.Id = call.Id
	event.AsOf = m.lastSent
	m.onMessage(&pb.SessionResponse{Events: []*pb.SessionEvent{event}}, m.now)
}

// stallFor simulates a stall: it advances the clock and then ticks once.
func (m *machine) stallFor(duration time.Duration) {
	m.now += duration
	m.tick(m.now)
}

func (m *machine) runFor(duration time.Duration) {
	for end := m.now + duration; m.now < end; {
		m.stallFor(max(0, min(end, m.nextDeadline(m.now))-m.now))
	}
}

func (m *machine) request(key string, options LockOptions) *recorder {
	if options.WaitTimeout == 0 {
		options.WaitTimeout = never
	}
	r := &recorder{}
	r.ticket = newTicket(r, key, options, after(m.now, options.WaitTimeout))
	m.lock(&r.ticket)
	return r
}

func (m *machine) hold(key string, options LockOptions) (*recorder, *pb.SessionCall) {
	r := m.request(key, options)
	call := m.onlyCall()
	m.answer(call, grantEvent(7, r.ttl))
	check(m.t, r.take(), "answer ok")
	return r, call
}

func queuedEvent() *pb.SessionEvent {
	return &pb.SessionEvent{Event: &pb.SessionEvent_Queued{Queued: &pb.Queued{}}}
}

func grantEvent(token uint64, ttl time.Duration) *pb.SessionEvent {
	return &pb.SessionEvent{Event: &pb.SessionEvent_Granted{Granted: &pb.Granted{FencingToken: token, Ttl: durationpb.New(ttl)}}}
}

func lostEvent(reason pb.LostReason) *pb.SessionEvent {
	return &pb.SessionEvent{Event: &pb.SessionEvent_Lost{Lost: &pb.Lost{Reason: reason}}}
}

func renewedEvent(ttl time.Duration) *pb.SessionEvent {
	result := &pb.RenewResult{Status: pb.RenewStatus_RENEW_STATUS_RENEWED, Ttl: durationpb.New(ttl)}
	return &pb.SessionEvent{Event: &pb.SessionEvent_Renew{Renew: result}}
}

func unlockEvent(result pb.UnlockResult) *pb.SessionEvent {
	return &pb.SessionEvent{Event: &pb.SessionEvent_Unlock{Unlock: &pb.UnlockResponse{Result: result}}}
}

func errorEvent(code codes.Code, reason string) *pb.SessionEvent {
	return &pb.SessionEvent{Event: &pb.SessionEvent_Error{Error: &pb.SessionError{Code: int32(code), Reason: reason}}}
}

func TestSessionQueuesAgainAfterAWithdrawnGrant(t *testing.T) {
	for _, isNewest := range []bool{false, true} {
		m := newMachine(t)
		r := m.request("k", LockOptions{Newest: isNewest})
		call := m.onlyCall()
		m.answer(call, queuedEvent())
		m.answer(call, grantEvent(7, 30*second))
		m.answer(call, lostEvent(pb.LostReason_LOST_REASON_NOT_ACKED))
		if isNewest {
			check(t, r.take()+m.summary(), "queued, answer NOT_ACKED")
			continue
		}
		again := m.onlyCall()
		check(t, bytes.Equal(again.GetLock().RequestId, call.GetLock().RequestId), false)
		m.answer(again, grantEvent(8, 30*second))
		check(t, r.take(), "queued, answer ok")
	}
}

// grantFinally queues a request, which is sent as message 2, and gives it a final grant with a 9 s lease after delay.
func (m *machine) grantFinally(options LockOptions, asOf uint64, delay time.Duration) (*recorder, *pb.SessionCall) {
	r := m.request("k", options)
	call := m.onlyCall()
	m.answer(call, queuedEvent())
	m.now += delay
	event := &pb.SessionEvent{Id: call.Id, AsOf: asOf, IsFinalGrant: true, Event: grantEvent(7, 9*second).Event}
	m.onMessage(&pb.SessionResponse{Events: []*pb.SessionEvent{event}}, m.now)
	return r, call
}

func TestSessionCountsAFinalGrantFromItsMessage(t *testing.T) {
	m := newMachine(t)
	r, call := m.grantFinally(LockOptions{MaxHold: 9 * second}, 2, second)
	check(t, r.take()+m.summary(), "queued, answer ok")
	check(t, r.deadline, startTime+certainPart(9*second))

	m.runFor(2 * second)
	check(t, m.summary(), "heartbeat")
	shorter := []*pb.ShorterLease{{Id: call.Id, LeaseLeft: durationpb.New(7 * second)}}
	m.onMessage(&pb.SessionResponse{Heartbeat: &pb.HeartbeatDone{AsOf: m.lastSent, Shorter: shorter}}, m.now)
	check(t, r.deadline, m.now+certainPart(7*second))
}

func TestSessionRenewsAShortenedFinalGrantOrQueuesAgain(t *testing.T) {
	for _, grant := range []struct {
		options LockOptions
		asOf    uint64
		delay   time.Duration
	}{{asOf: 2, delay: 3 * second}, {asOf: 0}, {asOf: 2, options: LockOptions{NoAutoRenew: true}}} {
		m := newMachine(t)
		r, call := m.grantFinally(grant.options, grant.asOf, grant.delay)
		refusal := &pb.RenewResult{Status: pb.RenewStatus_RENEW_STATUS_NOT_HELD}
		m.answer(m.onlyCall(), &pb.SessionEvent{Event: &pb.SessionEvent_Renew{Renew: refusal}})
		m.answer(call, lostEvent(pb.LostReason_LOST_REASON_EXPIRED))
		check(t, []string{r.take(), m.summary()}, []string{"queued", "lock k"})
	}
}

func TestSessionDoesNotRetryAFreeLockWhoseMaxHoldIsTooShort(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{MaxHold: second})
	call := m.onlyCall()
	m.now += second
	m.answer(call, grantEvent(7, second))
	m.answer(call, lostEvent(pb.LostReason_LOST_REASON_MAX_HOLD))
	check(t, r.take()+m.summary(), "answer MAX_HOLD")
}

func TestSessionQueuesAgainWithASequence(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{Newest: true, Sequence: new(uint64)})
	call := m.onlyCall()
	m.answer(call, queuedEvent())
	m.answer(call, lostEvent(pb.LostReason_LOST_REASON_NOT_ACKED))
	check(t, []string{r.take(), m.summary()}, []string{"queued", "lock k"})
}

func TestSessionDoesNotAssumeTheSuccessOfAJob(t *testing.T) {
	for isJob, want := range map[bool]string{false: "ended ok", true: "ended UNAVAILABLE"} {
		m := newMachine(t)
		r, _ := m.hold("k", LockOptions{RecordRun: isJob})
		m.unlock(&r.ticket, &pb.Outcome{Status: pb.OutcomeStatus_OUTCOME_STATUS_SUCCESS}, m.now)
		m.onlyCall()
		m.disconnect()
		m.open("store", 10_000)
		response := &pb.UnlockResponse{Result: pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED}
		m.answer(m.onlyCall(), &pb.SessionEvent{Event: &pb.SessionEvent_Unlock{Unlock: response}})
		check(t, r.take(), want)
	}
}

func TestSessionIgnoresUnknownEvents(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{})
	call := m.onlyCall()
	m.answer(call, &pb.SessionEvent{})
	m.answer(call, grantEvent(7, 30*second))
	check(t, r.take(), "answer ok")
}

func TestSessionLimitsCallsAndSendsUnlocksFirst(t *testing.T) {
	m := newMachine(t)
	holder, _ := m.hold("k", LockOptions{})
	var requests []*recorder
	for i := range 3000 {
		requests = append(requests, m.request(strconv.Itoa(i), LockOptions{Metadata: map[string]string{"a": strings.Repeat("b", 200)}}))
	}
	messages := m.sent()
	for _, message := range messages {
		check(t, proto.Size(message) < 64*1024, true)
	}
	check(t, len(m.outbox.inFlight), 1000)
	m.unlock(&holder.ticket, nil, m.now)
	m.unlock(&requests[1000].ticket, nil, m.now)
	m.answer(messages[0].Calls[0], queuedEvent())
	m.answer(messages[0].Calls[1], queuedEvent())
	check(t, m.summary(), "unlock k, lock 1001")
}

func TestSessionReturnsRequestsAboveItsLimit(t *testing.T) {
	m := newMachine(t)
	m.disconnect()
	m.request("a", LockOptions{})
	m.request("b", LockOptions{})
	last := m.request("c", LockOptions{})
	m.open("store", 2)
	check(t, m.summary(), "lock a, lock b")
	check(t, last.take(), "answer "+errSessionFull.Error())
}

func TestSessionTimesOutAResumedWaitWithoutBlamingTheServer(t *testing.T) {
	m := newMachine(t)
	options := LockOptions{WaitTimeout: second}
	resumed, unanswered := m.request("resumed", options), m.request("unanswered", options)
	for _, call := range m.calls() {
		m.answer(call, queuedEvent())
	}
	m.disconnect()
	m.open("store", 10_000)
	m.answer(m.calls()[0], queuedEvent())
	fresh := m.request("new", options)
	m.answer(m.onlyCall(), queuedEvent())

	m.runFor(16 * second)
	check(t, resumed.take(), "queued, queued, answer WAIT_TIMEOUT")
	check(t, unanswered.take(), "queued, answer UNAVAILABLE")
	check(t, fresh.take(), "queued, answer UNAVAILABLE")
	check(t, strings.Contains(m.summary(), "unlock resumed"), true)
}

func TestSessionReportsTheLossInTimeAfterLateResponses(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{})
	m.onlyCall()
	m.disconnect()
	m.open("store", 10_000)
	resent := m.onlyCall()
	m.runFor(2 * second)
	m.answer(resent, grantEvent(7, 30*second))
	acknowledgment := m.onlyCall()
	m.runFor(29 * second)
	check(t, r.take(), "")

	m.answer(acknowledgment, renewedEvent(30*second))
	m.runFor(second / 2)
	check(t, r.take(), "answer ok, ended EXPIRED")
}

func TestSessionOnlyCountsRunTimeAgainstTheServer(t *testing.T) {
	m := newMachine(t)
	holder, _ := m.hold("held", LockOptions{TTL: time.Hour})
	m.disconnect()
	r := m.request("k", LockOptions{WaitTimeout: second})
	m.extend(&holder.ticket, 0, holder.done)
	for range 10 {
		m.stallFor(time.Minute)
		m.disconnect()
	}
	check(t, r.take()+holder.take(), "")
	m.runFor(3 * second)
	m.disconnect()
	check(t, r.take()+holder.take(), "answer UNAVAILABLE")
	m.runFor(27 * second)
	check(t, holder.take(), "done UNAVAILABLE")
}

func TestRequestForPermitsYieldsItsTurnOnce(t *testing.T) {
	refused := &pb.SessionEvent{Event: &pb.SessionEvent_Refused{Refused: &pb.Refused{Reason: pb.RefusedReason_REFUSED_REASON_DISCONNECTED}}}
	m := newMachine(t)
	r := m.request("k", LockOptions{Permits: 1, Capacity: 3, WaitTimeout: 20 * second})
	first := m.onlyCall()
	check(t, first.GetLock().QueuesAgain, true)

	m.stallFor(2 * second)
	m.answer(first, refused)
	again := m.onlyCall()
	check(t, r.take(), "")
	check(t, again.GetLock().QueuesAgain, false)
	check(t, again.GetLock().WaitTimeout.AsDuration(), 18*second)
	check(t, reflect.DeepEqual(again.GetLock().RequestId, first.GetLock().RequestId), false)

	m.answer(again, refused)
	check(t, r.take(), "answer DISCONNECTED")
	for _, options := range []LockOptions{{}, {Permits: 1, Newest: true}, {Permits: 1, RecordRun: true}} {
		m.request("other", options)
		check(t, m.onlyCall().GetLock().QueuesAgain, false)
	}
}

func TestSessionContinuesAnUnlockAfterItsTimeout(t *testing.T) {
	m := newMachine(t)
	r, _ := m.hold("k", LockOptions{TTL: time.Hour})
	m.unlock(&r.ticket, nil, m.now)
	m.disconnect()
	m.runFor(31 * second)
	check(t, r.take(), "overdue")
	m.open("store", 10)
	m.answer(m.onlyCall(), unlockEvent(pb.UnlockResult_UNLOCK_RESULT_RELEASED))
	check(t, r.take(), "ended ok")
	check(t, m.hasWork(), false)
}

func TestSessionContinuesOnANewStream(t *testing.T) {
	m := newMachine(t)
	holder, first := m.hold("held", LockOptions{})
	m.request("waiting", LockOptions{WaitTimeout: 20 * second})
	waiter := m.onlyCall()
	m.answer(waiter, queuedEvent())
	m.disconnect()
	m.runFor(5 * second)
	m.open("store", 10)
	again := m.calls()
	check(t, again[0].GetLock().RequestId, first.GetLock().RequestId)
	check(t, again[0].GetLock().Attach.Mode, pb.AttachMode_ATTACH_MODE_ONLY)
	check(t, again[1].GetLock().RequestId, waiter.GetLock().RequestId)
	check(t, again[1].GetLock().WaitTimeout.AsDuration(), 15*second)
	m.disconnect()
	m.open("another", 10)
	check(t, holder.take(), "ended STORE_CHANGED")
	check(t, m.summary(), "lock waiting")
}

func TestSessionOnlyLetsARetriedUnlockFindItsLockReleased(t *testing.T) {
	for isRepeated, want := range map[bool]string{false: "ended DISCONNECTED", true: "ended ok"} {
		m := newMachine(t)
		r, _ := m.hold("k", LockOptions{})
		m.unlock(&r.ticket, nil, m.now)
		call := m.onlyCall()
		if isRepeated {
			m.disconnect()
			m.open("store", 10)
			call = m.onlyCall()
		}
		event := unlockEvent(pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED)
		event.GetUnlock().ReleasedBy = pb.ReleasedBy_RELEASED_BY_UNKNOWN
		m.answer(call, event)
		check(t, r.take(), want)
	}
}

func TestSessionLeavesAServerThatHasBecomeAStandby(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{})
	m.answer(m.onlyCall(), errorEvent(codes.Unavailable, "NOT_ACTIVE"))
	m.onStreamLost(m.failure, m.now)
	m.open("store", 10)
	m.runFor(retryDelay)
	check(t, r.take()+m.summary(), "lock k")
}

func TestSessionKeepsItsRequestsWhileItFindsTheLimitOfMessages(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{})
	for range 100 {
		m.request("other", LockOptions{})
	}
	for range 3 {
		m.calls()
		m.runFor(connectTimeout)
		m.onStreamLost(&Error{Reason: "MESSAGE_TOO_LARGE"}, m.now)
		m.open("store", 10_000)
	}
	check(t, r.take(), "")
}
