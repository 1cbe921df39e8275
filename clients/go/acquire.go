package ticketlock

import (
	"context"
	"log"
	"sync/atomic"
	"time"
)

// hold is a ticket with the locks that share it: the first one, and its re-entries. It is the observer of the ticket.
type hold struct {
	client     *Client
	connection *connection
	ticket     ticket
	// The locks that have not ended. The last one stays until the result of its unlock has arrived.
	entries []*Lock
	// The number of locks whose unlock has not been called, including lost ones.
	unreleased int
	// Receives the answer to the request.
	answer chan error
	// Those who wait for the result of the unlock.
	unlockers []chan error
	// The request has been in the queue.
	hasQueued bool
	// Why the hold has ended. It is nil after a release.
	endErr error

	// Other clients read the following fields, without the mutex of this one. over is set when the lock is not held any more.
	over atomic.Bool
	// The number of entries whose work is running.
	working atomic.Int32
	// The hold within which this one was requested: see nesting.go.
	outer              atomic.Pointer[hold]
	nestingsUntilSweep int
}

// lockRequest is what the keys of one call have in common.
type lockRequest struct {
	options LockOptions
	waitEnd time.Duration
	// The holds of the caller, and the same list with the earlier keys of this call.
	callerHolds, outer *hold
	// It is nil if the caller unlocks by itself.
	run *run
	// A chain has failed, so the remaining keys are requested one by one.
	avoidsChains bool
}

func newLockRequest(ctx context.Context, options LockOptions) lockRequest {
	holds := innermostIn(ctx)
	request := lockRequest{options: options, waitEnd: never, callerHolds: holds, outer: holds}
	if options.WaitTimeout != never {
		request.waitEnd = after(now(), options.WaitTimeout)
	}
	return request
}

// acquire requests a lock. Here, a WaitTimeout of 0 means that the request does not wait.
func (c *Client) acquire(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	if err := options.complete(key); err != nil {
		return nil, err
	}
	request := newLockRequest(ctx, options)
	return c.acquireKey(ctx, key, &request)
}

func (c *Client) acquireKey(ctx context.Context, key string, request *lockRequest) (*Lock, error) {
	own := c.holdToReenter(key, request)
	// Order: if the search has missed a hold because it was just lost, the context of that lock has ended by now.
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
		} else if err == errSessionFull {
			continue
		} else if err = c.follow(ctx, key, err, h.connection, hops); err != nil {
			h.connection.explainDeadline(err)
			return nil, err
		}
		hops++
	}
}

// holdToReenter returns nil if the key needs a request of its own.
func (c *Client) holdToReenter(key string, request *lockRequest) *hold {
	if !request.options.Reentrant {
		return nil
	}
	return c.findHold(request.callerHolds, key)
}

// newLock returns the first entry of a new hold, which is not requested yet.
func (c *Client) newLock(key string, request *lockRequest, outer *hold) *Lock {
	h := &hold{client: c, answer: make(chan error, 1)}
	h.ticket = newTicket(h, key, request.options, request.waitEnd)
	h.ticket.isForWork = request.run != nil
	h.nestIn(outer)
	return h.enter(request, h)
}

// request waits until the lock is held.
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
	h.withdraw(err)
	h.connection.wake()
	return err
}

// withdraw cancels the request, unless it has ended. It needs the mutex, and a wake of the connection afterwards.
func (h *hold) withdraw(err error) {
	h.onEnded(err)
	h.connection.session.unlock(&h.ticket, nil, now())
}

func (h *hold) reenter(request *lockRequest) (*Lock, error) {
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	options := &request.options
	first := &h.ticket.options
	// A writer may also read. A hold of permits still differs in their number.
	isUpgrade := first.Shared && !options.Shared
	switch {
	case h.client.closed:
		return nil, ErrClosed
	case first.isJob():
		// Only the outcome of the last entry would reach the server.
		problem := " is held with Once, Sequence or RecordRun, so it cannot be reentered; reuse the existing lock"
		return nil, &Error{Reason: "MODE_MISMATCH", Message: "Reentrant: lock " + h.ticket.key + problem}
	case isUpgrade || options.Permits != first.Permits || options.Capacity != first.Capacity:
		problem := " is already held with different values of Shared, PoolMember, Permits or Capacity; use the same values"
		return nil, &Error{Reason: "MODE_MISMATCH", Message: "Reentrant: lock " + h.ticket.key + problem}
	case h.validFor() == 0:
		return nil, h.ticket.expired("is no longer held")
	}
	lock := h.enter(request, request.outer)
	lock.token = h.ticket.token
	lock.slot = h.ticket.slot
	lock.members = h.ticket.members
	return lock, nil
}

func (h *hold) enter(request *lockRequest, innermost *hold) *Lock {
	options := &request.options
	l := &Lock{hold: h, run: request.run, onContended: options.OnContended, onReleaseRequested: options.OnReleaseRequested}
	l.ctx, l.cancel = context.WithCancel(context.WithValue(context.Background(), holdKey{}, innermost))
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

// abandonIfUnused frees the key before the end of the lease if the lock was lost early, and nothing can still rely on that time.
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
			// After the wait, the position would only be confusing.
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

// onEnded only has an effect the first time.
func (h *hold) onEnded(err error) {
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
