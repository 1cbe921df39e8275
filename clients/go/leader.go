package ticketlock

// This file implements leader election. Lead runs the logic of WithLock in a loop, and requeues until the callback or the caller ends that
// loop.

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"
)

const (
	leadBackoffMin = 100 * time.Millisecond
	leadBackoffMax = 5 * time.Second
	// A term as leader that lasts this long resets the backoff to its minimum.
	stableTerm = 10 * time.Second
)

// Lead joins a leader election, and calls work each time this caller becomes the leader (the holder of key). It waits indefinitely, even
// through outages and overload. Setting WaitTimeout is an error, so cancel ctx to stop waiting.
//
// If the lock is lost or about to reach MaxHold, or an operator runs "ticketlock revoke", Lead cancels the callback's context and waits for
// it to return. Lead then logs the callback's error, and rejoins the election after a backoff of up to 5 s.
//
// Lead returns, with the same results as [Client.WithLock], in these cases:
//
//   - The callback returns on its own.
//   - ctx is done, or the client is closed.
//   - A non-retryable error occurs, such as a missing permission.
//
// A callback that takes additional locks must handle [ErrUnavailable] from those requests. If the callback returns that error during an
// outage, Lead returns instead of retrying.
func (c *Client) Lead(ctx context.Context, key string, options LockOptions, work func(context.Context, *Lock) error) error {
	if options.WaitTimeout != 0 {
		const problem = "leader election waits indefinitely; remove the option, and cancel the context to stop waiting"
		return invalid("wait_timeout", "WaitTimeout", problem)
	} else if err := options.complete(key); err != nil {
		return err
	}

	backoff := leadBackoffMin
	hasWarned := false
	for {
		r := c.newRun(ctx)
		r.yields = true
		var term time.Duration
		e := r.attemptOne(key, options, func(ctx context.Context, lock *Lock) error {
			began := now()
			defer func() { term = now() - began }()
			return work(ctx, lock)
		})
		if !queuesAgain(e) {
			return conclude(e)
		}

		if e.refusal == nil || e.stop.cause == stoppedByRevocation || !hasWarned {
			log.Printf("ticketlock: leader election for %s: requeuing after %v", key, endOfTerm(e))
		}
		hasWarned = e.refusal != nil

		if term >= stableTerm {
			backoff = leadBackoffMin
		}
		if err := c.sleep(ctx, delayAfter(e, backoff)); err != nil {
			explainCancellation(ctx, err, key)
			return err
		}
		backoff = min(2*backoff, leadBackoffMax)
	}
}

// endOfTerm returns the error to log when Lead requeues. After a revoke, it omits the context.Canceled that the revoke itself caused.
func endOfTerm(e ending) error {
	err := conclude(e)
	switch {
	case e.stop.cause != stoppedByRevocation:
		return err
	case err == nil, e.loss() == nil && (errors.Is(err, context.Canceled) || errors.Is(err, e.stop.err)):
		return e.stop.err
	}
	return fmt.Errorf("%v; then: %w", e.stop.err, err)
}

// delayAfter returns how long to wait before requeuing: a random 75 to 100% of the backoff, so that candidates do not all retry at once,
// but at least the server's RetryAfter.
func delayAfter(e ending, backoff time.Duration) time.Duration {
	delay := backoff - randomPart(backoff)/2
	if refusal, ok := errors.AsType[*Error](e.refusal); ok {
		return max(delay, refusal.RetryAfter)
	}
	return delay
}

// sleep sleeps for delay. It returns early with an error if ctx is done or the client is closed.
func (c *Client) sleep(ctx context.Context, delay time.Duration) error {
	timer := time.NewTimer(delay)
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
