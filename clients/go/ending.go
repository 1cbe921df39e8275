package ticketlock

// The record of how a run has ended, and the two decisions that follow from it: what the caller gets, and whether a leader queues again.
// Nothing here uses a clock, a mutex or a connection. No result of work that has begun may look like the error of work that has not.

import (
	"context"
	"errors"
	"fmt"
)

// errReleasedByWork is the lapse of a lock that was not lost.
var errReleasedByWork = errors.New("the callback released or detached the lock itself")

// ending does not change after its run has returned it.
type ending struct {
	// Why the work has never begun, or nil.
	refusal       error
	isLostReentry bool
	stop          stop

	// The following fields are only set if the work has begun.
	workErr error
	// The error of the caller's context at the end of the work.
	callerErr error
	// One for each lock.
	releases []release
	isJob    bool
	// The caller's context had ended, or the client was closed, at the end of the releases.
	isUnwanted bool
}

// release is how one lock has ended after its work.
type release struct {
	key   string
	state releaseState
	// The loss, or why the outcome is not confirmed.
	cause error
}

type releaseState uint8

const (
	// The lock was held throughout the work, and a server has recorded the outcome.
	confirmed releaseState = iota
	// The lock was not lost during the work, but no server may have recorded the outcome.
	unconfirmed
	// The unlock has found a loss that may have happened during the work.
	possiblyLost
	lost
)

// judgeRelease combines why a lock was not held at the end of its work with the answer to its unlock. Both are usually nil.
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

// isEndOfLease returns true for the losses that have come after the work, because time cannot end a lock within its lease. Nor can a
// disconnect, because all requests have the policy GRACE. A lock that the server has forgotten may have had another holder.
func isEndOfLease(loss error) bool {
	var details *Error
	if !errors.As(loss, &details) || details.isForgotten {
		return false
	}
	return details.Reason == "EXPIRED" || details.Reason == "MAX_HOLD" || details.Reason == "DISCONNECTED"
}

// conclude returns the error for the caller.
func conclude(e ending) error {
	switch {
	case e.refusal != nil:
		return e.refusal
	case e.loss() != nil:
		return e.interrupted(e.loss(), e.workErr)
	case e.workErr == nil:
		return e.checkConfirmation()
	case e.stop.cause == stoppedByClose:
		return e.interrupted(ErrClosed, e.workErr)
	case e.callerErr != nil:
		return e.interrupted(e.callerErr, e.workErr)
	case reasonFor(e.workErr) != "":
		// The caller would take the error of a nested request for that of its own.
		return e.interrupted(e.workErr, nil)
	}
	return e.workErr
}

// queuesAgain returns false if this ending is that of Lead.
func queuesAgain(e ending) bool {
	var refusal *Error
	switch {
	case e.isUnwanted, e.isLostReentry:
		return false
	case errors.As(e.refusal, &refusal):
		return refusal.isRetryable()
	}
	return e.stop.cause == stoppedByRevocation || e.loss() != nil
}

// loss returns the loss that has interrupted the work, or nil.
func (e ending) loss() error {
	if loss := e.firstCause(lost); loss != nil {
		return loss
	}
	return e.firstCause(possiblyLost)
}

// firstCause returns nil if no release has this state.
func (e ending) firstCause(state releaseState) error {
	for _, release := range e.releases {
		if release.state == state {
			return release.cause
		}
	}
	return nil
}

// checkConfirmation returns the result of successful work.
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

// reasonFor returns "" for an error that cannot come from this library.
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

// interruption is the kind of an Error that matches ErrWorkInterrupted and its causes. It has no Unwrap, because errors.Is would then
// also find the kinds that say that the work has never begun, or has finished.
type interruption struct {
	// Some can be nil.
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
	for _, cause := range i.causes {
		if errors.Is(cause, target) {
			return true
		}
	}
	return false
}

func (i *interruption) As(target any) bool {
	for _, cause := range i.causes {
		if errors.As(cause, target) {
			return true
		}
	}
	return false
}
