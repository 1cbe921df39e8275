package ticketlock

// This part of a run releases its locks, and waits for the answers as long as the caller does.

import (
	"errors"
	"time"

	pb "ticketlock/v1"
)

// The time for which a call still waits for its unlocks if the caller's context has ended, or the work has never begun.
const unlockPatience = 250 * time.Millisecond

// All runs share these outcomes, which nobody changes.
var (
	workSucceeded = newOutcome(true, "")
	workFailed    = newOutcome(false, "")
)

// abandon releases the locks of work that has never begun.
func (r *run) abandon() {
	unlocks := make([]pendingUnlock, len(r.locks))
	r.client.mu.Lock()
	r.startUnlocks(unlocks, nil)
	r.cancel()
	r.client.mu.Unlock()

	// The caller gets the error of its request, whatever the answers are.
	wait := unlockWait{hurry: r.ctx.Done(), disconnected: r.client.disconnected}
	for _, unlock := range unlocks {
		_ = wait.receive(unlock.answer)
	}
	for _, answer := range r.cancellations {
		_ = wait.receive(answer)
	}
}

// pendingUnlock has the arguments of judgeRelease for one lock.
type pendingUnlock struct {
	lapse  error
	answer chan error
}

// release ends the work, and returns how each lock was released.
func (r *run) release(success bool) []release {
	c := r.client
	unlocks := make([]pendingUnlock, len(r.locks))
	outcome := workFailed
	if success {
		outcome = workSucceeded
	}

	c.mu.Lock()
	for i, l := range r.locks {
		unlocks[i].lapse = l.lapse()
		if isLoss(unlocks[i].lapse) {
			// Interrupted work must not count as done for its remaining keys.
			outcome = workFailed
		}
		l.hold.working.Add(-1)
	}
	r.startUnlocks(unlocks, outcome)

	delete(c.working, r)
	if r.overrun != nil {
		r.overrun.Stop()
	}
	if c.closed {
		// Close must also learn of the end of work that needs no unlock.
		c.eachConnection((*connection).wake)
	}
	c.mu.Unlock()

	return r.awaitUnlocks(unlocks)
}

// lapse returns why the lock has not outlasted its work, or nil. It needs the mutex.
func (l *Lock) lapse() error {
	switch {
	case l.notHeld() == nil:
		return nil
	case isLoss(l.err):
		return l.err
	case l.hold.ticket.options.isJobSuccess(l.outcome):
		// The work has reported its success itself, so the answer to that unlock counts.
		return nil
	}
	return errReleasedByWork
}

// startUnlocks needs the mutex.
func (r *run) startUnlocks(unlocks []pendingUnlock, outcome *pb.Outcome) {
	for i := len(r.locks) - 1; i >= 0; i-- {
		unlocks[i].answer = make(chan error, 1)
		r.locks[i].startUnlock(outcome, unlocks[i].answer)
	}
}

// awaitUnlocks gives up shortly after the caller's context has ended.
func (r *run) awaitUnlocks(unlocks []pendingUnlock) []release {
	wait := unlockWait{hurry: r.caller.Done(), disconnected: r.client.disconnected}
	releases := make([]release, len(unlocks))
	for i, unlock := range unlocks {
		l := r.locks[i]
		answer := wait.receive(unlock.answer)
		r.client.mu.Lock()
		answer = l.hold.ticket.orLateLoss(answer)
		r.client.mu.Unlock()
		releases[i] = judgeRelease(l.Key(), unlock.lapse, answer)
	}
	return releases
}

// orLateLoss returns the answer to an unlock, unless that would hide a known loss.
func (t *ticket) orLateLoss(answer error) error {
	if t.lateLoss != nil && !errors.Is(answer, ErrLockLost) {
		return t.lateLoss
	}
	return answer
}

// unlockWait is one time limit for all unlocks of a run.
type unlockWait struct {
	hurry, disconnected <-chan struct{}
	// It is nil until hurry is closed.
	timeout <-chan time.Time
	// Why the run waits no longer, or nil.
	gaveUp error
}

// receive returns the answer to an unlock, or why there is none.
func (w *unlockWait) receive(answer <-chan error) error {
	for w.gaveUp == nil || len(answer) > 0 {
		select {
		case err := <-answer:
			return err
		case <-w.hurry:
			w.hurry = nil
			w.timeout = time.After(unlockPatience)
		case <-w.timeout:
			w.gaveUp = orSilence(nil)
		case <-w.disconnected:
			w.gaveUp = ErrClosed
		}
	}
	return w.gaveUp
}
