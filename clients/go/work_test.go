//go:build linux

// Goal: WithLock follows Go's conventions for contexts, errors and panics, and never releases a lock before its callback has finished.

package ticketlock

import (
	"context"
	"errors"
	"io/fs"
	"runtime"
	"strings"
	"testing"
	"time"
)

func succeed(context.Context, *Lock) error { return nil }

// checkKinds checks the error's reason and exactly which sentinel errors it matches. want must be in the order of the list below.
func checkKinds(t *testing.T, err error, reason string, want ...error) {
	t.Helper()
	var got []error
	for _, kind := range []error{
		ErrWorkInterrupted, ErrWorkUnconfirmed, ErrNotAcquired, ErrAlreadyDone, ErrUnavailable, ErrLockLost, ErrClosed, context.Canceled,
	} {
		if errors.Is(err, kind) {
			got = append(got, kind)
		}
	}
	check(t, reasonOf(err), reason)
	check(t, got, want)
}

func isTaken(client *Client, key string) bool {
	return len(must(client.Get(background, key)).GetHolders()) > 0
}

func TestWorkEndsWithItsCallerAndKeepsItsError(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	type trace struct{}
	caller, cancel := context.WithCancel(context.WithValue(background, trace{}, "span"))
	defer cancel()
	own := &fs.PathError{Err: fs.ErrNotExist}
	check(t, client.WithLock(caller, "k", LockOptions{}, func(context.Context, *Lock) error { return own }) == own, true)

	err := client.WithLock(caller, "k", LockOptions{}, func(ctx context.Context, lock *Lock) error {
		check(t, ctx.Value(trace{}), any("span"))
		cancel()
		receive(ctx.Done())
		receive(lock.Context().Done())
		check(t, lock.Extend(background, 0), nil)
		check(t, isTaken(other, "k"), true)
		return own
	})
	checkKinds(t, err, "CANCELLED", ErrWorkInterrupted, context.Canceled)
	var found *fs.PathError
	check(t, errors.Is(err, own) && errors.As(err, &found), true)
	check(t, client.WithLock(caller, "k", LockOptions{}, succeed), context.Canceled)
}

func TestWorkThatPanicsOrExitsIsAFailure(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	for want, leave := range map[any]func(){"broken": func() { panic("broken") }, nil: runtime.Goexit} {
		recovered := make(chan any)
		go func(leave func()) {
			defer func() { recovered <- recover() }()
			_ = client.WithLock(background, "k", once("today"), func(context.Context, *Lock) error {
				leave()
				return nil
			})
		}(leave)
		check(t, receive(recovered), want)
		check(t, must(other.TryLock(background, "k", once("today"))).Unlock(), nil)
	}
}

func TestWorkCannotReenterItsLostLock(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	err := client.WithLock(background, "k", LockOptions{}, func(ctx context.Context, lock *Lock) error {
		must(other.UnlockToken(background, "k", lock.FencingToken()))
		receive(ctx.Done())
		again := LockOptions{Reentrant: true}
		checkKinds(t, client.WithLock(ctx, "k", again, succeed), "UNLOCKED", ErrLockLost)
		checkKinds(t, client.WithLocks(ctx, []string{"a", "k"}, again, nil), "UNLOCKED", ErrLockLost)
		checkKinds(t, client.Lead(context.WithoutCancel(ctx), "k", again, succeed), "UNLOCKED", ErrLockLost)
		check(t, errors.Is(client.WithLock(context.WithoutCancel(ctx), "k", again, succeed), ErrLockLost), true)
		return nil
	})
	checkKinds(t, err, "UNLOCKED", ErrWorkInterrupted, ErrLockLost)
}

func TestWorkMayUnlockByItself(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	unlock := func(_ context.Context, lock *Lock) error { return lock.Unlock() }
	report := func(_ context.Context, lock *Lock) error { return lock.UnlockWithOutcome(true, "note") }
	check(t, client.WithLock(background, "k", LockOptions{}, unlock), nil)
	checkKinds(t, client.WithLock(background, "k", once("today"), unlock), "UNCONFIRMED", ErrWorkUnconfirmed)
	check(t, client.WithLock(background, "k", once("today"), report), nil)
}

func TestWorkKeepsAReenteredLockDuringClose(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	outer := must(client.Lock(background, "k", LockOptions{}))
	closed := make(chan error)
	err := client.WithLock(outer.Context(), "k", LockOptions{Reentrant: true}, func(ctx context.Context, _ *Lock) error {
		go func() { closed <- client.Close() }()
		receive(ctx.Done())
		check(t, outer.Unlock(), ErrClosed)
		check(t, isTaken(other, "k"), true)
		return ctx.Err()
	})
	checkKinds(t, err, "CLOSED", ErrWorkInterrupted, ErrClosed, context.Canceled)
	check(t, receive(closed), nil)
	check(t, isTaken(other, "k"), false)
}

func TestWorkThatClosesItsClientLeavesTheLockToItsLease(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	err := client.WithLock(background, "k", LockOptions{}, func(_ context.Context, lock *Lock) error {
		checkKinds(t, client.Close(), "CLOSED", ErrWorkInterrupted)
		check(t, lock.IsHeld(), false)
		return nil
	})
	checkKinds(t, err, "CLOSED", ErrWorkInterrupted, ErrClosed)
	check(t, isTaken(other, "k"), true)
}

func TestWorkNeverOverlapsWhileCallersCancel(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	running := make(chan struct{}, 1)
	results := concurrently(200, func(number int) error {
		ctx, cancel := context.WithTimeout(background, time.Duration(number)*time.Millisecond)
		defer cancel()
		hasBegun := false
		err := client.WithLock(ctx, "k", LockOptions{TTL: time.Hour}, func(ctx context.Context, _ *Lock) error {
			hasBegun = true
			select {
			case running <- struct{}{}:
			default:
				panic("the work overlaps")
			}
			<-ctx.Done()
			<-running
			return ctx.Err()
		})
		if hasBegun != errors.Is(err, ErrWorkInterrupted) {
			return errors.New("the result has the wrong state")
		}
		return nil
	})
	check(t, results, map[string]int{"ok": 200})
	check(t, client.WithLock(background, "k", LockOptions{WaitTimeout: eventTimeout}, succeed), nil)
}

func TestWorkNamesTheKeyThatTheServerRejects(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	err := client.WithLocks(background, []string{"a", strings.Repeat("b", 2000)}, LockOptions{}, nil)
	checkKinds(t, err, "INVALID_KEY")
	check(t, strings.Contains(err.Error(), `for key "bbb`), true)
}

// loseEarly gives up the lock, as the timer does when no renewal is confirmed.
func loseEarly(lock *Lock) {
	h := lock.hold
	h.client.mu.Lock()
	defer h.client.mu.Unlock()
	h.connection.session.giveUp(&h.ticket, now())
}

func TestWorkFreesItsLostLockAfterTheLastEntry(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	// The server handles this request after all of the client's earlier calls.
	isFree := func() bool {
		return client.WithLock(background, "k", LockOptions{WaitTimeout: time.Nanosecond}, succeed) == nil
	}
	var reentry *Lock
	err := client.WithLock(background, "k", LockOptions{TTL: time.Hour}, func(ctx context.Context, lock *Lock) error {
		reentry = must(client.Lock(ctx, "k", LockOptions{Reentrant: true}))
		loseEarly(lock)
		return nil
	})
	checkKinds(t, err, "EXPIRED", ErrWorkInterrupted, ErrLockLost)
	check(t, isFree(), false)
	checkKinds(t, reentry.Unlock(), "EXPIRED", ErrLockLost)

	err = client.WithLock(background, "k", LockOptions{TTL: time.Hour, WaitTimeout: eventTimeout}, func(_ context.Context, lock *Lock) error {
		loseEarly(lock)
		checkKinds(t, lock.Unlock(), "EXPIRED", ErrLockLost)
		check(t, isFree(), false)
		return nil
	})
	checkKinds(t, err, "EXPIRED", ErrWorkInterrupted, ErrLockLost)
	check(t, client.WithLock(background, "k", LockOptions{WaitTimeout: eventTimeout}, succeed), nil)
}

func TestWorkLogsWhyANestedCallIsRejected(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	const warning = " was not acquired: the enclosing callback was cancelled"
	for key, isLost := range map[string]bool{"after-loss": true, "after-cancellation": false} {
		caller, cancel := context.WithCancel(background)
		_ = client.WithLock(caller, "outer", LockOptions{}, func(ctx context.Context, outer *Lock) error {
			return other.WithLock(ctx, "middle", LockOptions{}, func(ctx context.Context, _ *Lock) error {
				if !isLost {
					cancel()
				}
				must(other.UnlockToken(background, "outer", outer.FencingToken()))
				receive(outer.ownContext().Done())
				receive(ctx.Done())
				check(t, client.WithLock(ctx, key, LockOptions{}, succeed) == context.Canceled, true)
				return nil
			})
		})
		cancel()
		check(t, warnings.contains(key+warning), isLost)
	}
}
