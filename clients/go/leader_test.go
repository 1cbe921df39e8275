//go:build linux

// Goal: Lead only repeats what a later attempt can cure, and no callback delays its stop signal.

package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"google.golang.org/grpc/codes"
)

func TestLeaderYieldsWhileACallbackBlocks(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	asked := make(chan ReleaseRequest)
	options := LockOptions{OnReleaseRequested: func(request ReleaseRequest) { asked <- request }}
	terms := 0
	check(t, client.Lead(background, "k", options, func(ctx context.Context, _ *Lock) error {
		terms++
		if terms > 1 {
			return nil
		}
		runCommand("revoke", "k", "--within", "10m", "--reason", "update", "--endpoint", server.address)
		receive(ctx.Done())
		return errors.New("the term is over")
	}), nil)
	check(t, terms, 2)
	check(t, receive(asked).Message, "update")
	check(t, warnings.contains("the term is over"), true)
}

func TestLeaderOnlyQueuesAgainIfThatCanHelp(t *testing.T) {
	r := newTestClient(t, ClientOptions{}).newRun(background)
	defer r.stop()
	request := &ticket{}
	for err, want := range map[error]bool{
		unavailable("broken"): true,
		newError(codes.ResourceExhausted, "QUEUE_FULL", "", nil):        true,
		request.notAcquired("REVOKED", ""):                              true,
		request.expired("has ended"):                                    true,
		request.notAcquired("REPLACED", ""):                             false,
		newError(codes.ResourceExhausted, "MESSAGE_TOO_LARGE", "", nil): false,
		newError(codes.PermissionDenied, "PERMISSION_DENIED", "", nil):  false,
		ErrClosed: false,
	} {
		if r.queuesAgain(err) != want {
			t.Errorf("%v: want %t", err, want)
		}
	}
}

func TestLeaderEndsItsPauseWhenTheClientCloses(t *testing.T) {
	client := newTestClient(t, ClientOptions{})
	go client.Close()
	check(t, client.pauseAfter(background, nil, 2*patience), ErrClosed)
}

func TestLeaderLogsARevokeAndNoCancellation(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	results := []error{nil, context.Canceled}
	terms := 0
	check(t, client.Lead(background, "revoked", LockOptions{}, func(ctx context.Context, _ *Lock) error {
		if terms == len(results) {
			return nil
		}
		terms++
		runCommand("revoke", "revoked", "--within", "10m", "--reason", fmt.Sprint("move ", terms), "--endpoint", server.address)
		receive(ctx.Done())
		return results[terms-1]
	}), nil)
	for _, text := range []string{"for revoked queues again after: REVOKED", "asks for the lock: move 1\n", "asks for the lock: move 2\n"} {
		check(t, warnings.contains(text), true)
	}
}
