//go:build linux

// Goal: WithLocks only chains eligible keys, and never leaks a lock, no matter when it is interrupted.

package ticketlock

import (
	"context"
	"fmt"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

func numberedKeys(count int) []string {
	keys := make([]string, count)
	for i := range keys {
		keys[i] = fmt.Sprintf("%03d", i)
	}
	return keys
}

func TestWithLocksOnlyChainsPlainRequests(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	outer := must(client.Lock(background, "003", LockOptions{}))
	session := outer.hold.connection.session
	// Returns the length of the first chain. The chain is cancelled immediately, and has left the session by the time this returns.
	length := func(keys []string, options LockOptions) int {
		r := client.newRun(outer.Context())
		options.WaitTimeout = never
		request := newLockRequest(r.caller, options)
		ch, locks := r.startChain(keys, &request)
		r.cancel()
		if ch != nil {
			_ = r.finishChain(ch, locks, &request)
			r.abandon()
		}
		awaitUnlocksOf(t, client)
		return len(locks)
	}
	change := func(apply func()) {
		client.mu.Lock()
		defer client.mu.Unlock()
		apply()
	}

	keys := numberedKeys(10)
	check(t, length(keys, LockOptions{}), 10)
	check(t, length(keys, LockOptions{Reentrant: true}), 3)
	for _, options := range []LockOptions{{RecordRun: true}, {Newest: true}, {MinHold: second}, {LockDelay: second}} {
		check(t, length(keys, options), 0)
	}

	change(func() { client.routes["008"] = "another partition" })
	check(t, length(keys, LockOptions{}), 8)
	change(func() { session.ticketsMax = 7 })
	check(t, length(keys, LockOptions{}), 6)
	change(func() { session.outbox.batchBytes = 200 })
	check(t, length(keys, LockOptions{}), 2)
}

func awaitUnlocksOf(t *testing.T, client *Client) {
	t.Helper()
	check(t, eventually(func() bool {
		client.mu.Lock()
		defer client.mu.Unlock()
		return !client.hasUnlocks()
	}), true)
}

func TestWithLocksLeavesNothingAfterACancellationAtAnyMoment(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	awaitSession(client)
	keys := numberedKeys(6)
	var working, overlaps atomic.Int32
	work := func(context.Context, map[string]*Lock) error {
		overlaps.Add(working.Add(1) - 1)
		working.Add(-1)
		return nil
	}

	results := concurrently(4, func(number int) error {
		for round := range 50 {
			ctx, cancel := context.WithTimeout(background, time.Duration(round*round)*5*time.Microsecond)
			err := client.WithLocks(ctx, keys[number:], LockOptions{TTL: time.Hour}, work)
			cancel()
			if err != nil && err != context.DeadlineExceeded {
				return err
			}
		}
		return nil
	})
	check(t, results, map[string]int{"ok": 4})
	check(t, overlaps.Load(), 0)

	awaitUnlocksOf(t, client)
	awaitSession(other)
	check(t, other.WithLocks(background, keys, LockOptions{WaitTimeout: time.Nanosecond}, work), nil)
}

func TestWithLocksWaitsBrieflyForTheCancellationOfAChain(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	awaitSession(client)
	server.hang()
	ctx, cancel := context.WithCancel(background)
	result := make(chan error, 1)
	go func() { result <- client.WithLocks(ctx, numberedKeys(3), LockOptions{}, nil) }()
	check(t, eventually(func() bool {
		client.mu.Lock()
		defer client.mu.Unlock()
		return len(client.connectionFor("", false).session.attached) == 3
	}), true)

	cancelled := time.Now()
	cancel()
	check(t, receive(result), context.Canceled)
	check(t, time.Since(cancelled) >= shortUnlockTimeout, true)
	must(0, server.Process.Signal(syscall.SIGCONT))
}
