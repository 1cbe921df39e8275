// Goal: a callback's lock is reported lost before its lease expires, but only after a renewal has failed, and it is never renewed
// afterwards.

package ticketlock

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const millisecond = time.Millisecond

func (m *machine) requestForWork(options LockOptions) (*recorder, *pb.SessionCall) {
	r := m.request("work", options)
	r.isForWork = true
	return r, m.onlyCall()
}

func (m *machine) holdForWork(options LockOptions) (*recorder, *pb.SessionCall) {
	r, call := m.requestForWork(options)
	grant := grantEvent(7, r.ttl)
	grant.GetGranted().MaxHoldLeft = optional(options.MaxHold)
	m.answer(call, grant)
	check(m.t, r.take(), "answer ok")
	return r, call
}

// timeOfLoss advances time, leaving all messages unanswered, until the lock is lost. It returns the time since the start of the test.
func (m *machine) timeOfLoss(r *recorder) time.Duration {
	for r.end == nil {
		m.sent()
		m.stallFor(max(0, m.nextDeadline(m.now)-m.now))
	}
	return m.now - startTime
}

func (m *machine) timeOfNextMessage() time.Duration {
	for !m.hasMessage() {
		m.stallFor(max(0, m.nextDeadline(m.now)-m.now))
	}
	return m.now - startTime
}

func TestMarginDependsOnTheLease(t *testing.T) {
	for _, lock := range []struct {
		options LockOptions
		lostAt  time.Duration
	}{
		{LockOptions{}, 24_400 * millisecond},
		{LockOptions{TTL: 60 * second}, 53_800 * millisecond},
		{LockOptions{TTL: 3 * second}, 2_440 * millisecond},
		{LockOptions{TTL: 2 * second}, 1_960 * millisecond},
		{LockOptions{NoAutoRenew: true}, 29_400 * millisecond},
		{LockOptions{MaxHold: 30 * second}, 29_400 * millisecond},
		{LockOptions{MaxHold: time.Hour}, 24_400 * millisecond},
	} {
		m := newMachine(t)
		r, _ := m.holdForWork(lock.options)
		check(t, m.timeOfLoss(r), lock.lostAt)
	}
}

func TestMarginEndsWithALeaseThatReachesALimit(t *testing.T) {
	m := newMachine(t)
	r, call := m.holdForWork(LockOptions{})
	revoke := &pb.RevokeRequested{TimeLeft: durationpb.New(28 * second)}
	m.answer(call, &pb.SessionEvent{Event: &pb.SessionEvent_RevokeRequested{RevokeRequested: revoke}})
	check(t, m.timeOfLoss(r), 29_400*millisecond)

	// The grant arrived late, so the client overestimates when MaxHold ends.
	m = newMachine(t)
	r, call = m.holdForWork(LockOptions{MaxHold: 34 * second})
	m.runFor(5 * second)
	check(t, m.summary(), "heartbeat")
	m.answerHeartbeat(&pb.HeartbeatDone{Shorter: shorter(call, 28*second)})
	check(t, m.timeOfLoss(r), 5*second+certainPart(28*second))
}

func TestMarginFollowsAnExtension(t *testing.T) {
	m := newMachine(t)
	r, _ := m.holdForWork(LockOptions{TTL: 2 * second})
	m.extend(&r.ticket, 12*second, r.done)
	m.answer(m.onlyCall(), renewedEvent(12*second))
	check(t, m.timeOfLoss(r), certainPart(12*second)-2*second)
}

func TestMarginMakesRenewalsEarlier(t *testing.T) {
	m := newMachine(t)
	m.holdForWork(LockOptions{TTL: 60 * second})
	for _, want := range []time.Duration{5 * second, 10 * second} {
		check(t, m.timeOfNextMessage(), want)
		check(t, m.summary(), "heartbeat")
		m.answerHeartbeat(&pb.HeartbeatDone{})
	}

	m = newMachine(t)
	m.holdForWork(LockOptions{})
	m.hold("manual", LockOptions{NoAutoRenew: true})
	check(t, m.timeOfNextMessage(), 4_900*millisecond)
	check(t, m.summary(), "renew work")
}

func TestMarginMakesRetriesEarlier(t *testing.T) {
	m := newMachine(t)
	m.holdForWork(LockOptions{})
	m.stallFor(23_500 * millisecond)
	m.answer(m.onlyCall(), errorEvent(codes.Unavailable, "RECOVERING"))
	m.answerHeartbeat(&pb.HeartbeatDone{NotRenewed: []uint64{1}})
	check(t, m.timeOfNextMessage(), 23_800*millisecond)
}

func TestMarginDoesNotIncludeTheStartOfWork(t *testing.T) {
	for isFinal, delay := range map[bool]time.Duration{false: 23_400 * millisecond, true: 5 * second} {
		m := newMachine(t)
		r, call := m.requestForWork(LockOptions{})
		m.now += delay
		grant := grantEvent(7, 30*second)
		grant.IsFinalGrant = isFinal
		m.answer(call, grant)
		check(t, r.take(), "")
		m.answer(m.onlyCall(), renewedEvent(30*second))
		check(t, r.take(), "answer ok")
	}
}

func TestMarginLetsAStalledProgramRenewFirst(t *testing.T) {
	m := newMachine(t)
	r, _ := m.holdForWork(LockOptions{})
	m.stallFor(26 * second)
	check(t, m.validFor(&r.ticket, m.now), 3_400*millisecond)

	// The timeout starts when the renewal is sent, not at the tick.
	m.now += 900 * millisecond
	renewal := m.onlyCall()
	m.runFor(900 * millisecond)
	m.answer(renewal, renewedEvent(30*second))

	// The next last-chance renewal gets the same timeout, and can also be restarted once.
	m.stallFor(24 * second)
	m.stallFor(1_500 * millisecond)
	check(t, m.timeOfLoss(r), 54_300*millisecond)
}

func TestMarginRestartsALastChanceRenewalOnlyOnce(t *testing.T) {
	m := newMachine(t)
	r, _ := m.holdForWork(LockOptions{})
	m.disconnect()
	m.runFor(24 * second)
	m.stallFor(second)
	check(t, r.take(), "")
	m.stallFor(2 * second)
	check(t, r.take(), "ended EXPIRED")
}

func TestMarginIsNeitherRenewedNorCutShort(t *testing.T) {
	m := newMachine(t)
	r, _ := m.holdForWork(LockOptions{})
	m.hold("other", LockOptions{})
	// The heartbeat and the last-chance renewal are still queued for the writer.
	m.runFor(24_400 * millisecond)
	check(t, r.take(), "ended EXPIRED")
	check(t, m.summary(), "renew other")

	m.disconnect()
	m.open("store", 10)
	check(t, m.summary(), "lock other")
	m.unlockAll(m.now)
	check(t, m.summary(), "unlock other")
	m.runFor(startTime + 29_900*millisecond - m.now)
	check(t, m.summary(), "")
	m.runFor(100 * millisecond)
	check(t, m.onlyCall().GetUnlock().Abandoned, true)
}
