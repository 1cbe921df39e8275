package ticketlock

// The results of work that has begun. None of them may look like the error of work that has not.

import (
	"context"
	"errors"
	"fmt"
)

// noteLockAfterWork needs the mutex.
func (r *run) noteLockAfterWork(l *Lock) {
	if l.notHeld() == nil {
		return
	}
	options := &l.hold.ticket.options
	hasEndedEarly := errors.Is(l.err, ErrLockLost) || l.err == ErrClosed
	if hasEndedEarly && r.loss == nil {
		r.loss = l.err
	} else if !options.isJobSuccess(l.outcome) {
		r.unconfirmed = errors.New("the work has released or detached the lock itself")
	}
}

// noteUnlock tells the end of a lease, which was certainly after the work, from a loss that may have been earlier.
func (r *run) noteUnlock(err error) {
	if err == nil {
		return
	}
	r.unconfirmed = err
	if reason := reasonFor(err); r.loss == nil && errors.Is(err, ErrLockLost) && reason != "EXPIRED" && reason != "MAX_HOLD" {
		r.loss = err
	}
}

// result returns the error for the caller, after the unlocks.
func (r *run) result(workErr error) error {
	switch {
	case r.loss != nil:
		return r.interrupted(r.loss, workErr)
	case workErr == nil && r.unconfirmed != nil && r.locks[0].hold.ticket.options.isJob():
		message := fmt.Sprintf("the work has finished, but no server has confirmed its success (%v); the job may run again", r.unconfirmed)
		return &Error{Reason: "UNCONFIRMED", Message: message, kind: ErrWorkUnconfirmed}
	case workErr == nil:
		return nil
	case r.stopCause == ErrClosed:
		return r.interrupted(ErrClosed, workErr)
	case r.callerErr != nil:
		return r.interrupted(r.callerErr, workErr)
	case reasonFor(workErr) != "":
		return r.interrupted(workErr, nil)
	}
	return workErr
}

func (r *run) interrupted(cause, workErr error) error {
	message := fmt.Sprintf("the work under the lock %s was interrupted: %v", r.locks[0].Key(), cause)
	if workErr != nil && !errors.Is(cause, workErr) {
		message += fmt.Sprintf("; it has returned: %v", workErr)
	}
	return &Error{Reason: reasonFor(cause), Message: message, kind: &interruption{causes: []error{workErr, cause, r.callerErr}}}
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
