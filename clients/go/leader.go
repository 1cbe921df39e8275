package ticketlock

// Lead repeats WithLock until the work or its caller ends it.

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"
)

const (
	leadPauseMin = 100 * time.Millisecond
	leadPauseMax = 5 * time.Second
	// After a term of this length, the pauses begin with the shortest one again.
	stableTerm = 10 * time.Second
)

// Lead calls work whenever this client is the leader, which is the holder of the key. It waits through outages and overload of any
// length, so it refuses a WaitTimeout.
//
// If the lock is lost, or an operator asks for it, Lead ends the context of the work, waits for its return, logs its error, and queues
// again after a pause of up to 5 s. Otherwise, it is like [Client.WithLock]: it returns when the work has ended by itself, when ctx has
// ended or the client is closed, and after an error that a retry cannot cure, such as a missing permission.
//
// Work that takes further locks has to handle their [ErrUnavailable], because an outage ends Lead if the work returns that error.
func (c *Client) Lead(ctx context.Context, key string, options LockOptions, work func(context.Context, *Lock) error) error {
	if options.WaitTimeout != 0 {
		return invalid("wait_timeout", "WaitTimeout", "Lead waits without a limit; remove the option, and end the context to stop waiting")
	} else if err := options.complete(key); err != nil {
		return err
	}

	pause := leadPauseMin
	hasWarned := false
	for {
		r := c.newRun(ctx)
		r.yields = true
		var term time.Duration
		err := r.withLock(key, options, func(ctx context.Context, lock *Lock) error {
			began := now()
			defer func() { term = now() - began }()
			return work(ctx, lock)
		})
		if !r.queuesAgain(err) {
			return err
		}

		if r.hasBegun || r.revocation != nil || !hasWarned {
			log.Printf("ticketlock: the candidate for %s queues again after: %v", key, r.endOfTerm(err))
		}
		hasWarned = !r.hasBegun
		if term >= stableTerm {
			pause = leadPauseMin
		}
		if err := c.pauseAfter(ctx, err, pause); err != nil {
			explainCancellation(ctx, err, key)
			return err
		}
		pause = earlier(2*pause, leadPauseMax)
	}
}

// endOfTerm explains the result of a run for the log. It leaves out the cancellation that an operator's request has caused.
func (r *run) endOfTerm(err error) error {
	switch {
	case r.revocation == nil:
		return err
	case err == nil, r.loss == nil && errors.Is(err, context.Canceled):
		return r.revocation
	}
	return fmt.Errorf("%v; then: %w", r.revocation, err)
}

// queuesAgain returns false if the result of a run ends Lead.
func (r *run) queuesAgain(err error) bool {
	r.client.mu.Lock()
	hasYielded := r.revocation != nil
	isClosed := r.client.closed
	r.client.mu.Unlock()

	if r.isLostReentry {
		return false
	}
	if r.hasBegun {
		return (r.loss != nil || hasYielded) && !isClosed && contextError(r.caller) == nil
	}
	var details *Error
	if !errors.As(err, &details) {
		return hasYielded
	}
	switch details.Reason {
	case "ALREADY_DONE", "REPLACED", "MESSAGE_TOO_LARGE":
		return false
	}
	return details.isTransient() || details.isExhausted || errors.Is(err, ErrNotAcquired) || errors.Is(err, ErrLockLost)
}

// pauseAfter waits for 50 to 100 % of the pause, so that the candidates do not come back together. It adds what the server has asked for.
func (c *Client) pauseAfter(ctx context.Context, cause error, pause time.Duration) error {
	pause -= randomPart(pause)
	var details *Error
	if errors.As(cause, &details) {
		pause = after(pause, details.RetryAfter)
	}

	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-c.closeBegun:
		return ErrClosed
	}
}
