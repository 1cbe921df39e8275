package ticketlock

import (
	"context"
	"errors"
	"strings"
	"time"

	pb "ticketlock/v1"
)

// The maximum number of event callbacks, such as OnQueued, that can be pending for one lock. If a callback blocks and more pile up, the
// oldest is dropped.
const callbacksMax = 100

// Lock is an acquired lock. By default, it is renewed until it is released or lost. It is safe for concurrent use.
type Lock struct {
	hold               *hold
	token              uint64
	slot               uint32
	members            []string
	onContended        func(uint64)
	onReleaseRequested func(ReleaseRequest)
	// The head of the list of holds that the lock's context carries (see nesting.go).
	innermost *hold
	// The run that releases this lock after its callback, and that callback's context. Both are nil if the caller unlocks the lock itself.
	run     *run
	workCtx context.Context

	// The client's mutex protects the following fields. stopped is set when the unlock starts, and ended when its result arrives. A loss
	// sets both.
	stopped, ended bool
	// Both are nil until ownContext is called.
	ctx    context.Context
	cancel context.CancelFunc
	// Whether the lock's unlock was called, even if the lock had already ended by then.
	isReleased bool
	err        error
	// Set once the run has been cancelled because this lock is about to reach its limit.
	limitNotice *Error
	// The outcome passed to the first unlock, or nil. Later outcomes are not sent.
	outcome *pb.Outcome
	// The event callbacks that have not started yet, and whether a goroutine is draining them.
	callbacks   []func()
	callingBack bool
}

// Key returns the name of the lock.
func (l *Lock) Key() string { return l.hold.ticket.key }

// FencingToken returns a number greater than all earlier tokens for this key. Send it with every write, so that the protected resource can
// reject tokens lower than the highest it has seen.
func (l *Lock) FencingToken() uint64 { return l.token }

// Slot returns a number from 0 to capacity - 1 that no other current holder of this semaphore has. Use it to give each holder its own
// resource, such as a port. It has no meaning for exclusive or shared locks.
func (l *Lock) Slot() uint32 { return l.slot }

// Member returns the name of the resource that this lock reserved from a pool, such as "staging-2" (see LockOptions.PoolMember). If the
// lock reserved several, it returns the first of [Lock.Members]. If it reserved none, it returns "".
func (l *Lock) Member() string {
	if len(l.members) == 0 {
		return ""
	}
	return l.members[0]
}

// Members returns the names of the resources that this lock reserved from a pool, one per permit (see LockOptions.Permits). No other holder
// has them at the same time. It returns nil if the lock reserved none. The caller may modify the slice.
func (l *Lock) Members() []string { return append([]string(nil), l.members...) }

// Context returns a context that is cancelled when the lock is lost, released or detached, or the client is closed. Pass it to operations
// that must not outlive the lock. To re-enter the lock, use this context with LockOptions.Reentrant. For a lock from WithLock,
// WithLocks or Lead, it is the callback's context.
func (l *Lock) Context() context.Context {
	if l.workCtx != nil {
		return l.workCtx
	}
	return l.ownContext()
}

// ownContext returns a context that is cancelled when this Lock stops. It is created on first use, because most locks never need it.
func (l *Lock) ownContext() context.Context {
	l.hold.client.mu.Lock()
	defer l.hold.client.mu.Unlock()
	if l.ctx == nil {
		l.ctx, l.cancel = context.WithCancel(context.WithValue(context.Background(), holdKey{}, l.innermost))
		if l.stopped {
			l.cancel()
		}
	}
	return l.ctx
}

// Err returns why the lock is no longer held, such as [ErrLockLost]. It returns nil while the lock is held, and after a successful Unlock
// or Detach.
func (l *Lock) Err() error {
	l.hold.client.mu.Lock()
	defer l.hold.client.mu.Unlock()
	return l.err
}

// IsHeld reports whether the lock is guaranteed to be held right now. It checks the lease locally, without contacting the server.
//
// On systems other than Linux, the result can be wrong after the machine wakes from sleep: an expired lock can appear held until the next
// renewal.
func (l *Lock) IsHeld() bool { return l.ValidFor() > 0 }

// ValidFor returns how long the lock is guaranteed to remain held without another renewal.
func (l *Lock) ValidFor() time.Duration {
	l.hold.client.mu.Lock()
	defer l.hold.client.mu.Unlock()
	if l.stopped {
		return 0
	}
	return l.hold.validFor()
}

// Extend renews the lease now with the given TTL, or with the current TTL if ttl is 0. It never shortens the current lease. It returns
// [ErrLockLost] if the lock is no longer held.
func (l *Lock) Extend(ctx context.Context, ttl time.Duration) error {
	h := l.hold
	results := make(chan result, 1)
	if err := l.checkHeld(); err != nil {
		return err
	} else if ttl < 0 {
		return invalidTTL(ttl)
	} else if err := ctx.Err(); err != nil {
		return err
	}
	h.client.mu.Lock()
	pending := h.connection.session.extend(&h.ticket, ttl, func(_ any, err error) { results <- result{err: err} })
	h.connection.wake()
	h.client.mu.Unlock()
	err := h.client.await(ctx, pending, results, l.ownContext().Done()).err
	if loss := l.checkHeld(); loss != nil {
		return loss
	}
	return err
}

// Unlock releases the lock. It returns [ErrLockLost] if the lock was already lost. If it returns [ErrUnavailable], the release continues in
// the background.
//
// Unlock does not report success or failure. If you set Once, Sequence or RecordRun, use [Lock.UnlockWithOutcome] to record a success.
func (l *Lock) Unlock() error {
	_, err := l.unlock(nil)
	return err
}

// UnlockWithOutcome releases the lock like [Lock.Unlock], and reports whether your critical section succeeded. The next waiter can read the
// result and the note with [Lock.PreviousOutcome]. A deferred Unlock does not overwrite them.
//
// If you set Once, Sequence or RecordRun, pass true to record the job as successful. A nil error then means that the server acknowledged
// the success.
func (l *Lock) UnlockWithOutcome(success bool, note string) error {
	outcome := newOutcome(success, note)
	_, err := l.unlock(outcome)
	l.hold.client.mu.Lock()
	defer l.hold.client.mu.Unlock()
	if t := &l.hold.ticket; err == nil && t.options.isJobSuccess(outcome) && !t.options.isJobSuccess(l.outcome) {
		return t.lost("UNLOCKED", "was released or detached before the job's success was reported; the job may run again")
	}
	return err
}

func newOutcome(success bool, note string) *pb.Outcome {
	outcome := &pb.Outcome{Status: pb.OutcomeStatus_OUTCOME_STATUS_FAILURE, Note: strings.ToValidUTF8(note, "?")}
	if success {
		outcome.Status = pb.OutcomeStatus_OUTCOME_STATUS_SUCCESS
	}
	return outcome
}

// Release releases the lock and reports whether this call released it. Use it instead of [Lock.Unlock] if a lost lock is not an error for
// you: it returns false and nil if the lock was already released or lost.
func (l *Lock) Release() (bool, error) {
	first, err := l.unlock(nil)
	if errors.Is(err, ErrLockLost) || !first && errors.Is(err, ErrClosed) {
		return false, nil
	}
	return first && err == nil, err
}

// Detach hands the lock off to another process without releasing it. Send the returned fencing token to that process, which passes it to
// [Client.Renew] to keep the lock, or to [Client.UnlockToken] to release it.
//
// Detach renews the lease one last time and waits for the server's acknowledgment. Unless someone renews it again, the lock expires with
// that lease. Automatic renewal stops even if Detach returns [ErrUnavailable].
func (l *Lock) Detach() (uint64, error) {
	if err := l.stopRenewing(); err != nil {
		return 0, err
	}

	item := &pb.RenewItem{Key: l.Key(), FencingToken: l.token, Detach: true}
	renewal, err := l.hold.client.renew(context.Background(), item)
	if err != nil {
		return 0, err
	} else if renewal.Status != pb.RenewStatus_RENEW_STATUS_RENEWED {
		return 0, l.hold.ticket.lost("EXPIRED", "is no longer held")
	}
	return l.token, nil
}

func (l *Lock) stopRenewing() error {
	h := l.hold
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	if err := l.notHeld(); err != nil {
		return err
	} else if len(h.entries) > 1 {
		return errors.New("lock " + l.Key() + " has other reentrant claims; unlock them before Detach")
	}
	h.connection.session.detach(&h.ticket)
	h.observed = nil
	h.onEnded(nil)
	return nil
}

func (l *Lock) unlock(outcome *pb.Outcome) (first bool, err error) {
	defer l.reportEnd()
	c := l.hold.client
	unlocked := make(chan error, 1)
	c.mu.Lock()
	first = !l.stopped
	l.startUnlock(outcome, unlocked)
	c.mu.Unlock()
	select {
	case err = <-unlocked:
		return first, err
	case <-c.disconnected:
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l.hold.onEnded(ErrClosed)
	return first, l.err
}

// startUnlock starts releasing the lock. The result channel must have buffer space for one value. The caller must hold the mutex.
func (l *Lock) startUnlock(outcome *pb.Outcome, result chan error) {
	if !l.isReleased {
		l.isReleased = true
		l.hold.unreleased--
		if l.hold.unreleased == 0 {
			l.hold.observed.noteLastUnlock(l)
		}
	}
	if !l.stopped {
		l.outcome = outcome
		l.leave(outcome)
	}

	if l.ended {
		l.hold.abandonIfUnused()
		result <- l.err
	} else {
		l.hold.unlockers = append(l.hold.unlockers, result)
	}
}

// leave stops this Lock. If it is the hold's last entry, leave unlocks the ticket. Otherwise, it only removes the Lock from the hold.
func (l *Lock) leave(outcome *pb.Outcome) {
	h := l.hold
	l.stop()
	if len(h.entries) == 1 {
		h.over.Store(true)
		h.connection.session.unlock(&h.ticket, outcome, now())
		h.connection.wake()
		return
	}
	// If the lease has expired, validFor ends all entries with the loss.
	h.validFor()
	for i, entry := range h.entries {
		if entry == l {
			l.ended = true
			h.entries = append(h.entries[:i:i], h.entries[i+1:]...)
			return
		}
	}
}

func (l *Lock) stop() {
	l.stopped = true
	if l.cancel != nil {
		l.cancel()
	}
	// Only a granted lock cancels its run. A request that failed before its grant may still be retried on another connection.
	if l.run != nil && l.token != 0 {
		l.run.cancel()
	}
}

func (l *Lock) end(err error) {
	l.err = err
	l.ended = true
	if l.run != nil && l.token != 0 && errors.Is(err, ErrLockLost) {
		l.run.onLost(l.Key(), err)
	}
	l.stop()
}

// checkHeld is notHeld for callers that do not hold the mutex.
func (l *Lock) checkHeld() error {
	l.hold.client.mu.Lock()
	defer l.hold.client.mu.Unlock()
	return l.notHeld()
}

// notHeld returns why the lock is not held, or nil if it is.
func (l *Lock) notHeld() error {
	if !l.stopped && l.hold.validFor() > 0 {
		return nil
	} else if l.err != nil {
		return l.err
	}
	return l.hold.ticket.lost("EXPIRED", "is no longer held")
}

// callBack queues an event callback. The callbacks run in order on a separate goroutine, so one that blocks cannot delay the lock's release
// or loss.
func (l *Lock) callBack(callback func()) {
	l.callbacks = append(l.callbacks, callback)
	if len(l.callbacks) > callbacksMax {
		popFirst(&l.callbacks)
	}
	if l.callingBack {
		return
	}
	l.callingBack = true
	go func() {
		for next := l.nextCallback(); next != nil; next = l.nextCallback() {
			next()
		}
	}()
}

func (l *Lock) nextCallback() func() {
	l.hold.client.mu.Lock()
	defer l.hold.client.mu.Unlock()
	if len(l.callbacks) == 0 {
		l.callingBack = false
		return nil
	}
	return popFirst(&l.callbacks)
}
