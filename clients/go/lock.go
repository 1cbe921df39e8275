package ticketlock

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "ticketlock/v1"
)

// The maximum time for the release of a request to which no server has ever responded. Probably none knows it.
const unknownRequestTimeout = time.Second

// Lock is a lock that this client holds. It is renewed until it is released or lost. Goroutines can share it.
type Lock struct {
	client  *Client
	request *pb.LockRequest
	options LockOptions
	// Closed after the first renewal, because only its response tells for how long the lock is held.
	confirmed chan struct{}
	// The first context ends with the renewals, and the second one when nothing more has to be sent.
	held, running context.Context
	stop, finish  context.CancelFunc
	// Locked from the start of a stream until its first response.
	opening sync.Mutex
	// The number of attempts that the server has refused with a delay. They have changed nothing. Protected by opening.
	refusals uint64
	// True if a server has responded to the request.
	isKnown atomic.Bool
	grant   atomic.Pointer[pb.Granted]

	mutex sync.Mutex
	lease lease
	err   error
}

func newLock(client *Client, request *pb.LockRequest, options LockOptions) *Lock {
	l := &Lock{client: client, request: request, options: options, confirmed: make(chan struct{}), lease: newLease(options.TTL)}
	l.held, l.stop = context.WithCancel(context.Background())
	l.running, l.finish = context.WithCancel(context.Background())
	return l
}

// Key returns the name of the lock.
func (l *Lock) Key() string { return l.request.Key }

// FencingToken is higher than all earlier tokens of the key. Send it with each write, so that the resource can refuse older ones.
func (l *Lock) FencingToken() uint64 { return l.grant.Load().GetFencingToken() }

// Slot returns a number from 0 to Capacity - 1 that no other holder of permits has.
func (l *Lock) Slot() uint32 { return l.grant.Load().GetSlot() }

// Context ends when the lock is lost, released or detached. Pass it to everything that must stop then.
func (l *Lock) Context() context.Context { return l.held }

// Err returns why the lock has ended, such as ErrLockLost. It is nil while the lock is held, and after Unlock or Detach succeeded.
func (l *Lock) Err() error {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.err
}

// Unlock releases the lock. It returns ErrLockLost if the lock was lost before. After ErrUnavailable, the release continues in
// the background.
func (l *Lock) Unlock() error {
	_, err := l.unlock(nil)
	return err
}

// UnlockWithOutcome is like Unlock, and tells the next holder whether the work was successful.
func (l *Lock) UnlockWithOutcome(success bool, note string) error {
	outcome := &pb.Outcome{Status: pb.OutcomeStatus_OUTCOME_STATUS_FAILURE, Note: strings.ToValidUTF8(note, "?")}
	if success {
		outcome.Status = pb.OutcomeStatus_OUTCOME_STATUS_SUCCESS
	}
	_, err := l.unlock(outcome)
	return err
}

// Release is like Unlock, but returns false and no error if the lock was released or lost before.
func (l *Lock) Release() (bool, error) {
	isFirst, err := l.unlock(nil)
	if errors.Is(err, ErrLockLost) || !isFirst && errors.Is(err, ErrClosed) {
		return false, nil
	}
	return isFirst && err == nil, err
}

// Detach leaves the lock to its lease. It returns the fencing token, with which any client can call Renew and UnlockToken.
func (l *Lock) Detach() (uint64, error) {
	if !l.IsHeld() || !l.end(nil, nil) {
		return 0, l.notHeld()
	}
	return l.FencingToken(), nil
}

func (l *Lock) unlock(outcome *pb.Outcome) (isFirst bool, err error) {
	wasHeld := l.IsHeld()
	isFirst = l.end(nil, func() {
		err := l.release(outcome, wasHeld)
		l.mutex.Lock()
		defer l.mutex.Unlock()
		l.err = err
	})
	if l.Err() == nil && pause(l.running, l.client.timeout) {
		problem := "no server has confirmed the release of " + l.Key() + "; the client tries until it is closed"
		return isFirst, &Error{Reason: "UNAVAILABLE", Message: problem, kind: ErrUnavailable}
	}
	return isFirst, l.Err()
}

// leave releases the lock or leaves the queue in the background. After an error, the lock ends with its lease.
func (l *Lock) leave(cause error) {
	l.end(cause, func() {
		l.opening.Lock()
		mayBeKnown := l.request.Attach.Number > l.refusals
		l.opening.Unlock()
		if mayBeKnown {
			l.sendUnlock(nil, false)
		}
	})
}

// end stops the renewals, and runs tellServer in the background. Only the first call has an effect, and returns true.
func (l *Lock) end(err error, tellServer func()) bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.held.Err() != nil {
		return false
	}
	l.err = err
	l.stop()
	go func() {
		if tellServer != nil {
			tellServer()
		}
		l.finish()
		l.client.forget(l)
	}()
	return true
}

func (l *Lock) release(outcome *pb.Outcome, wasHeld bool) error {
	response, err := l.sendUnlock(outcome, false)
	if err != nil && outcome != nil {
		// The lock must not stay held because of a note that is too long.
		l.sendUnlock(nil, false)
	}
	switch {
	case err != nil || response.Result == pb.UnlockResult_UNLOCK_RESULT_RELEASED:
		return err
	case response.EndedBy != pb.LostReason_LOST_REASON_UNSPECIFIED:
		return l.lost(withoutPrefix(response.EndedBy), "was lost")
	case response.Result == pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED && wasHeld:
		// The response to an earlier attempt was lost.
		return nil
	}
	return l.lost("EXPIRED", "was lost")
}

func (l *Lock) sendUnlock(outcome *pb.Outcome, abandoned bool) (*pb.UnlockResponse, error) {
	// Order: an unlock that overtakes its request has no effect.
	l.opening.Lock()
	defer l.opening.Unlock()
	end := never
	if !l.isKnown.Load() {
		end = now() + unknownRequestTimeout
	}
	return l.client.sendUnlock(l.client.open, &pb.UnlockRequest{
		Key:          l.Key(),
		Owner:        l.request.Owner,
		RequestId:    l.request.RequestId,
		FencingToken: l.FencingToken(),
		Outcome:      outcome,
		Abandoned:    abandoned,
	}, end)
}

func (l *Lock) notHeld() error {
	if err := l.Err(); err != nil {
		return err
	}
	return l.lost("EXPIRED", "has ended")
}

func (l *Lock) lost(reason, problem string) error {
	return &Error{Reason: reason, Message: "the lock " + l.Key() + " " + problem, kind: ErrLockLost}
}
