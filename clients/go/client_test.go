//go:build linux

// Goal: against a real server, the client keeps the locks that it should, and notifies the holder whenever a lock ends.

package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// This test does not run in parallel, so that it sees no goroutines of other clients.
func TestCloseLeavesNoGoroutine(t *testing.T) {
	client, other := connect(t)
	lock := must(client.Lock(background, "k", LockOptions{OnContended: func(uint64) {}}))
	waiter := enqueue(background, client, "k")
	must(other.Get(background, "k"))
	check(t, []error{client.Close(), other.Close(), receive(waiter.err), lock.Err()}, []error{nil, nil, ErrClosed, ErrClosed})
	// gRPC's goroutines exit asynchronously after their socket is closed.
	ended := eventually(func() bool {
		stacks := strings.Join(goroutines(), "")
		return !strings.Contains(stacks, "google.golang.org/grpc") && !strings.Contains(stacks, "ticketlock.(*")
	})
	if !ended {
		t.Fatal(strings.Join(goroutines(), "\n\n"))
	}
}

func TestCloseTellsTheHolderFirst(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	lock := must(client.Lock(background, "k", LockOptions{LockDelay: time.Minute}))
	next := enqueue(background, other, "k")
	closed := make(chan error)
	go func() { closed <- client.Close() }()
	check(t, receive(next.err), nil)
	check(t, []error{lock.Context().Err(), lock.Err(), lock.Unlock()}, []error{context.Canceled, ErrClosed, ErrClosed})
	check(t, must(lock.Release()), false)
	check(t, []error{receive(closed), client.Close()}, []error{nil, nil})
	check(t, errorOf(client.Get(background, "k")), ErrClosed)
	check(t, errorOf(client.Lock(background, "k", LockOptions{})), ErrClosed)
}

func TestCloseWorksInACallback(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	closed := make(chan error, 1)
	holder := must(other.Lock(background, "k", LockOptions{}))
	err := errorOf(client.Lock(background, "k", LockOptions{OnQueued: func(uint64) { closed <- client.Close() }}))
	check(t, []error{err, receive(closed), holder.Unlock()}, []error{ErrClosed, nil, nil})
}

func TestCloseEndsAllCallsIfTheServerHangs(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address, Timeout: math.MaxInt64})
	lock := must(client.Lock(background, "k", LockOptions{}))
	errs := make(chan error)
	server.hang()
	go func() { errs <- lock.Unlock() }()
	go func() { errs <- errorOf(client.Get(background, "k")) }()
	receive(lock.Context().Done())
	check(t, []error{client.Close(), receive(errs), receive(errs)}, []error{ErrUnavailable, ErrClosed, ErrClosed})
}

func TestThousandsOfRequestsAtOnce(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	locks := make([]*Lock, 3000)
	check(t, concurrently(len(locks), func(i int) (err error) {
		locks[i], err = client.Lock(background, strconv.Itoa(i), LockOptions{})
		return err
	}), map[string]int{"ok": len(locks)})
	check(t, concurrently(300, func(i int) error { return errorOf(client.Get(background, locks[i].Key())) }), map[string]int{"ok": 300})
	check(t, concurrently(len(locks), func(i int) error { return locks[i].Unlock() }), map[string]int{"ok": len(locks)})
	check(t, len(client.connections[client.settings.endpoints]), 1)
}

func TestGoroutinesExcludeEachOtherWhileTheyCancel(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	var holders atomic.Int32
	results := concurrently(16, func(number int) error {
		for round := range 20 {
			// Half of the goroutines time out, at a different stage of the request in each round.
			ctx, cancel := context.WithTimeout(background, time.Duration(round)*time.Millisecond+time.Duration(number%2)*eventTimeout)
			lock, err := client.Lock(ctx, "k", LockOptions{TTL: time.Hour})
			cancel()
			if number%2 == 0 && errors.Is(err, context.DeadlineExceeded) {
				continue
			} else if err != nil {
				return err
			} else if holders.Add(1) != 1 || lock.Extend(background, 0) != nil || holders.Add(-1) != 0 {
				return errors.New("the lock is not exclusive")
			} else if err := lock.Unlock(); err != nil {
				return err
			}
		}
		return nil
	})
	check(t, results, map[string]int{"ok": 16})
}

func TestMoreLocksThanASessionCanHave(t *testing.T) {
	t.Parallel()
	client, _ := connect(t, "--locks-per-connection-max", "3")
	results := concurrently(10, func(i int) error { return errorOf(client.Lock(background, strconv.Itoa(i), LockOptions{})) })
	check(t, results, map[string]int{"ok": 10})
	check(t, client.Close(), nil)
}

func TestLargeRequestDoesNotHarmOthers(t *testing.T) {
	t.Parallel()
	client, _ := connect(t, "--request-bytes-max", "2048")
	awaitSession(client)
	lock := must(client.Lock(background, "held", LockOptions{}))
	results := concurrently(101, func(i int) error {
		key := fmt.Sprintf("%100d", i)
		if i == 50 {
			key = strings.Repeat("k", 100_000)
		}
		return errorOf(client.Lock(background, key, LockOptions{}))
	})
	check(t, results, map[string]int{"ok": 100, "MESSAGE_TOO_LARGE": 1})
	check(t, lock.Unlock(), nil)
}

func TestRenewalsLeaveOutDetachedAndManualLocks(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	renewed := must(client.Lock(background, "renewed", LockOptions{TTL: 8 * second}))
	must(must(client.Lock(background, "detached", LockOptions{TTL: 9 * second})).Detach())
	manual := must(client.Lock(background, "manual", LockOptions{TTL: 9 * second, NoAutoRenew: true}))
	for _, key := range []string{"detached", "manual"} {
		must(other.Lock(background, key, LockOptions{WaitTimeout: eventTimeout}))
	}
	check(t, manual.IsHeld(), false)
	check(t, reasonOf(manual.Err()), "EXPIRED")
	check(t, renewed.Unlock(), nil)
}

func TestReleaseNoticesAnUnlockBySomebodyElse(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	lock := must(client.Lock(background, "k", LockOptions{}))
	check(t, must(other.UnlockToken(background, "k", lock.FencingToken())), true)
	check(t, must(lock.Release()), false)
	check(t, reasonOf(lock.Err()), "UNLOCKED")
}

func TestStalledWaiterKeepsItsTurn(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	holder := must(other.Lock(background, "k", LockOptions{}))
	// Use a job, because its grant must be acknowledged.
	stalled := enqueueWith(background, client, "k", LockOptions{RecordRun: true})
	enqueue(background, other, "k")
	// Holding the mutex stalls the whole client. The stall outlasts the timeouts for both an acknowledgment and an unresponsive server.
	client.mu.Lock()
	check(t, holder.Unlock(), nil)
	token := must(other.Get(background, "k")).Holders[0].FencingToken
	err := errorOf(other.Lock(background, "k", LockOptions{WaitTimeout: 2500 * time.Millisecond}))
	client.mu.Unlock()
	check(t, reasonOf(err), "WAIT_TIMEOUT")
	check(t, receive(stalled.err), nil)
	check(t, stalled.lock.FencingToken(), token)
}

func TestReentryFollowsTheContext(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	again := LockOptions{Reentrant: true}
	outer := must(client.Lock(background, "k", LockOptions{}))
	between := must(other.Lock(outer.Context(), "other", LockOptions{}))
	inner := must(client.Lock(between.Context(), "k", again))
	check(t, inner.FencingToken(), outer.FencingToken())
	check(t, reasonOf(errorOf(client.TryLock(background, "k", again))), "WOULD_WAIT")
	check(t, reasonOf(errorOf(other.TryLock(outer.Context(), "k", again))), "WOULD_WAIT")
	check(t, reasonOf(errorOf(client.Lock(outer.Context(), "k", LockOptions{Reentrant: true, Capacity: 2}))), "MODE_MISMATCH")
	check(t, strings.Contains(reasonOf(errorOf(inner.Detach())), "other reentrant claims"), true)
	check(t, []bool{must(outer.Release()), must(outer.Release()), outer.IsHeld(), inner.IsHeld()}, []bool{true, false, false, true})
	check(t, reasonOf(errorOf(other.TryLock(background, "k", LockOptions{}))), "WOULD_WAIT")
	check(t, inner.Unlock(), nil)
	check(t, errorOf(other.TryLock(background, "k", LockOptions{})), nil)
}

func TestWriterCanReenterToRead(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	read := LockOptions{Reentrant: true, Shared: true}
	writer := must(client.Lock(background, "k", LockOptions{}))
	reader := must(client.Lock(writer.Context(), "k", read))
	check(t, reader.FencingToken(), writer.FencingToken())
	check(t, writer.Unlock(), nil)
	check(t, reasonOf(errorOf(other.TryLock(background, "k", read))), "WOULD_WAIT")
	check(t, reader.Unlock(), nil)

	reader = must(client.TryLock(background, "k", read))
	check(t, reasonOf(errorOf(client.Lock(reader.Context(), "k", LockOptions{Reentrant: true}))), "MODE_MISMATCH")
	permit := must(client.Lock(background, "semaphore", LockOptions{Capacity: 2}))
	check(t, reasonOf(errorOf(client.Lock(permit.Context(), "semaphore", read))), "MODE_MISMATCH")
}

func TestLossEndsAllEntries(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	outer := must(client.Lock(background, "k", LockOptions{}))
	inner := must(client.Lock(outer.Context(), "k", LockOptions{Reentrant: true}))
	must(other.UnlockToken(background, "k", outer.FencingToken()))
	for _, lock := range []*Lock{inner, outer} {
		receive(lock.Context().Done())
		check(t, errors.Is(lock.Unlock(), ErrLockLost), true)
	}
}

func TestWaitForAnOwnLockIsLogged(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	enqueue(must(client.Lock(background, "own", LockOptions{})).Context(), client, "own")
	must(client.Lock(background, "foreign", LockOptions{}))
	enqueue(background, client, "foreign")
	check(t, []bool{warnings.contains("waiting for lock own,"), warnings.contains("waiting for lock foreign")}, []bool{true, false})
}

func TestErrorsNameTheOption(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	lock := must(client.Lock(background, "held", LockOptions{WaitTimeout: math.MaxInt64, MaxHold: math.MaxInt64}))
	with := func(options LockOptions) error { return errorOf(client.Lock(background, "k", options)) }
	for want, err := range map[string]error{
		"INVALID_WAIT_TIMEOUT: WaitTimeout": with(LockOptions{WaitTimeout: -1}),
		"INVALID_TTL: TTL":                  with(LockOptions{TTL: -1}),
		"INVALID_TTL: ttl":                  with(LockOptions{TTL: 30}),
		"INVALID_MIN_HOLD: MinHold":         with(LockOptions{MinHold: -1}),
		"INVALID_MAX_HOLD: MaxHold":         with(LockOptions{MaxHold: -1}),
		"INVALID_LOCK_DELAY: LockDelay":     with(LockOptions{LockDelay: -1}),
		"INVALID_METADATA: Metadata":        with(LockOptions{Metadata: map[string]string{"a": "\xff"}}),
		"INVALID_PERMITS: unknown pool":     with(LockOptions{Permits: 1}),
		"Shared":                            with(LockOptions{Shared: true, Capacity: 2}),
		"INVALID_KEY: key: \"\\xff":         errorOf(client.Lock(background, "\xff", LockOptions{})),
		"INVALID_KEY: key: \"\\xfe":         errorOf(client.Get(background, "\xfe")),
		"INVALID_TTL: ttl: -1ns":            lock.Extend(background, -1),
		"INVALID_TTL: ttl: -2ns":            errorOf(client.Renew(background, "k", 1, -2)),
		"INVALID_OWNER: Owner":              errorOf(NewClient(ClientOptions{Owner: "\xff"})),
		"Timeout":                           errorOf(NewClient(ClientOptions{Timeout: -1})),
	} {
		if !strings.HasPrefix(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
	check(t, lock.Unlock(), nil)
}
