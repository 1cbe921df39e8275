// Runs code under a lock, using generated gRPC stubs. docs/guides/stubs.md explains the recipe.
//
// Copy this file into your application, adjust its package name and the import path of v1, and call withLock.
package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "example/generated/ticketlock/v1"
)

const ttl = 60 * time.Second // Well above the longest step. A crash blocks the key for this long.

var errLost = errors.New("the lock was lost")

// A notAcquiredError means that the work has not started, so the call is safe to retry.
type notAcquiredError struct{ cause error }

func (e notAcquiredError) Error() string { return "not acquired: " + e.cause.Error() }
func (e notAcquiredError) Unwrap() error { return e.cause }

// A refusedError means that the server has ended the request, so there is nothing to withdraw.
type refusedError struct{ reason v1.RefusedReason }

func (e refusedError) Error() string { return e.reason.String() }

// A renewFunc restarts the lease. It returns an operator's request to release the lock, or nil if there is none.
type renewFunc func() (*v1.RevokeRequested, error)

// withLock waits for the lock until ctx is done, or for 90 s if ctx has no deadline, and then calls work.
// It is safe for concurrent use. work must call renew between its steps, and should stop if that returns a request.
// Waiters see lockMetadata, such as a traceparent. It can be nil.
func withLock(ctx context.Context, key string, lockMetadata map[string]string, work func(token uint64, renew renewFunc) error) (err error) {
	host, _ := os.Hostname()
	request := &v1.LockRequest{
		Key:          key,
		Owner:        fmt.Sprintf("%s:%d", host, os.Getpid()),
		RequestId:    newID(),                             // Acquisitions that share an ID all get the same lock.
		OnDisconnect: v1.OnDisconnect_ON_DISCONNECT_GRACE, // A resend keeps the queue position.
		ClientRenews: true,                                // A held lock lasts until its lease expires.
		Ttl:          durationpb.New(ttl),
		Metadata:     lockMetadata,
	}
	token, err := acquire(ctx, request)
	if err != nil {
		if _, isRefused := errors.AsType[refusedError](err); !isRefused {
			withdraw(&v1.UnlockRequest{Key: key, Owner: request.Owner, RequestId: request.RequestId})
		}
		return notAcquiredError{err}
	}

	defer func() {
		// With these fields, a retry gets RELEASED only if this unlock released the lock.
		result, unlockErr := unlock(&v1.UnlockRequest{Key: key, FencingToken: token, UnlockId: newID()})
		if err == nil {
			err = unlockErr
		}
		if err == nil && result != v1.UnlockResult_UNLOCK_RESULT_RELEASED {
			err = errLost
		}
	}()
	return work(token, func() (*v1.RevokeRequested, error) { return renew(context.Background(), key, token) })
}

// acquire resends the request until it is granted, and returns the fencing token.
func acquire(ctx context.Context, request *v1.LockRequest) (token uint64, err error) {
	started := time.Now()
	deadline, hasDeadline := ctx.Deadline()
	if !hasDeadline {
		deadline = started.Add(90 * time.Second)
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	var blocker string
	for token == 0 && err == nil {
		err = call(ctx, func(ctx context.Context, locks v1.LockServiceClient) (err error) {
			request.WaitTimeout = durationpb.New(0)
			if left := time.Until(deadline) - 100*time.Millisecond; left > 0 {
				request.WaitTimeout = durationpb.New(left)
			}
			token, err = awaitGrant(ctx, locks, request, &blocker)
			return err
		})
	}
	if err != nil && err != errLost && blocker != "" {
		return 0, fmt.Errorf("%w (%s)", err, blocker)
	}
	if age := time.Since(started); err == nil && (age >= time.Second || age >= ttl/10) {
		_, err = renew(ctx, request.Key, token) // A late grant may be stale.
	}
	return token, err
}

// awaitGrant returns the fencing token, or 0 if the stream ends while the request is queued. It updates blocker.
func awaitGrant(ctx context.Context, locks v1.LockServiceClient, request *v1.LockRequest, blocker *string) (uint64, error) {
	stream, err := locks.Lock(ctx, request)
	if err != nil {
		return 0, err
	}
	for isQueued := false; ; isQueued = true {
		event, err := stream.Recv()
		switch {
		case err == io.EOF, err != nil && isQueued:
			return 0, nil
		case err != nil:
			return 0, err
		case event.GetGranted() != nil:
			return event.GetGranted().FencingToken, nil
		case event.GetQueued().GetHolder() != nil:
			*blocker = describeHolder(event.GetQueued().Holder)
		case event.GetRefused() != nil:
			*blocker = cmp.Or(describe(event.GetRefused().Obstacle), *blocker)
			return 0, refusedError{event.GetRefused().Reason}
		case event.GetLost() != nil:
			return 0, errLost
		}
	}
}

// describe says what blocks a request. The server hides owners from clients that may not inspect the key.
func describe(obstacle *v1.Obstacle) string {
	switch kind := obstacle.GetKind().(type) {
	case *v1.Obstacle_Holder:
		return describeHolder(kind.Holder)
	case *v1.Obstacle_Waiter:
		return "queued behind " + cmp.Or(kind.Waiter.Owner, "another client")
	case *v1.Obstacle_LockDelayLeft:
		return "blocked by an earlier lock's lock_delay or min_hold"
	case *v1.Obstacle_Operator:
		return kind.Operator.By + ": " + kind.Operator.Message
	default:
		return ""
	}
}

var traceparentPattern = regexp.MustCompile(`^[0-9a-f-]+$`)

func describeHolder(holder *v1.Holder) string {
	text := fmt.Sprintf("held by %s with fencing token %d", cmp.Or(holder.Owner, "another client"), holder.FencingToken)
	if trace := holder.Metadata["traceparent"]; traceparentPattern.MatchString(trace) {
		text += "; traceparent=" + trace
	}
	return text
}

func renew(ctx context.Context, key string, token uint64) (revoke *v1.RevokeRequested, err error) {
	request := &v1.RenewRequest{Items: []*v1.RenewItem{{Key: key, FencingToken: token}}}
	err = call(ctx, func(ctx context.Context, locks v1.LockServiceClient) error {
		response, err := locks.Renew(ctx, request)
		if err != nil {
			return err
		}
		if response.Results[0].Status != v1.RenewStatus_RENEW_STATUS_RENEWED {
			return errLost
		}
		revoke = response.Results[0].RevokeRequested
		return nil
	})
	return revoke, err
}

// unlock ignores the caller's context: once that is done, the call would fail and leave the key blocked.
func unlock(request *v1.UnlockRequest) (result v1.UnlockResult, err error) {
	err = call(context.Background(), func(ctx context.Context, locks v1.LockServiceClient) error {
		response, err := locks.Unlock(ctx, request)
		result = response.GetResult()
		return err
	})
	return result, err
}

// withdraw cancels a request that may be queued, granted or still on its way. After 250 ms, it continues in the background.
func withdraw(request *v1.UnlockRequest) {
	waiting, done := context.WithTimeout(context.Background(), 250*time.Millisecond)
	go func() {
		defer done()
		// On a busy server, Unlock can overtake the request by seconds.
		for _, pause := range []time.Duration{0, 100 * time.Millisecond, 4 * time.Second} {
			time.Sleep(pause)
			if result, _ := unlock(request); result != v1.UnlockResult_UNLOCK_RESULT_NOT_FOUND {
				return
			}
		}
	}()
	<-waiting.Done()
}

// call tries the servers in turn until ctx is done, but for at most 35 s.
func call(ctx context.Context, send func(context.Context, v1.LockServiceClient) error) error {
	ctx, err := withAccessToken(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 35*time.Second)
	defer cancel()
	for {
		connection, err := borrow()
		if err != nil {
			return err
		}
		sent := time.Now()
		attempt, cancel := context.WithTimeout(ctx, 4*time.Second)
		err = send(attempt, v1.NewLockServiceClient(connection))
		cancel()
		connection.calls.Add(-1)
		if err == nil || !isTemporary(err) {
			return err
		}

		took := time.Since(sent)
		select {
		case <-ctx.Done():
			// Spares the next call a silent server. A shorter attempt proves nothing.
			if took >= 500*time.Millisecond {
				moveOn(connection, err)
			}
			return fmt.Errorf("%w: %s: %v", ctx.Err(), connection.Target(), err)
		case <-time.After(200 * time.Millisecond):
			moveOn(connection, err)
		}
	}
}

func isTemporary(err error) bool {
	failure, isFromGRPC := status.FromError(err)
	switch failure.Code() {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Aborted:
		return true
	default:
		// The details have the reason. An error without one comes from the network or a proxy.
		return isFromGRPC && len(failure.Details()) == 0
	}
}

type sharedConnection struct {
	*grpc.ClientConn
	calls      atomic.Int32
	isReplaced bool
}

var (
	mutex       sync.Mutex
	failovers   int                 // Selects the current endpoint.
	connections []*sharedConnection // All lead to that endpoint.
)

func borrow() (*sharedConnection, error) {
	mutex.Lock()
	defer mutex.Unlock()
	for _, connection := range connections {
		// Proxies allow as few as 100 calls per connection. More would block Unlock.
		if connection.calls.Load() < 50 {
			connection.calls.Add(1)
			return connection, nil
		}
	}

	endpoints := strings.Split(variable("TICKETLOCK_ENDPOINT"), ",")
	channel, err := connect(strings.Trim(endpoints[failovers%len(endpoints)], " /"))
	if err != nil {
		return nil, err
	}
	connection := &sharedConnection{ClientConn: channel}
	connection.calls.Add(1)
	connections = append(connections, connection)
	return connection, nil
}

// moveOn switches to the next endpoint, unless another goroutine already has.
func moveOn(failed *sharedConnection, err error) {
	mutex.Lock()
	defer mutex.Unlock()
	if failed.isReplaced {
		return
	}
	log.Printf("%s: %v", failed.Target(), err)
	for _, connection := range connections {
		connection.isReplaced = true
		channel := connection.ClientConn
		time.AfterFunc(5*time.Second, func() { channel.Close() }) // Its calls have ended by then.
	}
	connections = nil
	failovers++
}

func connect(endpoint string) (_ *grpc.ClientConn, err error) {
	transport := insecure.NewCredentials()
	if strings.HasPrefix(endpoint, "https://") {
		transport = credentials.NewTLS(nil)
		if ca := variable("TICKETLOCK_CA"); ca != "" {
			if transport, err = credentials.NewClientTLSFromFile(ca, ""); err != nil {
				return nil, err
			}
		}
	}
	address := strings.NewReplacer("https://", "", "http://", "").Replace(endpoint)
	if address == "" {
		address = "127.0.0.1:8476"
	}
	return grpc.NewClient(address, grpc.WithTransportCredentials(transport))
}

// withAccessToken replaces any outgoing metadata of ctx, which is meant for other services.
func withAccessToken(ctx context.Context) (context.Context, error) {
	secret := variable("TICKETLOCK_TOKEN")
	if file := variable("TICKETLOCK_TOKEN_FILE"); file != "" {
		content, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		secret = strings.Trim(string(content), "\uFEFF \t\r\n")
	}
	headers := metadata.MD{}
	if secret != "" {
		headers.Set("authorization", "Bearer "+secret)
	}
	return metadata.NewOutgoingContext(ctx, headers), nil
}

func variable(name string) string {
	return strings.TrimSpace(os.Getenv(name))
}

func newID() []byte {
	id := make([]byte, 16)
	if _, err := rand.Read(id); err != nil {
		panic(err)
	}
	return id
}
