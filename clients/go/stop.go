package ticketlock

// This part of a run tells the work to stop, remembers why, and logs what the application could otherwise miss.

import (
	"context"
	"log"
	"time"
)

// The time after a loss at which work that still runs is logged.
const overrunPatience = 5 * time.Second

// stop is the first cause for which the client has ended the context of a run. It is empty if the caller's context was earlier.
type stop struct {
	cause stopCause
	// The loss, the request of the operator, or ErrClosed.
	err error
}

type stopCause uint8

const (
	notStopped stopCause = iota
	stoppedByLoss
	stoppedByRevocation
	stoppedByClose
)

// runKey is the key of the innermost run in a context.
type runKey struct{}

// workContext is the context of work. It saves the allocation of a second context.WithValue.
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

// runIn returns the run from whose work a context is derived, or nil.
func runIn(ctx context.Context) *run {
	r, _ := ctx.Value(runKey{}).(*run)
	return r
}

// noteStop records the cause, unless the context of the run has already ended. It needs the mutex.
func (r *run) noteStop(cause stopCause, err error) {
	if r.ctx.Err() == nil {
		r.stop = stop{cause: cause, err: err}
	}
}

// onReleaseRequested needs the mutex. It is no callback, because a callback of the application could delay it.
func (r *run) onReleaseRequested(request ReleaseRequest) {
	if r.yields {
		message := request.By + " requested release of the lock: " + request.Message
		r.noteStop(stoppedByRevocation, &Error{Reason: "REVOKED", Message: message})
		r.cancel()
	}
}

// onLost needs the mutex. The lock then stops the run.
func (r *run) onLost(key string, loss error) {
	r.noteStop(stoppedByLoss, loss)
	if _, isWorking := r.client.working[r]; isWorking && r.overrun == nil {
		r.overrun = time.AfterFunc(overrunPatience, func() {
			const format = "ticketlock: callback still running %s after losing lock %s; " +
				"the callback should return when its context is cancelled"
			log.Printf(format, overrunPatience, key)
		})
	}
}

// stopWork tells all running work that the client closes, and exempts its locks from the release. It needs the mutex.
func (c *Client) stopWork() {
	// Order: stopping one run also ends the contexts of those within it.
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

// explainCancellation logs why a nested call has ended before its work. The error cannot say that, because programs compare it with
// ctx.Err().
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
