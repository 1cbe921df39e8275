package ticketlock

// This file records how a run ended, and derives two decisions from that record: the error that the caller gets, and whether Lead requeues.
// It uses no clock, mutex or connection. Once the callback has started, the result must never look like a "never started" error.

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// errReleasedByWork is what Lock.lapse returns for a lock that the callback itself released or detached. It is not a loss.
var errReleasedByWork = errors.New("the callback released or detached the lock itself")

// ending records how a run's callback and locks finished. It is immutable once the run has returned it.
type ending struct {
	// Why the callback never started, or nil if it did.
	refusal       error
	isLostReentry bool
	stop          stop

	// The following fields are only set if the callback started.
	workErr error
	// The error of the caller's context when the callback returned.
	callerErr error
	// One entry per lock.
	releases []release
	isJob    bool
	// The job has Once or Sequence, so a success would make others skip it, and the callback has not reported one itself.
	mustFinish bool
	// Some of the locks had ended when the callback returned, which cancels its context, and others were still held.
	isPartlyReleased bool
	// Whether the caller's context was done, or the client closed, when the run stopped waiting for its unlocks.
	isUnwanted bool
}

// release records how one lock ended after the callback.
type release struct {
	key   string
	state releaseState
	// Why the lock was lost, or why the server may not have recorded the outcome.
	cause error
}

type releaseState uint8

const (
	// The lock was held throughout the callback, and a server recorded the outcome.
	confirmed releaseState = iota
	// The lock was not lost during the callback, but the server may not have recorded the outcome.
	unconfirmed
	// The unlock revealed a loss that may have happened while the callback was running.
	possiblyLost
	lost
)

// judgeRelease classifies how a lock ended. lapse is why the lock was no longer held when the callback returned, and answer is the result
// of its unlock. Normally, both are nil.
func judgeRelease(key string, lapse, answer error) release {
	switch {
	case isLoss(lapse):
		return release{key: key, state: lost, cause: lapse}
	case errors.Is(answer, ErrLockLost) && !isEndOfLease(answer):
		return release{key: key, state: possiblyLost, cause: answer}
	case answer != nil:
		return release{key: key, state: unconfirmed, cause: answer}
	case lapse != nil:
		return release{key: key, state: unconfirmed, cause: lapse}
	}
	return release{key: key, state: confirmed}
}

func isLoss(lapse error) bool { return errors.Is(lapse, ErrLockLost) || lapse == ErrClosed }

// isEndOfLease reports whether a loss that the unlock revealed must have happened after the callback returned. The lease was still valid at
// that point, and a lock cannot expire or reach MaxHold within its lease. Nor can a disconnect end it, because all requests use the GRACE
// policy. The exception is a lock that the server has forgotten, which may have had another holder.
func isEndOfLease(loss error) bool {
	details, ok := errors.AsType[*Error](loss)
	if !ok || details.isForgotten {
		return false
	}
	return details.Reason == "EXPIRED" || details.Reason == "MAX_HOLD" || details.Reason == "DISCONNECTED"
}

// conclude returns the result of WithLock, WithLocks or Lead for this ending.
func conclude(e ending) error {
	switch {
	case e.refusal != nil:
		return e.refusal
	case e.loss() != nil:
		return e.interrupted(e.loss(), e.workErr)
	case e.workErr == nil && e.unfinished() != nil:
		return e.interrupted(e.unfinished(), nil)
	case e.workErr == nil:
		return e.checkConfirmation()
	case e.stop.cause == stoppedByClose:
		return e.interrupted(ErrClosed, e.workErr)
	case e.callerErr != nil:
		return e.interrupted(e.callerErr, e.workErr)
	case reasonFor(e.workErr) != "":
		// Wrap the error, or the caller would mistake a nested request's failure for that of its own request.
		return e.interrupted(e.workErr, nil)
	}
	return e.workErr
}

// queuesAgain reports whether Lead requeues after this ending instead of returning.
func queuesAgain(e ending) bool {
	if e.isUnwanted || e.isLostReentry {
		return false
	}
	if refusal, ok := errors.AsType[*Error](e.refusal); ok {
		return refusal.isRetryable()
	}
	return e.stop.cause == stoppedByRevocation || e.loss() != nil
}

// loss returns the lock loss that interrupted the callback, or may have. It returns nil if there was none.
func (e ending) loss() error {
	if loss := e.firstCause(lost); loss != nil {
		return loss
	}
	return e.firstCause(possiblyLost)
}

// unfinished returns why the callback of a job was cancelled, if a nil result therefore does not prove that it finished. Otherwise, it
// returns nil.
func (e ending) unfinished() error {
	switch {
	case !e.mustFinish:
		return nil
	case e.stop.cause != notStopped:
		return e.stop.err
	case e.callerErr == nil && e.isPartlyReleased:
		return fmt.Errorf("it released one of its locks: %w", context.Canceled)
	}
	return e.callerErr
}

// firstCause returns the cause of the first release in the given state, or nil if there is none.
func (e ending) firstCause(state releaseState) error {
	for _, release := range e.releases {
		if release.state == state {
			return release.cause
		}
	}
	return nil
}

// checkConfirmation returns the result for a callback that succeeded: nil, or ErrWorkUnconfirmed for a job whose success was not
// acknowledged.
func (e ending) checkConfirmation() error {
	cause := e.firstCause(unconfirmed)
	if cause == nil || !e.isJob {
		return nil
	}
	message := fmt.Sprintf("callback finished, but no server acknowledged its success (%v); the job may run again", cause)
	return &Error{Reason: "UNCONFIRMED", Message: message, kind: ErrWorkUnconfirmed}
}

func (e ending) interrupted(cause, workErr error) error {
	message := fmt.Sprintf("callback for lock %s was interrupted: %v", e.releases[0].key, cause)
	if workErr != nil && !errors.Is(cause, workErr) {
		message += fmt.Sprintf("; it returned: %v", workErr)
	}
	return &Error{Reason: reasonFor(cause), Message: message, kind: &interruption{causes: []error{workErr, cause, e.callerErr}}}
}

// reasonFor returns the reason code for a Ticketlock or context error, and "" for any other error.
func reasonFor(err error) string {
	var details *Error
	switch {
	case errors.As(err, &details):
		return details.Reason
	case errors.Is(err, ErrClosed):
		return "CLOSED"
	case errors.Is(err, ErrUnavailable):
		return noReason
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return "CANCELLED"
	}
	return ""
}

// interruption is the Error.kind of an interrupted callback. It matches ErrWorkInterrupted and the causes. It implements Is and As instead
// of Unwrap, so that errors.Is does not match the sentinels that mean that the callback never started or has completed.
type interruption struct {
	// May contain nil entries.
	causes []error
}

func (i *interruption) Error() string { return ErrWorkInterrupted.Error() }

func (i *interruption) Is(target error) bool {
	switch target {
	case ErrWorkInterrupted:
		return true
	case ErrNotAcquired, ErrAlreadyDone, ErrUnavailable, ErrWorkUnconfirmed:
		return false
	}
	return slices.ContainsFunc(i.causes, func(cause error) bool { return errors.Is(cause, target) })
}

func (i *interruption) As(target any) bool {
	return slices.ContainsFunc(i.causes, func(cause error) bool { return errors.As(cause, target) })
}
