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
	// Receives the answer to the request.
	answer chan error
	// Those who wait for the result of the unlock.
	unlockers []chan error
	// The caller holds the key itself, and gets a warning if it has to wait.
	waitsForItself bool
	// Set when the lock is not held any more. Other clients read it, without the mutex of this one.
	over atomic.Bool
}

// holdsKey is the key of a value in the context of a lock: its hold, after those from the context with which it was requested.
type holdsKey struct{}

// holdsIn returns the locks that the work with this context holds.
func holdsIn(ctx context.Context) (holds []*hold) {
	all, _ := ctx.Value(holdsKey{}).([]*hold)
	for _, h := range all {
		if !h.over.Load() {
			holds = append(holds, h)
		}
	}
	return holds
}

// acquire requests a lock. Here, a WaitTimeout of 0 means that the request does not wait.
func (c *Client) acquire(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	if err := options.complete(key); err != nil {
		return nil, err
	} else if err := ctx.Err(); err != nil {
		return nil, err
	}
	outer := holdsIn(ctx)
	holdsItself := false
	for _, h := range outer {
		if h.client == c && h.ticket.key == key {
			if options.Reentrant {
				return h.reenter(options, outer)
			}
			holdsItself = true
		}
	}
	waitEnd := never
	if options.WaitTimeout != never {
		waitEnd = after(now(), options.WaitTimeout)
	}
	for hops := 0; ; {
		h := &hold{client: c, answer: make(chan error, 1), waitsForItself: holdsItself && options.Permits == 0}
		h.ticket = newTicket(h, key, options, waitEnd)
		lock := h.enter(options, append(outer[:len(outer):len(outer)], h))
		err := h.request(ctx)
		if err == nil {
			return lock, nil
		} else if err == errSessionFull {
			continue
		} else if err = c.follow(ctx, key, err, h.connection, hops); err != nil {
			return nil, err
		}
		hops++
	}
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
	h.onEnded(err)
	h.connection.session.unlock(&h.ticket, nil, now())
	h.connection.wake()
	return err
}

func (h *hold) reenter(options LockOptions, holds []*hold) (*Lock, error) {
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	first := &h.ticket.options
	// A writer may also read. A hold of permits still differs in their number.
	isUpgrade := first.Shared && !options.Shared
	switch {
	case h.client.closed:
		return nil, ErrClosed
	case first.isJob():
		// Only the outcome of the last entry would reach the server.
		problem := " is held with Once, Sequence or RecordRun, so it cannot be re-entered; pass on the existing lock"
		return nil, &Error{Reason: "MODE_MISMATCH", Message: "Reentrant: " + h.ticket.key + problem}
	case isUpgrade || options.Permits != first.Permits || options.Capacity != first.Capacity:
		problem := " is already held with other values of Shared, PoolMember, Permits or Capacity; use the same ones"
		return nil, &Error{Reason: "MODE_MISMATCH", Message: "Reentrant: " + h.ticket.key + problem}
	case h.validFor() == 0:
		return nil, h.ticket.expired("has ended")
	}
	lock := h.enter(options, holds)
	lock.token = h.ticket.token
	lock.slot = h.ticket.slot
	lock.members = h.ticket.members
	return lock, nil
}

func (h *hold) enter(options LockOptions, holds []*hold) *Lock {
	l := &Lock{hold: h, onContended: options.OnContended, onReleaseRequested: options.OnReleaseRequested}
	l.ctx, l.cancel = context.WithCancel(context.WithValue(context.Background(), holdsKey{}, holds))
	h.entries = append(h.entries, l)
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

func (h *hold) onQueued(status WaitStatus) {
	l := h.entries[0]
	t := &h.ticket
	if h.waitsForItself {
		h.waitsForItself = false
		l.callBack(func() {
			log.Printf("ticketlock: a request waits for %s, which its own context holds; use Reentrant", t.key)
		})
	}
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
		if callback := l.onReleaseRequested; callback != nil {
			l.callBack(func() { callback(request) })
		}
	}
}

// onEnded only has an effect the first time.
func (h *hold) onEnded(err error) {
	h.over.Store(true)
	for _, l := range h.entries {
		l.err = err
		l.ended = true
		l.stop()
	}
	h.entries = nil
	h.tellUnlockers(err)
}

func (h *hold) onUnlockOverdue() {
	h.tellUnlockers(unavailable("no server has confirmed the release of " + h.ticket.key + "; the client tries until it is closed"))
}

func (h *hold) tellUnlockers(err error) {
	for _, unlocker := range h.unlockers {
		unlocker <- err
	}
	h.unlockers = nil
}
