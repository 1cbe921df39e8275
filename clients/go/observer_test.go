//go:build linux

// Goal: the observer gets one complete sequence of events per request, whatever ends it, and nothing that it does harms a lock.

package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

// journal records a client's observations.
type journal struct {
	mu     sync.Mutex
	events []Observation
}

// observed starts a server, and returns a client with an observer and one named "other" without. then can be nil.
func observed(t *testing.T, then func(context.Context, Observation), flags ...string) (j *journal, client, other *Client) {
	j = &journal{}
	observe := func(ctx context.Context, event Observation) {
		j.mu.Lock()
		j.events = append(j.events, event)
		j.mu.Unlock()
		if then != nil {
			then(ctx, event)
		}
	}
	address := startServer(t, flags...).address
	client = newTestClient(t, ClientOptions{Endpoints: address, Hooks: &Hooks{Observer: observe}})
	return j, client, newTestClient(t, ClientOptions{Endpoints: address, Owner: "other"})
}

// expect checks the events since the last call, each as "KIND KEY RESULT BLOCKER" without its empty parts, and returns them.
func (j *journal) expect(t *testing.T, want ...string) []Observation {
	t.Helper()
	j.mu.Lock()
	defer j.mu.Unlock()
	events := j.events
	j.events = nil
	var got []string
	for _, event := range events {
		got = append(got, strings.Join(strings.Fields(fmt.Sprintln(event.Kind, event.Key, event.Result, event.Blocker.GetOwner())), " "))
	}
	check(t, got, want)
	return events
}

func succeedWithAll(context.Context, map[string]*Lock) error { return nil }

func metadataOf(client *Client, key string) map[string]string {
	return must(client.Get(background, key)).Holders[0].Metadata
}

func TestErrorsNameTheHolder(t *testing.T) {
	t.Parallel()
	_, client, other := observed(t, nil)
	metadata := map[string]string{"trace": "abc", "note": "a\nb\u202e Отчёт", "command": "deploy --password secret"}
	held := must(other.Lock(background, "k", LockOptions{Metadata: metadata}))
	holder := fmt.Sprintf(`: held by other for [\d.]+m?s with fencing token %d \(note=a\\nb\\u202e Отчёт, trace=abc\)$`, held.FencingToken())

	for cause, err := range map[string]error{
		"the lock is not free": errorOf(client.TryLock(background, "k", LockOptions{})),
		"the wait timed out":   client.WithLocks(background, []string{"a", "k"}, LockOptions{WaitTimeout: 50 * time.Millisecond}, succeedWithAll),
	} {
		var details *Error
		if !errors.As(err, &details) || !regexp.MustCompile("^lock k was not acquired: "+cause+holder).MatchString(details.Message) {
			t.Fatal(err)
		}
		check(t, errors.Is(err, ErrNotAcquired), true)
		check(t, details.Holder().Metadata, metadata)
	}
}

func TestOwnTimeoutNamesTheLastKnownHolder(t *testing.T) {
	m := newMachine(t)
	r := m.request("k", LockOptions{WaitTimeout: second})
	call := m.onlyCall()
	check(t, r.waitTimeout().Message, "lock k was not acquired: the wait timed out")

	queued := queuedEvent()
	queued.GetQueued().Holder = &pb.Holder{FencingToken: 7, Held: durationpb.New(2100 * time.Millisecond)}
	m.answer(call, queued)
	m.disconnect()
	m.open("store", 10_000)
	m.answer(m.onlyCall(), queuedEvent())
	const holder = "; while the request was queued, the lock was held by another client for 2.1s with fencing token 7"
	check(t, r.overdueError().Error(), "WAIT_TIMEOUT: lock k was not acquired: the wait timed out"+holder)
}

func TestObserverSeesAWaitAndAHold(t *testing.T) {
	t.Parallel()
	type nameKey struct{}
	j, client, other := observed(t, func(ctx context.Context, _ Observation) {
		if ctx.Value(nameKey{}) != "caller" {
			t.Error("the observer did not get the caller's context")
		}
	})
	const pause = 50 * time.Millisecond
	held := must(other.Lock(background, "k", LockOptions{}))
	w := enqueue(context.WithValue(background, nameKey{}, "caller"), client, "k")
	time.Sleep(pause)
	check(t, held.Unlock(), nil)
	check(t, receive(w.err), nil)
	time.Sleep(pause)
	check(t, w.lock.Unlock(), nil)
	check(t, w.lock.Unlock(), nil)

	events := j.expect(t, "waiting k", "granted k other", "released k UNSPECIFIED")
	check(t, events[1].Waited >= pause && events[2].Waited == events[1].Waited && events[2].Held >= pause, true)
	check(t, []uint64{events[0].FencingToken, events[1].FencingToken, events[2].FencingToken}, []uint64{0, w.lock.token, w.lock.token})
}

func TestObserverSeesEachOutcome(t *testing.T) {
	t.Parallel()
	j, client, _ := observed(t, nil)
	check(t, client.Lead(background, "k", LockOptions{}, succeed), nil)
	j.expect(t, "waiting k", "granted k", "released k SUCCESS")

	func() {
		defer func() { check(t, recover(), any("bug")) }()
		_ = client.WithLock(background, "k", LockOptions{}, func(context.Context, *Lock) error { panic("bug") })
	}()
	j.expect(t, "waiting k", "granted k", "released k FAILURE")

	check(t, client.WithLock(background, "k", LockOptions{}, func(_ context.Context, lock *Lock) error { return lock.Unlock() }), nil)
	j.expect(t, "waiting k", "granted k", "released k UNSPECIFIED")

	lock := must(client.Lock(background, "k", LockOptions{}))
	check(t, must(client.UnlockToken(background, "k", must(lock.Detach()))), true)
	check(t, lock.Unlock(), nil)
	j.expect(t, "waiting k", "granted k")
}

func TestObserverSeesEachRefusal(t *testing.T) {
	t.Parallel()
	j, client, other := observed(t, nil)
	must(other.Lock(background, "k", LockOptions{}))
	check(t, reasonOf(errorOf(client.TryLock(background, "k", LockOptions{}))), "WOULD_WAIT")
	j.expect(t, "waiting k", "refused k WOULD_WAIT other")

	ctx, cancel := context.WithTimeout(background, second)
	defer cancel()
	check(t, client.WithLocks(ctx, []string{"z", "k", "a"}, LockOptions{}, succeedWithAll) == context.DeadlineExceeded, true)
	j.expect(t, "waiting a", "waiting k", "waiting z", "refused a WAIT_TIMEOUT", "refused k WAIT_TIMEOUT other", "refused z WAIT_TIMEOUT")

	ctx, cancel = context.WithCancel(background)
	w := enqueue(ctx, client, "k")
	cancel()
	check(t, receive(w.err), context.Canceled)
	j.expect(t, "waiting k", "refused k CANCELLED other")

	w = enqueue(background, client, "k")
	check(t, client.Close(), nil)
	check(t, receive(w.err), ErrClosed)
	check(t, client.WithLock(background, "k", LockOptions{}, succeed), ErrClosed)
	j.expect(t, "waiting k", "refused k CLOSED other", "waiting k", "refused k CLOSED")
}

func TestObserverSeesALossAtTheUnlock(t *testing.T) {
	t.Parallel()
	j, client, other := observed(t, nil)
	started := time.Now()
	lock := must(client.Lock(background, "k", LockOptions{}))
	must(other.UnlockToken(background, "k", lock.FencingToken()))
	receive(lock.Context().Done())
	heldMax := time.Since(started)
	time.Sleep(50 * time.Millisecond)
	j.expect(t, "waiting k", "granted k")
	check(t, reasonOf(lock.Unlock()), "UNLOCKED")
	check(t, j.expect(t, "lost k UNLOCKED")[0].Held <= heldMax, true)

	lock = must(client.Lock(background, "k", LockOptions{}))
	check(t, client.Close(), nil)
	check(t, lock.Unlock(), ErrClosed)
	j.expect(t, "waiting k", "granted k", "lost k CLOSED")
}

func TestObserverSeesAReenteredLockOnce(t *testing.T) {
	t.Parallel()
	j, client, _ := observed(t, nil)
	outer := must(client.Lock(background, "k", LockOptions{}))
	inner := must(client.Lock(outer.Context(), "k", LockOptions{Reentrant: true}))
	check(t, client.WithLocks(inner.Context(), []string{"a", "k", "z"}, LockOptions{Reentrant: true}, succeedWithAll), nil)
	check(t, outer.Unlock(), nil)
	j.expect(t, "waiting k", "granted k", "waiting a", "waiting z", "granted a", "granted z", "released a SUCCESS", "released z SUCCESS")
	check(t, inner.UnlockWithOutcome(false, ""), nil)
	j.expect(t, "released k FAILURE")
}

func TestObserverMetadataNeverFailsARequest(t *testing.T) {
	t.Parallel()
	values := map[string]string{"fits": "abc", "large": strings.Repeat("x", 100_000), "limit": strings.Repeat("x", 100), "text": "\xff"}
	j, client, other := observed(t, func(_ context.Context, event Observation) {
		event.Metadata["trace"] = values[event.Key]
		event.Metadata["label"] = "observer"
	}, "--metadata-bytes-max", "64")
	options := LockOptions{Metadata: map[string]string{"label": "own"}}
	checkMetadata := func(key string) {
		want := map[string]string{"label": "own"}
		if key == "fits" {
			want["trace"] = "abc"
		}
		check(t, metadataOf(other, key), want)
	}

	for key := range values {
		lock := must(client.Lock(background, key, options))
		checkMetadata(key)
		check(t, lock.Unlock(), nil)
		j.expect(t, "waiting "+key, "granted "+key, "released "+key+" UNSPECIFIED")
	}
	for _, keys := range [][]string{{"fits", "large", "limit", "text"}, {"fits", "limit"}, {"limit", "text"}} {
		check(t, client.WithLocks(background, keys, options, func(context.Context, map[string]*Lock) error {
			for _, key := range keys {
				checkMetadata(key)
			}
			return nil
		}), nil)
	}
	check(t, options.Metadata, map[string]string{"label": "own"})

	options.Metadata["label"] = values["limit"]
	check(t, reasonOf(errorOf(client.Lock(background, "fits", options))), "INVALID_METADATA")
}

func TestObserverThatPanicsIsLogged(t *testing.T) {
	t.Parallel()
	j, client, _ := observed(t, func(context.Context, Observation) { panic("broken exporter") })
	check(t, client.WithLock(background, "k", LockOptions{}, succeed), nil)
	j.expect(t, "waiting k", "granted k", "released k SUCCESS")
	check(t, warnings.contains("later panics are not logged: broken exporter"), true)
}

func TestObserverThatBlocksStopsNoRenewalAndHidesNoLoss(t *testing.T) {
	t.Parallel()
	granted := make(chan uint64)
	resume := make(chan struct{})
	j, client, other := observed(t, func(_ context.Context, event Observation) {
		if event.Kind == Granted {
			granted <- event.FencingToken
			<-resume
		}
	})
	errs := make(chan error)
	go func() { errs <- client.WithLock(background, "k", LockOptions{TTL: 2 * second}, succeed) }()
	token := receive(granted)
	check(t, reasonOf(errorOf(other.Lock(background, "k", LockOptions{WaitTimeout: 3 * second}))), "WAIT_TIMEOUT")

	check(t, must(other.UnlockToken(background, "k", token)), true)
	session := client.connections[client.settings.endpoints][0].session
	check(t, eventually(func() bool {
		client.mu.Lock()
		defer client.mu.Unlock()
		return len(session.tickets) == 0
	}), true)
	close(resume)
	checkKinds(t, receive(errs), "UNLOCKED", ErrLockLost)
	j.expect(t, "waiting k", "granted k", "lost k UNLOCKED")
}
