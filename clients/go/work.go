package ticketlock

// WithLock ties a function to its locks. work_errors.go decides what the caller is told.

import (
	"context"
	"errors"
	"time"

	pb "ticketlock/v1"
)

// The time for which a call still waits for its unlocks if the caller's context has ended, or the work has never begun.
const unlockPatience = 250 * time.Millisecond

// WithLock waits for a lock, calls work in this goroutine, and releases the lock when work has ended, also after a panic. The unlock
// reports a success if work returns nil, and a failure otherwise.
//
// The context of the work has the values of ctx. It ends with ctx, with the lock, and when the client is closed. The lock is still
// renewed until work returns. Pass that context to nested requests. If ctx has ended, the call waits at most 250 ms for the unlock,
// which then continues in the background.
//
// If no server confirms a renewal, the lock counts as lost a sixth of its lease early, and at most 5 s, so the work has time to stop. That
// needs automatic renewals, and a TTL of at least 3 s.
//
// After the context of the work has ended, each request with it is refused, so a clean-up takes its locks with [Client.Lock] and a
// new context.
//
// With a WaitTimeout of time.Nanosecond, the request does not join the queue, like that of [Client.TryLock].
//
// The result tells how far the work has got:
//
//   - It was interrupted: [ErrWorkInterrupted]. Check this first, because the error also matches its causes.
//   - It has never begun: the errors of [Client.Lock], including ctx.Err().
//   - It has finished: its own result, even if no server confirms the unlock. A job whose success is not confirmed gets
//     [ErrWorkUnconfirmed] instead of nil.
func (c *Client) WithLock(ctx context.Context, key string, options LockOptions, work func(context.Context, *Lock) error) error {
	return c.newRun(ctx).withLock(key, options, work)
}

// run is one attempt to acquire locks, work under them, and release them.
type run struct {
	client *Client
	caller context.Context
	// An operator's request for the lock stops the work.
	yields bool
	// The context of the wait and of the work. The end of each lock calls stop.
	ctx  context.Context
	stop context.CancelFunc
	// They do not change once the work has begun.
	locks    []*Lock
	hasBegun bool
	// The call has tried to re-enter a lost lock, which no repetition can cure.
	isLostReentry bool
	// Why a lock had ended before the work, and the error of the caller's context at the end of the work.
	loss, callerErr error
	// Why the server may not have recorded the success of a job.
	unconfirmed error

	// The mutex of the client protects the following fields, which do not change after the work.
	// The loss, the request of an operator or ErrClosed that has ended ctx, or nil.
	stopCause error
	// Logs work that goes on after a loss. It is nil before one.
	overrun *time.Timer
	// The request of an operator that has stopped the work, or nil.
	revocation error
}

func (c *Client) newRun(caller context.Context) *run {
	r := &run{client: c, caller: caller}
	r.ctx, r.stop = context.WithCancel(caller)
	return r
}

func (r *run) withLock(key string, options LockOptions, work func(context.Context, *Lock) error) error {
	return r.execute([]string{key}, options, func(ctx context.Context) error { return work(ctx, r.locks[0]) })
}

// execute takes the keys in the given order.
func (r *run) execute(keys []string, options LockOptions, work func(context.Context) error) error {
	defer r.stop()
	innermost, err := r.acquire(keys, options)
	ctx := &workContext{Context: r.ctx, run: r, innermost: innermost}
	if err == nil || err == r.ctx.Err() {
		// If the wait was stopped, this returns the cause.
		err = r.begin(ctx)
	}
	if err != nil {
		r.abandon()
		explainCancellation(r.caller, err, keys[0])
		return err
	}
	return r.result(r.workAndRelease(ctx, work))
}

// acquire returns the holds around the work.
func (r *run) acquire(keys []string, options LockOptions) (*hold, error) {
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
	for _, key := range keys {
		lock, err := r.client.acquireKey(r.ctx, key, &request)
		if err != nil {
			// A re-entry reports a loss, and not the cancellation that it has caused.
			if loss := r.client.findLostReentry(keys, &request); loss != nil {
				r.isLostReentry = true
				return nil, loss
			} else if len(keys) > 1 {
				return nil, withKey(err, key)
			}
			return nil, err
		}
		r.locks = append(r.locks, lock)
		request.outer = innermostIn(lock.ctx)
	}
	return request.outer, nil
}

// findLostReentry returns the loss of a lock that the request would re-enter, or nil.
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

// begin returns why the work must not start. Otherwise, Close waits for the work from now on.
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
	if err := r.ctx.Err(); err != nil {
		return err
	}

	r.hasBegun = true
	c.working[r] = struct{}{}
	for _, l := range r.locks {
		l.workCtx = ctx
		l.hold.working.Add(1)
	}
	return nil
}

// abandon releases the locks of work that has never begun.
func (r *run) abandon() {
	r.client.mu.Lock()
	results := r.startUnlocks(nil)
	r.client.mu.Unlock()
	r.stop()
	r.awaitUnlocks(results, r.ctx.Done())
}

// workAndRelease also releases the locks after a panic or runtime.Goexit.
func (r *run) workAndRelease(ctx context.Context, work func(context.Context) error) error {
	success := false
	defer func() {
		r.callerErr = contextError(r.caller)
		r.awaitUnlocks(r.end(success), r.caller.Done())
	}()
	err := work(ctx)
	success = err == nil
	return err
}

// end records whether the locks have outlasted the work, and starts their unlocks.
func (r *run) end(success bool) <-chan error {
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range r.locks {
		r.noteLockAfterWork(l)
		l.hold.working.Add(-1)
	}

	// Interrupted work must not count as done for its remaining keys.
	results := r.startUnlocks(newOutcome(success && r.loss == nil, ""))
	delete(c.working, r)
	if r.overrun != nil {
		r.overrun.Stop()
	}
	if c.closed {
		// Close must also learn of the end of work that needs no unlock.
		c.eachConnection((*connection).wake)
	}
	return results
}

// startUnlocks needs the mutex. The channel gets one result for each lock.
func (r *run) startUnlocks(outcome *pb.Outcome) <-chan error {
	results := make(chan error, len(r.locks))
	for i := len(r.locks) - 1; i >= 0; i-- {
		r.locks[i].startUnlock(outcome, results)
	}
	return results
}

// awaitUnlocks gives up shortly after hurry is closed.
func (r *run) awaitUnlocks(results <-chan error, hurry <-chan struct{}) {
	var timeout <-chan time.Time
	var gaveUp error
	missing := len(r.locks)
	for missing > 0 && (gaveUp == nil || len(results) > 0) {
		select {
		case err := <-results:
			missing--
			r.noteUnlock(err)
		case <-hurry:
			hurry = nil
			timeout = time.After(unlockPatience)
		case <-timeout:
			gaveUp = orSilence(nil)
		case <-r.client.disconnected:
			gaveUp = ErrClosed
		}
	}
	if missing > 0 {
		r.noteUnlock(gaveUp)
	}
}

// stopWork tells all running work that the client closes, and exempts its locks from the release. It needs the mutex.
func (c *Client) stopWork() {
	// Order: stopping one run also ends the contexts of those within it.
	for r := range c.working {
		r.noteStop(ErrClosed)
	}
	for r := range c.working {
		r.stop()
		for _, l := range r.locks {
			if !l.stopped {
				l.hold.keepForWork()
			}
		}
	}
}

// keepForWork ends the entries for which Close does not wait.
func (h *hold) keepForWork() {
	h.ticket.outlastsClose = true
	var kept []*Lock
	for _, l := range h.entries {
		if _, isWorking := h.client.working[l.run]; isWorking {
			kept = append(kept, l)
		} else {
			l.end(ErrClosed)
		}
	}
	h.entries = kept
}

// detachWork leaves the locks of all running work to their leases. It needs the mutex.
func (c *Client) detachWork() {
	for r := range c.working {
		for _, l := range r.locks {
			if h := l.hold; !l.stopped {
				h.connection.session.detach(&h.ticket)
				h.onEnded(ErrClosed)
			}
		}
	}
}

// contextError also notices a deadline whose timer has not fired yet.
func contextError(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	} else if deadline, ok := ctx.Deadline(); ok && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	return nil
}
