package ticketlock

// This part of a run tells the work to stop, remembers why, and logs what the application could otherwise miss.

import (
	"context"
	"errors"
	"log"
	"time"
)

// The time after a loss at which work that still runs is logged.
const overrunPatience = 5 * time.Second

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
func (r *run) noteStop(cause error) {
	if r.ctx.Err() == nil {
		r.stopCause = cause
	}
}

// onReleaseRequested needs the mutex. It is no callback, because a callback of the application could delay it.
func (r *run) onReleaseRequested(request ReleaseRequest) {
	if r.yields && r.ctx.Err() == nil {
		r.revocation = &Error{Reason: "REVOKED", Message: request.By + " asks for the lock: " + request.Message}
		r.noteStop(r.revocation)
		r.stop()
	}
}

// onLost needs the mutex. The lock then stops the run.
func (r *run) onLost(key string, loss error) {
	r.noteStop(loss)
	if _, isWorking := r.client.working[r]; isWorking && r.overrun == nil {
		r.overrun = time.AfterFunc(overrunPatience, func() {
			const format = "ticketlock: the work under the lock %s still runs %s after that lock was lost; it has to stop when its context ends"
			log.Printf(format, key, overrunPatience)
		})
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
		cause := outer.stopCause
		outer.client.mu.Unlock()
		if cause != nil && !errors.Is(cause, ErrClosed) {
			log.Printf("ticketlock: the lock %s was not acquired, because the enclosing work was told to stop: %v", key, cause)
			return
		}
	}
}
