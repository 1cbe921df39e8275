// Replaces main.go of the example. See driver.py.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"
)

func run(line string) {
	var name, key, gate string
	var seconds float64
	fmt.Sscan(line, &name, &key, &seconds, &gate)
	work := func(token uint64, renew renewFunc) error {
		if _, err := renew(); err != nil {
			return err
		}
		fmt.Println("enter", name, token)
		for err := os.ErrNotExist; err != nil; _, err = os.Stat(gate) {
			time.Sleep(10 * time.Millisecond)
		}
		fmt.Println("leave", name)
		return nil
	}

	started := time.Now()
	timeout := time.Duration(seconds * float64(time.Second))
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	// Cancellation also limits the wait. The key decides which of the two ways a call uses.
	if strings.HasPrefix(key, "cancelled/") {
		time.AfterFunc(timeout, cancel)
	} else {
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}

	outcome := "ok"
	err := withLock(ctx, key, map[string]string{"traceparent": os.Getenv("TRACEPARENT")}, work)
	if errors.As(err, &notAcquiredError{}) {
		outcome = "not-acquired"
	} else if err != nil {
		outcome = "failed"
	}
	fmt.Printf("done %s %s %.3f %v\n", name, outcome, time.Since(started).Seconds(), err)
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		go run(lines.Text())
	}
}
