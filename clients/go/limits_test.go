// Goal: the limit of a lock is announced one margin early, and the lock stays held.

package ticketlock

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

func (m *machine) revoke(call *pb.SessionCall, within time.Duration) {
	asked := &pb.RevokeRequested{TimeLeft: durationpb.New(within)}
	m.answer(call, &pb.SessionEvent{Event: &pb.SessionEvent_RevokeRequested{RevokeRequested: asked}})
}

// expectNotice checks that the limit is announced exactly this long after the start of the test, even if no server responds.
func (m *machine) expectNotice(r *recorder, at time.Duration, reason string) {
	m.t.Helper()
	r.take()
	for len(r.events) == 0 {
		m.sent()
		m.stallFor(max(0, m.nextDeadline(m.now)-m.now))
	}
	check(m.t, r.take(), "near "+reason)
	check(m.t, m.now-startTime, at)
	check(m.t, m.validFor(&r.ticket, m.now) > 0, true)
}

func TestLimitHasAMarginOfASixthUpToFiveSeconds(t *testing.T) {
	for within, at := range map[time.Duration]time.Duration{6 * second: 5 * second, 60 * second: 55 * second} {
		m := newMachine(t)
		r, call := m.holdForWork(LockOptions{TTL: time.Hour})
		m.revoke(call, within)
		m.expectNotice(r, at, "REVOKED")
	}
}

func TestLimitIsNotPostponed(t *testing.T) {
	m := newMachine(t)
	r, call := m.holdForWork(LockOptions{MaxHold: time.Hour})
	m.revoke(call, 12*second)
	m.runFor(6 * second)
	m.revoke(call, 6*second)
	m.revoke(call, time.Minute)
	m.expectNotice(r, 10*second, "REVOKED")
}

func TestLimitFollowsTheLastLease(t *testing.T) {
	// The server's clock is ahead, or the grant arrived late.
	m := newMachine(t)
	r, call := m.holdForWork(LockOptions{MaxHold: 40 * second})
	m.runFor(5 * second)
	check(t, m.summary(), "heartbeat")
	m.answerHeartbeat(&pb.HeartbeatDone{Shorter: shorter(call, 28*second)})
	m.expectNotice(r, certainPart(28*second), "MAX_HOLD")
}
