// Goal: the session renews the locks that it should, and never relies on a longer lease than the server has confirmed.

package ticketlock

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

func (m *machine) answerHeartbeat(done *pb.HeartbeatDone) {
	done.AsOf = m.lastSent
	m.onMessage(&pb.SessionResponse{Heartbeat: done}, m.now)
}

func shorter(call *pb.SessionCall, left time.Duration) []*pb.ShorterLease {
	return []*pb.ShorterLease{{Id: call.Id, LeaseLeft: durationpb.New(left)}}
}

func TestLeaseThatIsOverOnArrivalIsRenewedFirst(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{TTL: second})
	call := m.onlyCall()
	m.stallFor(second)
	m.answer(call, grantEvent(7, second))
	check(t, r.take()+m.summary(), "renew k")
}

func TestLeaseDoesNotComeBackAfterItsEnd(t *testing.T) {
	m := newMachine(t)
	r, _ := m.hold("k", LockOptions{})
	m.runFor(10 * second)
	check(t, m.summary(), "heartbeat")
	m.now += 20 * second
	check(t, m.validFor(&r.ticket, m.now), 0)
	m.answerHeartbeat(&pb.HeartbeatDone{})
	check(t, m.validFor(&r.ticket, m.now), 0)
	check(t, r.take(), "ended EXPIRED")
}

func TestLeaseIsRenewedWhileTheNewStreamRefusesItsLock(t *testing.T) {
	m := newMachine(t)
	m.hold("k", LockOptions{TTL: 3 * second})
	m.disconnect()
	m.open("store", 10)
	m.answer(m.onlyCall(), errorEvent(codes.ResourceExhausted, "TOO_MANY_LOCKS"))
	m.runFor(1500 * time.Millisecond)
	check(t, m.summary(), "heartbeat, lock k, renew k")
}

func TestLeaseThatWasShortenedIsRenewedBeforeItEnds(t *testing.T) {
	m := newMachine(t)
	_, call := m.hold("k", LockOptions{})
	for range 2 {
		m.runFor(10 * second)
		check(t, m.summary(), "heartbeat")
		m.answerHeartbeat(&pb.HeartbeatDone{Shorter: shorter(call, 3*second)})
	}
	// The original lease runs out at 29.4 s, before the next regular renewal round.
	m.runFor(5 * second)
	check(t, m.summary(), "heartbeat")
}

func TestHeartbeatOnlyConfirmsWhatItHasRenewed(t *testing.T) {
	m := newMachine(t)
	renewed, _ := m.hold("a", LockOptions{})
	skipped, skippedCall := m.hold("b", LockOptions{})
	shortened, shortenedCall := m.hold("c", LockOptions{})
	m.runFor(10 * second)
	late := m.request("d", LockOptions{TTL: 20 * second})
	m.answer(m.onlyCall(), grantEvent(8, 20*second))
	m.answerHeartbeat(&pb.HeartbeatDone{NotRenewed: []uint64{skippedCall.Id}, Shorter: shorter(shortenedCall, 25*second)})
	for r, want := range map[*recorder]int64{renewed: 39_400, skipped: 29_400, shortened: 34_500, late: 29_600} {
		check(t, (r.deadline - startTime).Milliseconds(), want)
	}
}

func TestHeartbeatNeverKeepsALockThatMustEnd(t *testing.T) {
	for _, isManual := range []bool{true, false} {
		m := newMachine(t)
		m.hold("kept", LockOptions{})
		left, call := m.hold("left", LockOptions{NoAutoRenew: isManual})
		if !isManual {
			m.detach(&left.ticket)
		}
		m.runFor(10 * second)
		check(t, m.summary(), "renew kept")
		m.answer(call, lostEvent(pb.LostReason_LOST_REASON_EXPIRED))
		m.runFor(10 * second)
		check(t, m.summary(), "heartbeat")
	}
}

func TestLeaseKeepsTheLengthOfAnExtension(t *testing.T) {
	m := newMachine(t)
	r, _ := m.hold("k", LockOptions{TTL: 3 * second})
	m.extend(&r.ticket, 30*second, r.done)
	for range 3 {
		m.answer(m.onlyCall(), renewedEvent(30*second))
		m.answerHeartbeat(&pb.HeartbeatDone{})
		check(t, m.validFor(&r.ticket, m.now) > 29*second, true)
		m.runFor(12 * second)
	}
	check(t, r.take(), "done ok")
}

func TestSessionWithoutRenewalsIsNotQuiet(t *testing.T) {
	m := newMachine(t)
	m.hold("k", LockOptions{NoAutoRenew: true})
	m.runFor(10 * second)
	probe := m.onlyCall().GetUnlock()
	check(t, []int{len(probe.RequestId), int(probe.FencingToken)}, []int{16, 0})
}

func TestExpiredLockIsAbandonedAfterTheLeaseOfTheServer(t *testing.T) {
	m := newMachine(t)
	r, _ := m.hold("k", LockOptions{TTL: 100 * second, LockDelay: second})
	m.disconnect()
	m.runFor(98_100 * time.Millisecond)
	m.open("store", 10)
	check(t, r.take()+m.summary(), "ended EXPIRED")
	m.runFor(2 * second)
	unlock := m.onlyCall().GetUnlock()
	check(t, unlock.Abandoned, true)
	check(t, unlock.Outcome == nil, true)
}

func TestEndOfMaxHoldDoesNotBlameTheServer(t *testing.T) {
	for _, isManual := range []bool{true, false} {
		m := newMachine(t)
		r := m.request("k", LockOptions{MaxHold: 5 * second, NoAutoRenew: isManual})
		m.answer(m.onlyCall(), grantEvent(7, 5*second))
		m.runFor(5 * second)
		check(t, r.end.Error(), "MAX_HOLD: lock k was lost: its maximum hold time was reached")
	}
}

func TestIdleSessionHasNoDeadline(t *testing.T) {
	m := newMachine(t)
	r, call := m.hold("k", LockOptions{})
	m.answer(call, lostEvent(pb.LostReason_LOST_REASON_REVOKED))
	m.runFor(time.Minute)
	check(t, r.take()+m.summary(), "ended REVOKED")
	check(t, m.nextDeadline(m.now), never)
}
