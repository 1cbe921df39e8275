package ticketlock

import (
	"context"
	"log"
	"sync/atomic"
	"time"
)

// hold is one ticket and the Locks that share it: the original acquisition and its re-entries. It implements recipient for the ticket.
type hold struct {
	client     *Client
	connection *connection
	ticket     ticket
	// The Locks that have not ended. The last Lock stays here until the result of its unlock arrives.
	entries []*Lock
	// The number of Locks, including lost ones, that the caller has not unlocked yet.
	unreleased int
	// Receives the result of the lock request: nil for a grant, or an error.
	answer chan error
	// The callers that are waiting for the result of the unlock.
	unlockers []chan error
	// Whether the server has ever reported the request as queued.
	hasQueued bool
	// Why the hold ended, or nil if it was released normally.
	endErr error
	// Nil unless the observer has been told of the grant, and still has to be told of the end.
	observed *observedHold

	// The following fields are read without the mutex, also by other Clients. over is set once the lock is no longer held.
	over atomic.Bool
	// The number of entries whose callback is running.
	working atomic.Int32
	// The enclosing hold, which the caller had when it requested this lock. See nesting.go.
	outer              atomic.Pointer[hold]
	nestingsUntilSweep int
}

// lockRequest is the state that all keys of one call share.
type lockRequest struct {
	options LockOptions
	waitEnd time.Duration
	// The heads of two lists of enclosing holds (see nesting.go). callerHolds comes from the caller's context, and outer also includes the
	// keys that this call has acquired so far.
	callerHolds, outer *hold
	// The run that will release the locks, or nil if the caller unlocks them itself.
	run *run
	// Set after a chain has failed. The remaining keys are then requested one at a time.
	avoidsChains bool
	// Nil if the client has no observer.
	observed *observedCall
}

func newLockRequest(ctx context.Context, options LockOptions) lockRequest {
	holds := innermostIn(ctx)
	request := lockRequest{options: options, waitEnd: never, callerHolds: holds, outer: holds}
	if options.WaitTimeout != never {
		request.waitEnd = after(now(), options.WaitTimeout)
	}
	return request
}

// acquire implements Lock and TryLock. Unlike in the public API, a WaitTimeout of 0 means that the request does not wait.
func (c *Client) acquire(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	if err := options.complete(key); err != nil {
		return nil, err
	}
	request := newLockRequest(ctx, options)
	request.observed = c.reportWaiting(ctx, []string{key}, &request)

	lock, err := c.acquireKey(ctx, key, &request)
	request.observed.endWait()
	if err != nil {
		request.observed.reportRefusal(err)
		return nil, err
	}
	request.observed.reportGrants(lock)
	return lock, nil
}

func (c *Client) acquireKey(ctx context.Context, key string, request *lockRequest) (*Lock, error) {
	own := c.holdToReenter(key, request)
	// Order: check ctx after the lookup. If the lookup missed a hold because it was just lost, that lock's context is cancelled by now.
	if err := ctx.Err(); err != nil {
		return nil, err
	} else if own != nil {
		return own.reenter(request)
	}

	for hops := 0; ; {
		lock := c.newLock(key, request, request.outer)
		h := lock.hold
		err := h.request(ctx)
		if err == nil {
			return lock, nil
		} else if err == errSessionFull || request.observed.dropMetadata(key, err) {
			continue
		} else if err = c.follow(ctx, key, err, h.connection, hops); err != nil {
			h.connection.explainDeadline(err)
			request.observed.noteFailure(&h.ticket)
			return nil, err
		}
		hops++
	}
}

// holdToReenter returns the caller's existing hold on key if the request is reentrant, or nil if the key must be requested from the server.
func (c *Client) holdToReenter(key string, request *lockRequest) *hold {
	if !request.options.Reentrant {
		return nil
	}
	return c.findHold(request.callerHolds, key)
}

// newLock creates a hold and returns its first Lock. It does not send the request.
func (c *Client) newLock(key string, request *lockRequest, outer *hold) *Lock {
	h := &hold{client: c, answer: make(chan error, 1)}
	h.ticket = newTicket(h, key, request.options, request.waitEnd)
	h.ticket.isForWork = request.run != nil
	request.observed.addMetadata(&h.ticket)
	h.nestIn(outer)
	return h.enter(request, h)
}

// request submits the lock request and blocks until it is granted or fails. If ctx is done first, it cancels the request.
func (h *hold) request(ctx context.Context) error {
	c := h.client
	c.mu.Lock()
	if c.closed {
		c.mu.Unlock()
		return ErrClosed
	}
	h.connection = c.connectionFor(h.ticket.key, true)
	h.connection.session.lock(&h.ticket)
	h.connection.wake()
	c.mu.Unlock()
	select {
	case err := <-h.answer:
		return err
	case <-ctx.Done():
	}
	err := ctx.Err()
	c.mu.Lock()
	defer c.mu.Unlock()
	h.cancelRequest(err)
	h.connection.wake()
	return err
}

// cancelRequest cancels the request, unless it has already ended. The caller must hold the mutex, and wake the connection afterwards.
func (h *hold) cancelRequest(err error) {
	h.onEnded(err)
	h.connection.session.unlock(&h.ticket, nil, now())
}

func (h *hold) reenter(request *lockRequest) (*Lock, error) {
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	options := &request.options
	first := &h.ticket.options
	// An exclusive holder may re-enter in shared mode. A semaphore holder may not, which the comparison of Permits below catches.
	isUpgrade := first.Shared && !options.Shared
	switch {
	case h.client.closed:
		return nil, ErrClosed
	case first.isJob():
		// With re-entries, only the outcome of the last unlock would reach the server.
		problem := " is held with Once, Sequence or RecordRun, so it cannot be reentered; reuse the existing lock"
		return nil, &Error{Reason: "MODE_MISMATCH", Message: "Reentrant: lock " + h.ticket.key + problem}
	case isUpgrade || options.Permits != first.Permits || options.Capacity != first.Capacity:
		problem := " is already held with different values of Shared, PoolMember, Permits or Capacity; use the same values"
		return nil, &Error{Reason: "MODE_MISMATCH", Message: "Reentrant: lock " + h.ticket.key + problem}
	case h.validFor() == 0:
		return nil, h.ticket.expired("is no longer held")
	case request.run != nil && h.ticket.limit.isAnnounced:
		request.run.isLostReentry = true
		return nil, h.ticket.limit.notice
	}
	lock := h.enter(request, request.outer)
	lock.token = h.ticket.token
	lock.slot = h.ticket.slot
	lock.members = h.ticket.members
	return lock, nil
}

func (h *hold) enter(request *lockRequest, innermost *hold) *Lock {
	options := &request.options
	l := &Lock{hold: h, innermost: innermost, run: request.run, onContended: options.OnContended, onReleaseRequested: options.OnReleaseRequested}
	h.entries = append(h.entries, l)
	h.unreleased++
	return l
}

func (h *hold) validFor() time.Duration {
	wasHeld := h.ticket.phase == held
	left := h.connection.session.validFor(&h.ticket, now())
	if wasHeld && left == 0 {
		h.connection.wake()
	}
	return left
}

// abandonIfUnused frees the key of a given-up lock without waiting for its lease to expire. It does so only once every Lock has been
// unlocked and no callback is running, because until then the application may rely on the rest of the lease.
func (h *hold) abandonIfUnused() {
	if h.unreleased == 0 && h.working.Load() == 0 && h.connection.session.abandonEarly(&h.ticket, now()) {
		h.connection.wake()
	}
}

func (h *hold) onQueued(status WaitStatus) {
	l := h.entries[0]
	t := &h.ticket
	if !h.hasQueued && t.options.Permits == 0 && h.client.findHold(h.next(), t.key) != nil {
		l.callBack(func() {
			log.Printf("ticketlock: this context is waiting for lock %s, which it already holds; use Reentrant", t.key)
		})
	}
	h.hasQueued = true
	onQueued := t.options.OnQueued
	onWait := t.options.OnWait
	if onQueued != nil || onWait != nil {
		l.callBack(func() {
			h.client.mu.Lock()
			isWaiting := t.phase == waiting
			h.client.mu.Unlock()
			// Drop the update if the wait is already over. A stale queue position would only confuse the application.
			if isWaiting && onQueued != nil {
				onQueued(status.Ahead)
			}
			if isWaiting && onWait != nil {
				onWait(status)
			}
		})
	}
}

func (h *hold) onAnswer(err error) {
	if err == nil {
		l := h.entries[0]
		l.token = h.ticket.token
		l.slot = h.ticket.slot
		l.members = h.ticket.members
	} else {
		h.onEnded(err)
	}
	h.answer <- err
}

func (h *hold) onContended(waiters uint64) {
	for _, l := range h.entries {
		if callback := l.onContended; callback != nil {
			l.callBack(func() { callback(waiters) })
		}
	}
}

func (h *hold) onReleaseRequested(request ReleaseRequest) {
	for _, l := range h.entries {
		if l.run != nil {
			l.run.onReleaseRequested(request)
		}
		if callback := l.onReleaseRequested; callback != nil {
			l.callBack(func() { callback(request) })
		}
	}
}

func (h *hold) onLimitNear() {
	for _, l := range h.entries {
		if l.run != nil {
			l.limitNotice = h.ticket.limit.notice
			l.run.noteStop(stoppedByLoss, l.limitNotice)
			l.run.cancel()
		}
	}
}

// onEnded ends all remaining Locks of the hold with err. Only the first call has an effect.
func (h *hold) onEnded(err error) {
	h.observed.noteEnd()
	for _, l := range h.entries {
		l.end(err)
	}
	if len(h.entries) > 0 {
		h.endErr = err
	}
	h.over.Store(true)
	h.entries = nil
	h.tellUnlockers(err)
}

func (h *hold) onUnlockOverdue() {
	h.tellUnlockers(unavailable("no server acknowledged the release of " + h.ticket.key + "; retrying until the client is closed"))
}

func (h *hold) tellUnlockers(err error) {
	for _, unlocker := range h.unlockers {
		unlocker <- err
	}
	h.unlockers = nil
}
