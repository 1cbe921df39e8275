package ticketlock

// This file cancels a run's callback, records the cause, and logs problems that the application could otherwise miss.

import (
	"context"
	"log"
	"time"
)

// How long a callback can keep running after its lock is lost before the client logs a warning.
const overrunWarningDelay = 5 * time.Second

// stop records why the client first cancelled a run's context. It is the zero value if the caller's context was done first.
type stop struct {
	cause stopCause
	// The lost lock's error, the operator's release request, or ErrClosed.
	err error
}

type stopCause uint8

const (
	notStopped stopCause = iota
	// A lock was lost, or is about to reach its limit.
	stoppedByLoss
	stoppedByRevocation
	stoppedByClose
)

// runKey is the context key for the innermost run.
type runKey struct{}

// workContext is the context passed to a callback. It carries both values in one struct, which saves the allocation of a second
// context.WithValue.
type workContext struct {
	context.Context
	run       *run
	innermost *hold
}

func (c *workContext) Value(key any) any {
	switch key.(type) {
	case runKey:
		return c.run
	case holdKey:
		return c.innermost
	}
	return c.Context.Value(key)
}

// runIn returns the run from whose callback ctx is derived, or nil.
func runIn(ctx context.Context) *run {
	r, _ := ctx.Value(runKey{}).(*run)
	return r
}

// noteStop records why the run is being cancelled, unless its context is already done. The caller must hold the mutex.
func (r *run) noteStop(cause stopCause, err error) {
	if r.ctx.Err() == nil {
		r.stop = stop{cause: cause, err: err}
	}
}

// onReleaseRequested cancels a Lead callback when an operator asks for the lock. It is called directly instead of through Lock.callBack,
// where a slow application callback could delay it. The caller must hold the mutex.
func (r *run) onReleaseRequested(request ReleaseRequest) {
	if r.yields {
		message := request.By + " requested release of the lock: " + request.Message
		r.noteStop(stoppedByRevocation, &Error{Reason: "REVOKED", Message: message})
		r.cancel()
	}
}

// onLost records the loss, and warns if the callback keeps running. Call it with the client's mutex held, before the lock cancels the
// context.
func (r *run) onLost(key string, loss error) {
	r.noteStop(stoppedByLoss, loss)
	if _, isWorking := r.client.working[r]; isWorking && r.overrun == nil {
		r.overrun = time.AfterFunc(overrunWarningDelay, func() {
			const format = "ticketlock: callback still running %s after losing lock %s; " +
				"the callback should return when its context is cancelled"
			log.Printf(format, overrunWarningDelay, key)
		})
	}
}

// stopWork cancels all running callbacks because the client is closing, and keeps Close from releasing their locks. The caller must hold
// the mutex.
func (c *Client) stopWork() {
	// Order: record all causes first, because cancelling a run also cancels the runs nested in it.
	for r := range c.working {
		r.noteStop(stoppedByClose, ErrClosed)
	}
	for r := range c.working {
		r.cancel()
		for _, l := range r.locks {
			if !l.stopped {
				l.hold.keepForWork()
			}
		}
	}
}

// keepForWork keeps the lock held for a running callback during Close. Claims that do not belong to a running callback end with ErrClosed.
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

// detachWork detaches the locks of all callbacks that are still running, so that they expire with their leases. The caller must hold the
// mutex.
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

// explainCancellation logs why a nested call was cancelled before its callback started, if an enclosing lock was lost or revoked. The
// returned error cannot say so, because applications compare it with ctx.Err().
func explainCancellation(ctx context.Context, err error, key string) {
	if err != context.Canceled {
		return
	}
	for outer := runIn(ctx); outer != nil; outer = runIn(outer.caller) {
		outer.client.mu.Lock()
		stop := outer.stop
		outer.client.mu.Unlock()
		if stop.cause == stoppedByLoss || stop.cause == stoppedByRevocation {
			log.Printf("ticketlock: lock %s was not acquired: the enclosing callback was cancelled: %v", key, stop.err)
			return
		}
	}
}
