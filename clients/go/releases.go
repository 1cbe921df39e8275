package ticketlock

// This file releases the locks of a run, and waits for the unlock results until shortly after the caller's context is done.

import (
	"errors"
	"time"

	pb "ticketlock/v1"
)

// How long a run still waits for its unlocks once the caller's context is done, after a loss, or if the callback never started.
const shortUnlockTimeout = 250 * time.Millisecond

// These outcomes are shared by all runs and must not be modified.
var (
	workSucceeded = newOutcome(true, "")
	workFailed    = newOutcome(false, "")
)

// abandon releases the locks of a run whose callback never started.
func (r *run) abandon() {
	unlocks := make([]pendingUnlock, len(r.locks))
	r.client.mu.Lock()
	r.startUnlocks(unlocks, nil)
	r.cancel()
	r.client.mu.Unlock()

	// Ignore the unlock results: the caller gets the error that kept the callback from starting.
	wait := unlockWait{hurry: r.ctx.Done(), disconnected: r.client.disconnected}
	for _, unlock := range unlocks {
		_ = wait.receive(unlock.answer)
	}
	for _, answer := range r.cancellations {
		_ = wait.receive(answer)
	}
	r.reportEnds()
}

func (r *run) reportEnds() {
	for _, l := range r.locks {
		l.reportEnd()
	}
}

// pendingUnlock is an unlock in progress. It supplies the arguments of judgeRelease for one lock.
type pendingUnlock struct {
	lapse  error
	answer chan error
}

// release marks the callback as finished, unlocks its locks, and returns how the callback and each lock ended.
func (r *run) release(workErr error) ending {
	c := r.client
	unlocks := make([]pendingUnlock, len(r.locks))
	e := ending{workErr: workErr, callerErr: contextError(r.caller)}
	outcome := workSucceeded
	hurry := r.caller.Done()

	c.mu.Lock()
	for i, l := range r.locks {
		unlocks[i].lapse = l.lapse()
		if isLoss(unlocks[i].lapse) {
			// The lock may not last, so do not hold up the caller for an unreachable server.
			hurry = r.ctx.Done()
			// An interrupted callback must not be recorded as a success for its remaining keys.
			outcome = workFailed
		}
		e.mustFinish = e.mustFinish || l.hold.ticket.options.dependsOnRuns() && !l.hasReportedSuccess()
		e.isPartlyReleased = e.isPartlyReleased || l.stopped != r.locks[0].stopped
		l.hold.working.Add(-1)
	}
	e.stop = r.stop
	if workErr != nil || e.unfinished() != nil {
		outcome = workFailed
	}
	r.startUnlocks(unlocks, outcome)

	delete(c.working, r)
	if r.overrun != nil {
		r.overrun.Stop()
	}
	if c.closed {
		// Close may be waiting for this callback. Wake it even if no lock needs an unlock.
		c.eachConnection((*connection).wake)
	}
	c.mu.Unlock()

	e.releases = r.awaitUnlocks(unlocks, hurry)
	r.reportEnds()
	return e
}

// hasReportedSuccess reports whether the callback itself unlocked a job with a success. The caller must hold the mutex.
func (l *Lock) hasReportedSuccess() bool { return l.hold.ticket.options.isJobSuccess(l.outcome) }

// lapse returns why the lock was no longer held when its callback finished, or nil. The notice of a limit counts like the loss that it
// announces. The caller must hold the mutex.
func (l *Lock) lapse() error {
	isHeld := l.notHeld() == nil
	switch {
	case isLoss(l.err):
		return l.err
	case l.hasReportedSuccess():
		// The callback already unlocked and reported success itself, so the result of that unlock decides.
		return nil
	case l.limitNotice != nil:
		return l.limitNotice
	case isHeld:
		return nil
	}
	return errReleasedByWork
}

// startUnlocks starts unlocking the run's locks in reverse order. The caller must hold the mutex.
func (r *run) startUnlocks(unlocks []pendingUnlock, outcome *pb.Outcome) {
	for i := len(r.locks) - 1; i >= 0; i-- {
		unlocks[i].answer = make(chan error, 1)
		r.explainUnlock(r.locks[i])
		r.locks[i].startUnlock(outcome, unlocks[i].answer)
	}
}

// explainUnlock makes the lock's unlock tell the server if a limit or an operator stopped the run. The caller must hold the mutex.
func (r *run) explainUnlock(l *Lock) {
	switch h := l.hold; {
	case l.stopped || len(h.entries) > 1:
		// This run sends no unlock.
	case r.stop.cause == stoppedByRevocation:
		h.ticket.stopReason = "REVOKED"
	case l.limitNotice != nil:
		h.ticket.stopReason = l.limitNotice.Reason
	}
}

// awaitUnlocks waits for the unlock results, and returns how each lock ended. Once hurry is closed, it waits at most
// shortUnlockTimeout.
func (r *run) awaitUnlocks(unlocks []pendingUnlock, hurry <-chan struct{}) []release {
	wait := unlockWait{hurry: hurry, disconnected: r.client.disconnected}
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

// orLateLoss returns the result of an unlock, or t.lateLoss if that result would hide a known loss.
func (t *ticket) orLateLoss(answer error) error {
	if t.lateLoss != nil && !errors.Is(answer, ErrLockLost) {
		return t.lateLoss
	}
	return answer
}

// unlockWait applies a single timeout to all unlocks of a run.
type unlockWait struct {
	hurry, disconnected <-chan struct{}
	// Nil until hurry is closed, which starts the timeout.
	timeout <-chan time.Time
	// Why the run has stopped waiting, or nil.
	gaveUp error
}

// receive waits for the result of one unlock. It returns an error instead if the wait times out or the client is closed.
func (w *unlockWait) receive(answer <-chan error) error {
	for w.gaveUp == nil || len(answer) > 0 {
		select {
		case err := <-answer:
			return err
		case <-w.hurry:
			w.hurry = nil
			w.timeout = time.After(shortUnlockTimeout)
		case <-w.timeout:
			w.gaveUp = orTimeoutError(nil)
		case <-w.disconnected:
			w.gaveUp = ErrClosed
		}
	}
	return w.gaveUp
}
