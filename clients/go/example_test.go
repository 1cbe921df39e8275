package ticketlock_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"ticketlock"
)

// If Endpoints is not set, the client uses TICKETLOCK_ENDPOINT or TICKETLOCK_INVITATION, or else the server on localhost.
func Example() {
	client, err := ticketlock.NewClient(ticketlock.ClientOptions{})
	if err != nil {
		panic(err)
	}
	defer client.Close()

	work := func(ctx context.Context, lock *ticketlock.Lock) error {
		// Run your critical section here, using ctx and lock.FencingToken().
		fmt.Println("holding", lock.Key())
		return nil
	}
	err = client.WithLock(context.Background(), "jobs/daily", ticketlock.LockOptions{WaitTimeout: time.Minute}, work)
	if errors.Is(err, ticketlock.ErrWorkInterrupted) {
		fmt.Println("the work may be incomplete:", err)
	} else if err != nil {
		panic(err)
	}
	// Output: holding jobs/daily
}

// When several hosts start a job at about the same time, only one runs it. MinHold keeps the key locked even if the job finishes quickly.
func ExampleClient_TryLock() {
	client, err := ticketlock.NewClient(ticketlock.ClientOptions{})
	if err != nil {
		panic(err)
	}
	defer client.Close()

	for _, host := range []string{"first", "second"} {
		lock, err := client.TryLock(context.Background(), "jobs/backup", ticketlock.LockOptions{MinHold: 5 * time.Minute})
		if errors.Is(err, ticketlock.ErrNotAcquired) {
			fmt.Println(host, "skips the job")
			continue
		} else if err != nil {
			panic(err)
		}
		fmt.Println(host, "runs the job")
		if err := lock.Unlock(); err != nil {
			panic(err)
		}
	}
	// Output:
	// first runs the job
	// second skips the job
}

// Passing a lock's context lets a function re-enter the lock that its caller already holds.
func ExampleClient_Lock_reentrant() {
	client, err := ticketlock.NewClient(ticketlock.ClientOptions{})
	if err != nil {
		panic(err)
	}
	defer client.Close()

	outer, err := client.Lock(context.Background(), "orders/17", ticketlock.LockOptions{})
	if err != nil {
		panic(err)
	}
	inner, err := client.Lock(outer.Context(), "orders/17", ticketlock.LockOptions{Reentrant: true})
	if err != nil {
		panic(err)
	}
	fmt.Println("same token:", inner.FencingToken() == outer.FencingToken())
	fmt.Println("inner:", inner.Unlock(), "still held:", outer.IsHeld())
	fmt.Println("outer:", outer.Unlock())
	// Output:
	// same token: true
	// inner: <nil> still held: true
	// outer: <nil>
}

// A hung holder loses its lock after MaxHold, which cancels the lock's context.
func ExampleLock_Context() {
	client, err := ticketlock.NewClient(ticketlock.ClientOptions{})
	if err != nil {
		panic(err)
	}
	defer client.Close()

	lock, err := client.Lock(context.Background(), "imports/feed", ticketlock.LockOptions{MaxHold: 2 * time.Second})
	if err != nil {
		panic(err)
	}
	<-lock.Context().Done()
	if details, ok := errors.AsType[*ticketlock.Error](lock.Err()); ok {
		fmt.Println("lost:", details.Reason)
	}
	// Output: lost: MAX_HOLD
}

// Any process that knows the key and the token can renew and release a detached lock.
func ExampleLock_Detach() {
	client, err := ticketlock.NewClient(ticketlock.ClientOptions{})
	if err != nil {
		panic(err)
	}
	defer client.Close()

	lock, err := client.Lock(context.Background(), "deployments/shop", ticketlock.LockOptions{TTL: 10 * time.Minute})
	if err != nil {
		panic(err)
	}
	token, err := lock.Detach()
	if err != nil {
		panic(err)
	}
	fmt.Println(client.UnlockToken(context.Background(), "deployments/shop", token))
	// Output: true <nil>
}
