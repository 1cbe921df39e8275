package ticketlock

// This file runs a callback under its locks. Start reading at run.attempt. stop.go cancels the callback, releases.go releases its locks,
// and ending.go determines the caller's result.

import (
	"context"
	"errors"
	"time"
)

// WithLock acquires a lock, calls work in the calling goroutine, and releases the lock when work returns or panics. The unlock reports
// success if work returns nil, and failure otherwise. With Once or Sequence, a callback that returns nil after its context was cancelled
// may have stopped halfway, so it is interrupted and reports failure. If it did finish, call [Lock.UnlockWithOutcome] before returning.
//
// The callback's context carries the values of ctx, and is cancelled when ctx is done, the lock is no longer held, or the client is closed.
// Cancellation is cooperative: the client keeps renewing the lease until work returns. If ctx is done, WithLock waits at most 250 ms for
// the unlock, which then continues in the background.
//
// Pass the callback's context to nested lock requests. Once it is cancelled, requests that use it fail. To take a lock during cleanup, use
// [Client.Lock] with a new context.
//
// If no server acknowledges the renewals, the callback is cancelled shortly before the lease expires, so that it can stop before the next
// holder starts. It gets one sixth of the TTL to stop, at most 5 s. It gets no advance notice with NoAutoRenew or a TTL under 3 s.
//
// The callback is also cancelled before MaxHold or the deadline of a "ticketlock revoke", by one sixth of that time, at most 5 s. The lock
// stays held until the callback returns or the time is up, and the call is interrupted with the reason MAX_HOLD or REVOKED.
//
// To fail instead of queuing, like [Client.TryLock], set WaitTimeout to time.Nanosecond.
//
// The returned error tells you how far the callback got:
//
//   - Interrupted: [ErrWorkInterrupted]. Check for this first, because the error also matches its causes.
//   - Never started: the same errors as [Client.Lock], including ctx.Err().
//   - Completed: the callback's own result, even if no server acknowledges the unlock. For a job (a lock with Once, Sequence or RecordRun),
//     an unacknowledged success returns [ErrWorkUnconfirmed] instead of nil.
func (c *Client) WithLock(ctx context.Context, key string, options LockOptions, work func(context.Context, *Lock) error) error {
	return conclude(c.newRun(ctx).attemptOne(key, options, work))
}

// errNoReturn stands in for the result of a callback that did not return.
var errNoReturn = errors.New("the callback panicked or called runtime.Goexit")

// run is one attempt to acquire locks, execute a callback under them, and release them.
type run struct {
	client *Client
	caller context.Context
	// Whether an operator's release request cancels the callback. Set by Lead.
	yields bool
	// The context for both the wait and the callback. It is cancelled as soon as any acquired lock ends.
	ctx    context.Context
	cancel context.CancelFunc
	// The locks acquired so far. The slice does not change once the callback has started.
	locks []*Lock
	// The pending results of cancelling chained requests, which a server may already have granted.
	cancellations []chan error
	// The call tried to re-enter a lost lock, so a retry cannot succeed.
	isLostReentry bool
	// Nil if the client has no observer, or the options are invalid.
	observed *observedCall

	// The client's mutex protects the fields below. They do not change after the callback has finished.
	stop stop
	// Logs a warning if the callback keeps running after a lock is lost. Nil until a loss.
	overrun *time.Timer
}

func (c *Client) newRun(caller context.Context) *run {
	r := &run{client: c, caller: caller}
	r.ctx, r.cancel = context.WithCancel(caller)
	return r
}

func (r *run) attemptOne(key string, options LockOptions, work func(context.Context, *Lock) error) ending {
	return r.attempt([]string{key}, options, func(ctx context.Context) error { return work(ctx, r.locks[0]) })
}

// attempt acquires the keys in the given order, runs the callback, releases the locks, and returns how the run ended.
func (r *run) attempt(keys []string, options LockOptions, work func(context.Context) error) ending {
	defer r.cancel()
	ctx, refusal := r.acquire(keys, options)
	if refusal != nil {
		r.abandon()
		r.observed.reportRefusal(refusal)
		explainCancellation(r.caller, refusal, keys[0])
		return ending{refusal: refusal, isLostReentry: r.isLostReentry, stop: r.stop}
	}

	hasReturned := false
	defer func() {
		if !hasReturned {
			r.release(errNoReturn)
		}
	}()
	workErr := work(ctx)
	hasReturned = true

	e := r.release(workErr)
	e.isJob = options.isJob()
	e.isUnwanted = r.client.isClosed() || contextError(r.caller) != nil
	return e
}

// acquire takes the locks and returns the callback's context, or the reason why the callback must not start.
func (r *run) acquire(keys []string, options LockOptions) (context.Context, error) {
	innermost, err := r.takeKeys(keys, options)
	r.observed.endWait()
	if err == nil {
		r.observed.reportGrants(r.locks...)
	} else if err != r.ctx.Err() {
		return nil, err
	}
	// If the wait was cancelled, begin returns the cause.
	ctx := &workContext{Context: r.ctx, run: r, innermost: innermost}
	return ctx, r.begin(ctx)
}

// takeKeys acquires the keys in order, and returns the list of holds for the callback's context.
func (r *run) takeKeys(keys []string, options LockOptions) (*hold, error) {
	if options.WaitTimeout == 0 {
		options.WaitTimeout = never
	} else if options.WaitTimeout == time.Nanosecond {
		options.WaitTimeout = 0
	}
	if err := options.complete(keys...); err != nil {
		return nil, err
	}

	request := newLockRequest(r.caller, options)
	request.run = r
	request.observed = r.client.reportWaiting(r.caller, keys, &request)
	r.observed = request.observed
	for len(r.locks) < len(keys) {
		if err := r.takeNext(keys[len(r.locks):], &request); err != nil {
			// If the call would re-enter a lost lock, report the loss instead of the cancellation that it caused.
			if loss := r.client.findLostReentry(keys, &request); loss != nil {
				r.isLostReentry = true
				return nil, loss
			} else if len(keys) > 1 {
				return nil, withKey(err, keys[len(r.locks)])
			}
			return nil, err
		}
	}
	return request.outer, nil
}

// takeNext acquires keys[0], or a chain that starts with it. An error applies to the first key that the run has not acquired.
func (r *run) takeNext(keys []string, request *lockRequest) error {
	if ch, locks := r.startChain(keys, request); ch != nil {
		return r.finishChain(ch, locks, request)
	}
	lock, err := r.client.acquireKey(r.ctx, keys[0], request)
	if err == nil {
		r.addLock(lock, request)
	}
	return err
}

func (r *run) addLock(lock *Lock, request *lockRequest) {
	r.locks = append(r.locks, lock)
	request.outer = skipEnded(lock.innermost)
}

// findLostReentry returns the error of a lost lock that the request would re-enter, or nil.
func (c *Client) findLostReentry(keys []string, request *lockRequest) error {
	if !request.options.Reentrant {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, key := range keys {
		if own := c.findHold(request.callerHolds, key); own != nil && errors.Is(own.endErr, ErrLockLost) {
			return own.endErr
		}
	}
	return nil
}

// begin registers the callback as running, so that Close waits for it. It returns an error instead if the callback must not start.
func (r *run) begin(ctx context.Context) error {
	if err := contextError(r.caller); err != nil {
		return err
	}
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return ErrClosed
	}
	for _, l := range r.locks {
		if err := l.notHeld(); err != nil {
			return err
		}
	}
	if r.stop.cause == stoppedByLoss {
		return r.stop.err
	} else if err := r.ctx.Err(); err != nil {
		return err
	}

	c.working[r] = struct{}{}
	for _, l := range r.locks {
		l.workCtx = ctx
		l.hold.working.Add(1)
	}
	return nil
}

// contextError is like ctx.Err, but also detects an expired deadline whose timer has not fired yet.
func contextError(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	} else if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	return nil
}
