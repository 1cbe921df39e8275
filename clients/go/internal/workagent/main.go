// The agent through which the conformance suite drives WithLock, WithLocks and Lead. tests/client_scenarios in the repository describes its
// protocol.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"ticketlock"
)

// The buffer size of call.steps. No scenario sends more commands than this to one callback.
const stepsMax = 100

var errApplication = errors.New("the application has failed")

// call is a run, many or lead command, which starts a callback.
type call struct {
	client           *ticketlock.Client
	form, name, keys string
	options          map[string]string
	cancel           context.CancelFunc
	steps            chan step
}

// step tells a running callback to make a nested call or, if nested is nil, to return result.
type step struct {
	nested *call
	result error
	// The callback unlocks with a success before it returns.
	reportsSuccess bool
}

func main() {
	options := ticketlock.ClientOptions{Timeout: milliseconds(os.Getenv("AGENT_TIMEOUT_MS"))}
	if _, isSet := os.LookupEnv("AGENT_OBSERVER"); isSet {
		options.Hooks = &ticketlock.Hooks{Observer: observe}
	}
	client, err := ticketlock.NewClient(options)
	if err != nil {
		log.Fatal(err)
	}
	calls := map[string]*call{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch command := strings.Fields(input.Text()); command[0] {
		case "run", "many", "lead":
			c := newCall(client, command)
			calls[c.name] = c
			if c.has("inside") {
				calls[c.options["inside"]].steps <- step{nested: c}
				continue
			}
			var ctx context.Context
			ctx, c.cancel = context.WithCancel(context.Background())
			go c.execute(ctx)
		case "cancel":
			calls[command[1]].cancel()
		case "return":
			calls[command[1]].steps <- step{}
		case "succeed":
			calls[command[1]].steps <- step{reportsSuccess: true}
		case "fail":
			calls[command[1]].steps <- step{result: errApplication}
		case "close":
			go func() {
				client.Close()
				fmt.Println("closed")
			}()
		default:
			log.Fatalf("unknown command %q", command[0])
		}
	}
}

func newCall(client *ticketlock.Client, command []string) *call {
	options := map[string]string{}
	for _, option := range command[3:] {
		name, value, _ := strings.Cut(option, "=")
		options[name] = value
	}
	if address, isSet := options["via"]; isSet {
		var err error
		if client, err = ticketlock.NewClient(ticketlock.ClientOptions{Endpoints: "http://" + address}); err != nil {
			log.Fatal(err)
		}
	}
	return &call{client: client, form: command[0], name: command[1], keys: command[2], options: options, steps: make(chan step, stepsMax)}
}

func (c *call) has(option string) bool {
	_, isSet := c.options[option]
	return isSet
}

func (c *call) lockOptions() ticketlock.LockOptions {
	options := ticketlock.LockOptions{
		TTL:         milliseconds(c.options["ttl"]),
		WaitTimeout: milliseconds(c.options["wait"]),
		MaxHold:     milliseconds(c.options["max_hold"]),
		Shared:      c.has("shared"),
		Reentrant:   c.has("reentrant"),
		OnQueued:    func(ahead uint64) { fmt.Println(c.name, "queued", ahead) },
	}
	if c.options["wait"] == "0" {
		// A WaitTimeout of 0 would mean no limit. One nanosecond means "do not wait".
		options.WaitTimeout = time.Nanosecond
	}
	if label, isSet := c.options["label"]; isSet {
		options.Metadata = map[string]string{"label": label}
	}
	if id, isSet := c.options["once"]; isSet {
		options.Once = &id
	}
	if number, err := strconv.ParseUint(c.options["sequence"], 10, 64); err == nil {
		options.Sequence = &number
	}
	return options
}

func (c *call) execute(ctx context.Context) (err error) {
	ctx = context.WithValue(ctx, callKey{}, c.name)
	if c.has("deadline") {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, milliseconds(c.options["deadline"]))
		defer cancel()
	}
	switch {
	case c.form == "run":
		err = c.client.WithLock(ctx, c.keys, c.lockOptions(), c.workWithOne)
	case c.form == "lead":
		err = c.client.Lead(ctx, c.keys, c.lockOptions(), c.workWithOne)
	case c.keys == "-":
		err = c.client.WithLocks(ctx, nil, c.lockOptions(), c.work)
	default:
		err = c.client.WithLocks(ctx, strings.Split(c.keys, ","), c.lockOptions(), c.work)
	}
	fmt.Println(c.name, describe(err))
	return err
}

func (c *call) workWithOne(ctx context.Context, lock *ticketlock.Lock) error {
	return c.work(ctx, map[string]*ticketlock.Lock{lock.Key(): lock})
}

func (c *call) work(ctx context.Context, locks map[string]*ticketlock.Lock) error {
	var grants []string
	for key, lock := range locks {
		grants = append(grants, fmt.Sprintf("%s=%d/%d/%s", key, lock.FencingToken(), lock.LowestValid(), lock.PreviousOutcome().Status))
	}
	fmt.Println(c.name, "began", strings.Join(grants, " ")+timestamp())
	defer fmt.Println(c.name, "leaving")

	stop := ctx.Done()
	reportStop := func() {
		if stop != nil && ctx.Err() != nil {
			stop = nil
			fmt.Println(c.name, "told"+timestamp())
		}
	}
	defer reportStop()
	for {
		select {
		case <-stop:
			reportStop()
		case next := <-c.steps:
			if next.reportsSuccess {
				return locks[c.keys].UnlockWithOutcome(true, "")
			} else if next.nested == nil {
				return next.result
			} else if err := next.nested.execute(ctx); err != nil && next.nested.has("escalate") {
				return err
			}
		}
	}
}

// timestamp returns the suffix for an event that happens now. It is empty unless the test has asked for timestamps.
func timestamp() string {
	if os.Getenv("AGENT_TIMESTAMPS") == "" {
		return ""
	}
	return fmt.Sprint(" @", time.Now().UnixMilli())
}

func describe(err error) string {
	switch {
	case err == nil:
		return "finished ok"
	case errors.Is(err, ticketlock.ErrWorkInterrupted):
		return fmt.Sprintf("interrupted %s %v", reasonOf(err), err)
	case errors.Is(err, ticketlock.ErrWorkUnconfirmed):
		return "finished unconfirmed"
	case err == errApplication:
		return "finished error"
	}
	return fmt.Sprintf("not_begun %s %v", reasonOf(err), err)
}

func reasonOf(err error) string {
	var details *ticketlock.Error
	switch {
	case errors.As(err, &details):
		return details.Reason
	case errors.Is(err, ticketlock.ErrClosed):
		return "CLOSED"
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return "CANCELLED"
	}
	return "INVALID"
}

// milliseconds parses text, and returns 0 for a missing value.
func milliseconds(text string) time.Duration {
	value, _ := strconv.Atoi(text)
	return time.Duration(value) * time.Millisecond
}
