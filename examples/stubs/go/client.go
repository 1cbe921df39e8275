// Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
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

const (
	key   = "jobs/daily"
	owner = "ann"
	// Well above the longest step. After a crash, others wait for up to this time.
	ttl = 60 * time.Second
)

// The first one is the server to ask next.
var endpoints = readEndpoints()

var (
	isStopping atomic.Bool
	errStopped = errors.New("stopped by a signal")
)

// A call uses the stubs once. Its context has the access token and the deadline.
type call func(ctx context.Context, locks v1.LockServiceClient) error

func work(step int, token uint64) error {
	fmt.Printf("step %d with token %d\n", step, token)
	time.Sleep(time.Second) // Your work. It may block.
	return nil
}

// handleSignals lets the present step end after a signal, because the lock must outlast the work.
func handleSignals() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM, os.Interrupt)
	go func() {
		<-signals
		isStopping.Store(true)
		signal.Reset(os.Interrupt) // A second Ctrl-C ends the program.
	}()
}

// variable returns one of the variables that `ticketlock join` writes.
func variable(name string) string {
	return strings.TrimSpace(os.Getenv(name))
}

func readEndpoints() []string {
	list := variable("TICKETLOCK_ENDPOINT")
	if list == "" {
		list = "http://127.0.0.1:8476"
	}
	return strings.Split(list, ",")
}

func connect(endpoint string) (*grpc.ClientConn, error) {
	endpoint = strings.Trim(endpoint, " /")
	transport, err := transportFor(endpoint)
	if err != nil {
		return nil, err
	}
	address := strings.NewReplacer("https://", "", "http://", "").Replace(endpoint)
	return grpc.NewClient(address, grpc.WithTransportCredentials(transport))
}

func transportFor(endpoint string) (credentials.TransportCredentials, error) {
	if !strings.HasPrefix(endpoint, "https://") {
		return insecure.NewCredentials(), nil
	}
	if ca := variable("TICKETLOCK_CA"); ca != "" {
		return credentials.NewClientTLSFromFile(ca, "")
	}
	return credentials.NewTLS(nil), nil
}

// authorized returns a context with the access token, if there is one.
func authorized() (context.Context, error) {
	secret := variable("TICKETLOCK_TOKEN")
	if file := variable("TICKETLOCK_TOKEN_FILE"); file != "" {
		content, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		secret = strings.TrimPrefix(string(content), "\uFEFF") // A byte order mark.
	}

	ctx := context.Background()
	if secret == "" {
		return ctx, nil
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+strings.TrimSpace(secret)), nil
}

// withRetries tries one server after the other for 30 s, and begins with the last good one.
func withRetries(send call) error {
	giveUpAt := time.Now().Add(30 * time.Second)
	for {
		err := attempt(endpoints[0], send)
		if err == nil || isFinal(err) || time.Now().After(giveUpAt) {
			return err
		}
		log.Printf("%s: %v", endpoints[0], err)
		endpoints = append(endpoints[1:], endpoints[0])
		time.Sleep(500 * time.Millisecond)
	}
}

// attempt makes a call on a new connection, with a deadline for both.
func attempt(endpoint string, send call) error {
	ctx, err := authorized()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()

	connection, err := connect(endpoint)
	if err != nil {
		return err
	}
	defer connection.Close()
	return send(ctx, v1.NewLockServiceClient(connection))
}

// isFinal reports whether no retry can cure an error.
func isFinal(err error) bool {
	failure, isFromGRPC := status.FromError(err)
	if !isFromGRPC {
		return true
	}
	switch failure.Code() {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted:
		return false
	default:
		// The details have the reason. An error without one comes from the network or a proxy.
		return len(failure.Details()) > 0
	}
}

// awaitGrant returns the fencing token, or 0 if the stream ends while the request waits.
func awaitGrant(ctx context.Context, locks v1.LockServiceClient, request *v1.LockRequest) (uint64, error) {
	stream, err := locks.Lock(ctx, request)
	if err != nil {
		return 0, err
	}

	isQueued := false
	for {
		message, err := stream.Recv()
		if err != nil {
			if isQueued || err == io.EOF {
				return 0, nil
			}
			return 0, err
		}
		if granted := message.GetGranted(); granted != nil {
			return granted.FencingToken, nil
		}
		if refused := message.GetRefused(); refused != nil {
			return 0, fmt.Errorf("not acquired: %s", refused.Reason)
		}
		if message.GetLost() != nil {
			return 0, errors.New("the lock was lost")
		}
		isQueued = true
	}
}

// acquire waits for the lock, and returns its fencing token.
func acquire(requestID []byte) (token uint64, err error) {
	request := &v1.LockRequest{
		Key:          key,
		Owner:        owner,
		RequestId:    requestID,                           // A repeated request keeps its place or its lock.
		OnDisconnect: v1.OnDisconnect_ON_DISCONNECT_GRACE, // Both outlive the stream.
		ClientRenews: true,                                // The lock lasts until its lease ends.
		Ttl:          durationpb.New(ttl),
	}
	for token == 0 && err == nil {
		if isStopping.Load() {
			return 0, errStopped
		}
		err = withRetries(func(ctx context.Context, locks v1.LockServiceClient) (err error) {
			token, err = awaitGrant(ctx, locks, request)
			return err
		})
	}
	return token, err
}

// renew confirms that the lock is still held, and starts a new lease.
func renew(token uint64) error {
	request := &v1.RenewRequest{Items: []*v1.RenewItem{{Key: key, FencingToken: token}}}
	return withRetries(func(ctx context.Context, locks v1.LockServiceClient) error {
		response, err := locks.Renew(ctx, request)
		if err != nil {
			return err
		}
		if response.Results[0].Status != v1.RenewStatus_RENEW_STATUS_RENEWED {
			return errors.New("the lock was lost")
		}
		return nil
	})
}

// unlock releases the lock, or cancels the request if it still waits.
func unlock(requestID []byte) error {
	request := &v1.UnlockRequest{Key: key, Owner: owner, RequestId: requestID}
	return withRetries(func(ctx context.Context, locks v1.LockServiceClient) error {
		_, err := locks.Unlock(ctx, request)
		return err
	})
}

func workUnderLock() (err error) {
	requestID := make([]byte, 16)
	if _, err := rand.Read(requestID); err != nil {
		return err
	}
	defer func() {
		unlockErr := unlock(requestID)
		if err == nil {
			err = unlockErr
		}
	}()

	token, err := acquire(requestID)
	if err != nil {
		return err
	}
	// The grant can be old if this process has stalled.
	if err := renew(token); err != nil {
		return err
	}
	for step := 1; step <= 3; step++ {
		if isStopping.Load() {
			return errStopped
		}
		if err := work(step, token); err != nil {
			return err
		}
		if err := renew(token); err != nil {
			return err
		}
	}
	return nil
}

func main() {
	handleSignals()
	if err := workUnderLock(); err != nil {
		log.Fatal(err)
	}
}
