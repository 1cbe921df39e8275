package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"log"
	"sync"
	"time"
)

// tokenFunction calls Hooks.Token in a goroutine of its own, so that a slow call delays neither renewals nor Close.
type tokenFunction struct {
	supply func(context.Context) (string, error)
	// The context and the time limit of each call.
	ctx     context.Context
	timeout time.Duration

	mu sync.Mutex
	// The result of the latest call that has ended.
	latest accessToken
	// Closed when the running call ends. It is nil if there is none.
	finished chan struct{}
	started  time.Time
}

// get is a tokenSource. It joins a running call, so the patience counts from the start of that.
func (f *tokenFunction) get(ctx context.Context, patience time.Duration) accessToken {
	f.mu.Lock()
	if f.finished == nil {
		f.finished = make(chan struct{})
		f.started = time.Now()
		go f.call()
	}
	finished := f.finished
	timeout := time.NewTimer(patience - time.Since(f.started))
	f.mu.Unlock()
	defer timeout.Stop()
	select {
	case <-finished:
	case <-timeout.C:
	case <-ctx.Done():
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	token := f.latest
	if f.finished == finished && token.problem == nil {
		token.problem = errors.New("Hooks.Token: has not returned yet")
	}
	return token
}

func (f *tokenFunction) call() {
	value, err := f.fetch()
	f.mu.Lock()
	defer f.mu.Unlock()
	if err == nil {
		f.latest.value = value
	} else if f.latest.value != "" && f.latest.problem == nil && f.ctx.Err() == nil {
		log.Printf("ticketlock: failed to refresh the access token; keeping the current one: %v", err)
	}
	f.latest.problem = err
	close(f.finished)
	f.finished = nil
}

func (f *tokenFunction) fetch() (string, error) {
	ctx, cancel := context.WithTimeout(f.ctx, f.timeout)
	defer cancel()
	text, err := f.supply(ctx)
	if err != nil {
		// The text can contain secrets, such as the URL of a request or its response.
		return "", fmt.Errorf("Hooks.Token: failed with %T", err)
	}
	value, err := cleanToken(text, "Hooks.Token")
	if err == nil && value == "" {
		err = errors.New("Hooks.Token: returned an empty token")
	}
	return value, err
}
