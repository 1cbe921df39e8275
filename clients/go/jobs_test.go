//go:build linux

// Goal: a job only counts as done once its holder has reported a success and the server has acknowledged it.

package ticketlock

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "ticketlock/v1"
)

func once(id string) LockOptions         { return LockOptions{Once: &id} }
func sequence(number uint64) LockOptions { return LockOptions{Sequence: &number} }

func TestJobRunsUntilItSucceeds(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	check(t, must(client.Lock(background, "k", once("monday"))).Unlock(), nil)
	check(t, must(must(client.Lock(background, "k", once("monday"))).Release()), true)
	lock := must(client.TryLock(background, "k", once("monday")))
	busy := errorOf(other.TryLock(background, "k", once("monday")))
	check(t, []bool{errors.Is(busy, ErrNotAcquired), errors.Is(busy, ErrAlreadyDone)}, []bool{true, false})

	check(t, []error{lock.UnlockWithOutcome(true, ""), lock.UnlockWithOutcome(true, ""), lock.UnlockWithOutcome(false, "")}, make([]error, 3))
	done := errorOf(other.TryLock(background, "k", once("monday")))
	check(t, []any{reasonOf(done), errors.Is(done, ErrNotAcquired), errors.Is(done, ErrAlreadyDone)}, []any{"ALREADY_DONE", true, true})
}

func TestJobIsRecorded(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	check(t, must(client.Lock(background, "k", LockOptions{})).Unlock(), nil)
	check(t, must(client.Lock(background, "k", LockOptions{RecordRun: true, Shared: true})).UnlockWithOutcome(true, "ran"), nil)
	runs := must(client.call(background, "k", func(ctx context.Context, server pb.LockServiceClient) (any, error) {
		return server.GetHistory(ctx, &pb.GetHistoryRequest{Key: "k", OnlyRuns: true})
	})).(*pb.GetHistoryResponse).Events
	check(t, len(runs), 1)
	check(t, runs[0].Event.Outcome.Note, "ran")
}

func TestJobReportsAnUnconfirmedSuccess(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	awaitSession(client)
	released := must(client.Lock(background, "a", once("monday")))
	unserved := must(client.Lock(background, "b", once("monday")))
	check(t, released.Unlock(), nil)
	check(t, errors.Is(released.UnlockWithOutcome(true, ""), ErrLockLost), true)
	shortenTimeout(client, 5*time.Second)
	server.kill()
	check(t, errors.Is(unserved.UnlockWithOutcome(true, ""), ErrUnavailable), true)
}

func TestJobOptionsAreChecked(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	id := new("monday")
	number := proto.Uint64(0)
	for option, cases := range map[string][]LockOptions{
		"Once":      {once(""), once("a\n"), once("\xff"), once(strings.Repeat("ä", 65)), {Once: id, Shared: true}, {Once: id, Reentrant: true}},
		"Sequence":  {sequence(sequenceMax + 1), {Sequence: number, Capacity: 2}},
		"RecordRun": {{RecordRun: true, Reentrant: true}},
	} {
		for _, options := range cases {
			check(t, strings.Split(errorOf(client.Lock(background, "k", options)).Error(), ": ")[:2], []string{"INVALID_JOB", option})
		}
	}
	lock := must(client.Lock(background, "k", once("monday")))
	check(t, reasonOf(errorOf(client.Lock(lock.Context(), "k", LockOptions{Reentrant: true}))), "MODE_MISMATCH")
}

func TestJobThatReturnsAfterItsCancellationRunsAgain(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	runCancelled := func(key string, options LockOptions, work func(*Lock) error) error {
		ctx, cancel := context.WithCancel(background)
		defer cancel()
		return client.WithLock(ctx, key, options, func(_ context.Context, lock *Lock) error {
			cancel()
			return work(lock)
		})
	}
	returnNil := func(*Lock) error { return nil }

	for key, options := range map[string]LockOptions{"once": once("monday"), "sequence": sequence(7)} {
		checkKinds(t, runCancelled(key, options, returnNil), "CANCELLED", ErrWorkInterrupted, context.Canceled)
		check(t, runCancelled(key, options, func(lock *Lock) error { return lock.UnlockWithOutcome(true, "") }), nil)
	}
	check(t, reasonOf(client.WithLock(background, "once", once("monday"), succeed)), "ALREADY_DONE")
	check(t, runCancelled("plain", LockOptions{}, returnNil), nil)
}

func TestJobThatCancelsItselfByAnUnlockRunsAgain(t *testing.T) {
	t.Parallel()
	client, _ := connect(t)
	err := client.WithLocks(background, []string{"a", "b"}, once("monday"), func(ctx context.Context, locks map[string]*Lock) error {
		check(t, locks["a"].Unlock(), nil)
		receive(ctx.Done())
		return nil
	})
	checkKinds(t, err, "CANCELLED", ErrWorkInterrupted, context.Canceled)
	check(t, client.WithLock(background, "b", once("monday"), succeed), nil)
}

func TestJobCanReportItsSuccessInTheMargin(t *testing.T) {
	t.Parallel()
	client, other := connect(t)
	options := once("monday")
	options.MaxHold = 12 * time.Second
	check(t, client.WithLock(background, "k", options, func(ctx context.Context, lock *Lock) error {
		receive(ctx.Done())
		return lock.UnlockWithOutcome(true, "")
	}), nil)
	check(t, reasonOf(other.WithLock(background, "k", options, succeed)), "ALREADY_DONE")
}
