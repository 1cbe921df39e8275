package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"ticketlock"
)

// callKey is the context key for the name of the agent's call.
type callKey struct{}

// observe prints an observation, adds metadata to a new request, and then misbehaves as the prefix of the key asks.
func observe(ctx context.Context, o ticketlock.Observation) {
	name, _ := ctx.Value(callKey{}).(string)
	blocker := "-"
	if o.Blocker != nil {
		blocker = o.Blocker.Owner + "/" + orDash(o.Blocker.Metadata["trace"])
	}
	const format = "@%s %s call=%s token=%d waited=%d held=%d result=%s blocker=%s\n"
	fmt.Printf(format, o.Key, o.Kind, orDash(name), o.FencingToken, o.Waited.Milliseconds(), o.Held.Milliseconds(), orDash(o.Result), blocker)

	if o.Kind == ticketlock.Waiting {
		o.Metadata["trace"] = "of-" + o.Key
		o.Metadata["label"] = "observer"
	}
	switch {
	case strings.HasPrefix(o.Key, "large/") && o.Kind == ticketlock.Waiting:
		o.Metadata["padding"] = strings.Repeat("x", 1024)
	case strings.HasPrefix(o.Key, "block/") && o.Kind == ticketlock.Granted:
		time.Sleep(3 * time.Second)
	case strings.HasPrefix(o.Key, "throw/"):
		panic(errApplication)
	}
}

func orDash(text string) string {
	if text == "" {
		return "-"
	}
	return text
}
