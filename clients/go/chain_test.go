// Goal: whatever the server's answers and their order, no chained request waits for its key while a later request of the chain may exist on
// a server.

package ticketlock

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "ticketlock/v1"
)

// chainOfThree is a test session with a chain for the keys a, b and c.
type chainOfThree struct {
	*machine
	recorders []*recorder
	// The lock calls.
	a, b, c *pb.SessionCall
}

func newUnsentChain(t *testing.T, wait time.Duration) *chainOfThree {
	m := &chainOfThree{machine: newMachine(t)}
	var tickets []*ticket
	for _, key := range []string{"a", "b", "c"} {
		r := &recorder{}
		r.ticket = newTicket(r, key, LockOptions{WaitTimeout: wait}, after(m.now, wait))
		m.recorders = append(m.recorders, r)
		tickets = append(tickets, &r.ticket)
	}
	m.lockChain(tickets)
	return m
}

func newSentChain(t *testing.T, wait time.Duration) *chainOfThree {
	m := newUnsentChain(t, wait)
	calls := m.nextMessage(m.now).Calls
	m.a, m.b, m.c = calls[0], calls[1], calls[2]
	return m
}

// newFailedChain returns a chain that holds a and has to cancel b and c, because the commit for b failed.
func newFailedChain(t *testing.T, wait time.Duration) *chainOfThree {
	m := newSentChain(t, wait)
	m.grant(m.a, m.c)
	m.answer(m.b, failedCommitEvent())
	m.checkTold("answer ok", "", leftOut)
	return m
}

var leftOut = "answer " + errLeftOut.Error()

func leftOutEvent() *pb.SessionEvent { return errorEvent(codes.Aborted, "LEFT_OUT") }

func failedCommitEvent() *pb.SessionEvent { return errorEvent(codes.Unavailable, "STORE_UNAVAILABLE") }

func (m *chainOfThree) grant(calls ...*pb.SessionCall) {
	for _, call := range calls {
		m.answer(call, grantEvent(7, 30*second))
	}
}

// checkTold checks the notifications that each request's recipient has received since the last check.
func (m *chainOfThree) checkTold(want ...string) {
	m.t.Helper()
	var got []string
	for _, r := range m.recorders {
		got = append(got, r.take())
	}
	check(m.t, got, want)
}

// checkFallback expects the session to cancel each of the given requests, and to request the first of their keys again only after all
// cancellations are answered.
func (m *chainOfThree) checkFallback(members ...*pb.SessionCall) {
	m.t.Helper()
	cancels := m.calls()
	check(m.t, len(cancels), len(members))
	for i, member := range members {
		cancel := cancels[len(cancels)-1-i]
		request := member.GetLock()
		check(m.t, cancel.GetUnlock().String(), (&pb.UnlockRequest{Key: request.Key, RequestId: request.RequestId}).String())
		check(m.t, m.summary(), "")
		m.answer(cancel, unlockEvent(pb.UnlockResult_UNLOCK_RESULT_RELEASED))
	}

	retry := m.onlyCall().GetLock()
	check(m.t, retry.Key, members[0].GetLock().Key)
	check(m.t, retry.IfGranted, 0)
	check(m.t, bytes.Equal(retry.RequestId, members[0].GetLock().RequestId), false)
	check(m.t, m.hasUnlocks(), false)
}

func TestChainHandsOverItsGrantsWhenAllHaveArrived(t *testing.T) {
	m := newSentChain(t, never)
	check(t, []uint64{m.a.GetLock().IfGranted, m.b.GetLock().IfGranted, m.c.GetLock().IfGranted}, []uint64{0, m.a.Id, m.b.Id})
	m.grant(m.c, m.a)
	m.answer(m.c, &pb.SessionEvent{Event: &pb.SessionEvent_Contended{Contended: &pb.Contended{}}})
	m.checkTold("", "", "")
	m.grant(m.b)
	m.checkTold("answer ok", "answer ok", "answer ok, contended")
}

func TestChainLetsItsLastExecutedMemberWait(t *testing.T) {
	m := newSentChain(t, never)
	m.answer(m.b, queuedEvent())
	m.grant(m.b, m.a)
	check(t, m.summary(), "")
	m.answer(m.c, leftOutEvent())
	m.checkTold("answer ok", "queued", leftOut)
	check(t, m.summary(), "renew b")

	m.disconnect()
	m.open("store", 10)
	repeated := m.calls()[1].GetLock()
	check(t, repeated.RequestId, m.b.GetLock().RequestId)
	check(t, repeated.IfGranted, 0)
}

func TestChainGivesBackAllFromItsFirstIrregularMember(t *testing.T) {
	for name, events := range map[string][]*pb.SessionEvent{
		"failed commit": {failedCommitEvent()},
		"queued":        {queuedEvent()},
		"lost":          {grantEvent(7, 30*second), lostEvent(pb.LostReason_LOST_REASON_EXPIRED)},
		"run out":       {grantEvent(7, second)},
	} {
		t.Run(name, func(t *testing.T) {
			m := newSentChain(t, never)
			for _, event := range events {
				m.answer(m.b, event)
			}
			m.runFor(second)
			check(t, m.summary(), "")
			m.grant(m.a, m.c)
			m.checkFallback(m.b, m.c)
			m.checkTold("answer ok", "", leftOut)
		})
	}
}

func TestChainCancelsALastMemberThatTheStoreMayHaveKept(t *testing.T) {
	for _, failure := range []*pb.SessionEvent{failedCommitEvent(), errorEvent(codes.ResourceExhausted, "SHARD_BUSY")} {
		m := newSentChain(t, never)
		m.grant(m.a, m.b)
		m.answer(m.c, failure)
		m.checkFallback(m.c)
	}
}

func TestChainKeepsItsCancellationsThroughALongOutage(t *testing.T) {
	m := newSentChain(t, never)
	m.answer(m.a, queuedEvent())
	for range 20 {
		m.disconnect()
		m.runFor(second)
	}
	m.open("store", 10)
	m.checkFallback(m.a, m.b, m.c)
	m.checkTold("", leftOut, leftOut)
}

func TestChainLeavesOutWhatMissesItsMessage(t *testing.T) {
	m := newUnsentChain(t, never)
	m.outbox.callsMax = 2
	m.grant(m.calls()...)
	m.checkTold("answer ok", "answer ok", leftOut)

	m = newUnsentChain(t, never)
	m.disconnect()
	m.open("store", 10)
	check(t, m.summary(), "lock a")
	m.checkTold("", leftOut, leftOut)
}

func TestChainOnlyGoesOnAfterAnErrorThatConfirmsTheCancellation(t *testing.T) {
	for reason, goesOn := range map[string]bool{"WRONG_PARTITION": true, "PERMISSION_DENIED": true, "CORRUPT": false} {
		m := newFailedChain(t, never)
		for _, cancel := range m.calls() {
			m.answer(cancel, errorEvent(codes.FailedPrecondition, reason))
		}
		if goesOn {
			check(t, m.summary(), "lock b")
		} else {
			check(t, m.summary(), "")
			m.checkTold("", "answer "+reason, "")
		}
	}
}

func TestChainKeepsTheTimeLimitWithoutAnswers(t *testing.T) {
	m := newSentChain(t, second)
	m.grant(m.c)
	m.runFor(8 * second)
	m.checkTold("answer UNAVAILABLE", "answer UNAVAILABLE", "answer UNAVAILABLE")
	check(t, m.summary(), "unlock a, unlock b, unlock c")

	m = newFailedChain(t, second)
	check(t, m.summary(), "unlock c, unlock b")
	for i := range 8 {
		m.hold(strings.Repeat("k", i+1), LockOptions{})
		m.runFor(second)
	}
	m.checkTold("", "answer UNAVAILABLE", "")
}

func TestChainFailsLikeARequestIfTheStoreStaysUnavailable(t *testing.T) {
	m := newFailedChain(t, never)
	for range 40 {
		for _, cancel := range m.calls() {
			m.answer(cancel, failedCommitEvent())
		}
		m.runFor(retryDelay)
	}
	m.checkTold("", "answer STORE_UNAVAILABLE", "")
	check(t, m.summary(), "unlock c, unlock b")
}

func TestChainLeavesNothingAfterAClose(t *testing.T) {
	for _, m := range []*chainOfThree{newUnsentChain(t, never), newSentChain(t, never), newFailedChain(t, never)} {
		m.unlockAll(m.now)
		m.disconnect()
		m.open("store", 10)
		for _, call := range m.calls() {
			check(t, call.GetLock(), nil)
			m.answer(call, unlockEvent(pb.UnlockResult_UNLOCK_RESULT_RELEASED))
		}
		check(t, m.hasWork(), false)
	}
}
