// Runs three steps under a lock, with the recipe in client.go.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	// A signal lets the current step finish, because the lock must outlast the work.
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	go func() {
		<-ctx.Done()
		signal.Reset(os.Interrupt) // A second Ctrl-C exits immediately.
	}()

	work := func(token uint64, renew renewFunc) error {
		for step := 1; step <= 3; step++ {
			if step > 1 {
				if err := ctx.Err(); err != nil {
					return err
				}
				revoke, err := renew()
				if err != nil {
					return err
				}
				if revoke != nil {
					return fmt.Errorf("stopped for %s: %s", revoke.By, revoke.Reason)
				}
			}
			fmt.Printf("step %d with token %d\n", step, token)
			time.Sleep(time.Second) // Your work. It may block.
		}
		return nil
	}

	err := withLock(ctx, "jobs/daily", nil, work)
	if errors.Is(err, context.Canceled) {
		log.Fatal("stopped by a signal")
	}
	if err != nil {
		log.Fatal(err)
	}
}
