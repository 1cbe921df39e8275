// Works under a lock, with generated gRPC stubs. docs/guides/stubs.md explains the recipe.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "example/generated/ticketlock/v1"
)

const (
	key = "jobs/daily"
	// Well above the longest step. After a crash, others wait for up to this time.
	ttl = 60 * time.Second
)

func work(step int, token uint64) error {
	fmt.Printf("step %d with token %d\n", step, token)
	time.Sleep(time.Second) // Your work. It may block.
	return nil
}

func variable(name string) string {
	return strings.TrimSpace(os.Getenv(name))
}

// connect uses the variables that `ticketlock join` writes, or else a local server.
func connect() (*grpc.ClientConn, error) {
	endpoint, _, _ := strings.Cut(variable("TICKETLOCK_ENDPOINT"), ",")
	if endpoint == "" {
		endpoint = "http://127.0.0.1:8476"
	}
	transport, err := transportFor(endpoint)
	if err != nil {
		return nil, err
	}
	address := strings.NewReplacer("https://", "", "http://", "", "/", "").Replace(endpoint)

	// Without pings, acquire would wait forever for a server that has gone silent.
	pings := grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second})
	return grpc.NewClient(address, pings, grpc.WithTransportCredentials(transport), grpc.WithPerRPCCredentials(authorization{}))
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

// authorization adds the access token to each call, if there is one.
type authorization struct{}

func (authorization) RequireTransportSecurity() bool { return false }

func (authorization) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	secret := variable("TICKETLOCK_TOKEN")
	if file := variable("TICKETLOCK_TOKEN_FILE"); file != "" {
		content, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		secret = strings.TrimPrefix(string(content), "\uFEFF") // A byte order mark.
	}
	if secret == "" {
		return nil, nil
	}
	return map[string]string{"authorization": "Bearer " + strings.TrimSpace(secret)}, nil
}

// acquire waits for the lock, and returns its fencing token.
func acquire(locks v1.LockServiceClient) (uint64, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := locks.Lock(ctx, &v1.LockRequest{
		Key:          key,
		Owner:        "ann",
		OnDisconnect: v1.OnDisconnect_ON_DISCONNECT_LEASE, // The lock outlives the stream.
		Ttl:          durationpb.New(ttl),
	})
	if err != nil {
		return 0, err
	}

	for {
		message, err := stream.Recv()
		if err != nil {
			return 0, err
		}
		if granted := message.GetGranted(); granted != nil {
			return granted.FencingToken, nil
		}
		if refused := message.GetRefused(); refused != nil {
			return 0, errors.New(refused.Reason.String())
		}
	}
}

// renew confirms that the lock is still held, and starts a new lease.
func renew(locks v1.LockServiceClient, token uint64) error {
	items := []*v1.RenewItem{{Key: key, FencingToken: token}}
	response, err := withRetries(locks.Renew, &v1.RenewRequest{Items: items})
	if err != nil {
		return err
	}
	if response.Results[0].Status != v1.RenewStatus_RENEW_STATUS_RENEWED {
		return errors.New("the lock was lost")
	}
	return nil
}

// withRetries tries a call for 30 s, because the connection can have broken during the work.
func withRetries[In, Out any](call func(context.Context, In, ...grpc.CallOption) (Out, error), request In) (Out, error) {
	deadline := time.Now().Add(30 * time.Second)
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		response, err := call(ctx, request)
		cancel()
		if err == nil || time.Now().After(deadline) {
			return response, err
		}
		time.Sleep(500 * time.Millisecond)
	}
}

func workUnderLock(locks v1.LockServiceClient) (err error) {
	token, err := acquire(locks)
	if err != nil {
		return fmt.Errorf("not acquired: %w", err)
	}
	defer func() {
		_, unlockErr := withRetries(locks.Unlock, &v1.UnlockRequest{Key: key, FencingToken: token})
		if err == nil {
			err = unlockErr
		}
	}()

	// The grant can be old if this process has stalled.
	if err := renew(locks, token); err != nil {
		return err
	}
	for step := 1; step <= 3; step++ {
		if err := work(step, token); err != nil {
			return err
		}
		if err := renew(locks, token); err != nil {
			return err
		}
	}
	return nil
}

func main() {
	connection, err := connect()
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()

	if err := workUnderLock(v1.NewLockServiceClient(connection)); err != nil {
		log.Fatal(err)
	}
}
