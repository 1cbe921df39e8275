// Runs code under a lock, without failover. docs/guides/stubs.md describes its limits.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	v1 "example/generated/ticketlock/v1"
)

func withLock(ctx context.Context, locks v1.LockServiceClient, key string, work func(token uint64) error) error {
	ctx, closeStream := context.WithCancel(ctx)
	defer closeStream()
	events, err := locks.Lock(ctx, &v1.LockRequest{Key: key, Owner: "worker"})
	var event *v1.LockResponse
	for err == nil && event.GetGranted() == nil {
		event, err = events.Recv()
	}
	if err != nil {
		return fmt.Errorf("the lock was not acquired: %w", err)
	}
	go func() {
		for events.RecvMsg(new(v1.LockResponse)) == nil { // Keeps reading.
		}
	}()

	token := event.GetGranted().FencingToken
	workErr := work(token)
	response, err := locks.Unlock(context.WithoutCancel(ctx), &v1.UnlockRequest{Key: key, FencingToken: token})
	if err == nil && response.Result != v1.UnlockResult_UNLOCK_RESULT_RELEASED {
		err = errors.New("the lock was lost")
	}
	return errors.Join(workErr, err)
}

func main() {
	channel, err := grpc.NewClient("127.0.0.1:8476", grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	err = withLock(context.Background(), v1.NewLockServiceClient(channel), "jobs/daily", func(token uint64) error {
		fmt.Println("working with token", token)
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
}
