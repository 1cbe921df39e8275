// The agent through which the conformance suite drives this client. tests/client_scenarios/agent.rs in the repository describes its
// protocol.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"ticketlock"
)

var (
	client *ticketlock.Client
	locks  sync.Map
)

func main() {
	var err error
	if client, err = ticketlock.NewClient(ticketlock.ClientOptions{Timeout: milliseconds(os.Getenv("AGENT_TIMEOUT_MS"))}); err != nil {
		log.Fatal(err)
	}
	cancels := map[string]context.CancelFunc{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch command := strings.Fields(input.Text()); command[0] {
		case "lock":
			var ctx context.Context
			ctx, cancels[command[1]] = context.WithCancel(context.Background())
			go acquire(ctx, command[1], command[2:])
		case "cancel":
			cancels[command[1]]()
		case "close":
			client.Close()
			fmt.Println("closed")
		case "end":
			return
		default:
			go answer(command[0], command[1], command[2:])
		}
	}
}

func acquire(ctx context.Context, name string, parameters []string) {
	options := lockOptions(name, parameters[3:])
	options.TTL, options.WaitTimeout = milliseconds(parameters[1]), milliseconds(parameters[2])
	chosen := clientFor(parameters[3:])
	request := chosen.Lock
	if parameters[2] == "0" {
		request = chosen.TryLock
	}
	lock, err := request(ctx, parameters[0], options)
	if err != nil {
		report(name, err)
		return
	}
	locks.Store(name, lock)
	if hasOption(parameters, "detach") {
		answer("detach", name, nil)
		return
	}
	report(name, nil, "granted", lock.FencingToken())
	if hasOption(parameters, "reenter") {
		token, err := reenter(chosen, lock, options)
		report(name, err, "reentered", token)
	}
	if <-lock.Context().Done(); errors.Is(lock.Err(), ticketlock.ErrLockLost) {
		report(name, lock.Err())
	}
}

// clientFor returns a new client for a request with the via option, and the shared client for any other.
func clientFor(extras []string) *ticketlock.Client {
	for _, extra := range extras {
		if option, address, _ := strings.Cut(extra, "="); option == "via" {
			own, err := ticketlock.NewClient(ticketlock.ClientOptions{Endpoints: "http://" + address})
			if err != nil {
				log.Fatal(err)
			}
			return own
		}
	}
	return client
}

func hasOption(parameters []string, option string) bool {
	return slices.Contains(parameters[3:], option)
}

// reenter re-enters outer, unlocks the re-entry, and returns the re-entry's fencing token.
func reenter(chosen *ticketlock.Client, outer *ticketlock.Lock, first ticketlock.LockOptions) (uint64, error) {
	options := ticketlock.LockOptions{Reentrant: true, Shared: first.Shared, Permits: first.Permits, Capacity: first.Capacity}
	inner, err := chosen.TryLock(outer.Context(), outer.Key(), options)
	if err != nil {
		return 0, err
	}
	return inner.FencingToken(), inner.Unlock()
}

func lockOptions(name string, extras []string) ticketlock.LockOptions {
	options := ticketlock.LockOptions{OnQueued: func(ahead uint64) { fmt.Println(name, "queued", ahead) }}
	flags := map[string]*bool{"shared": &options.Shared, "newest": &options.Newest, "manual": &options.NoAutoRenew, "record_run": &options.RecordRun}
	times := map[string]*time.Duration{"min_hold": &options.MinHold, "max_hold": &options.MaxHold, "lock_delay": &options.LockDelay}
	for _, extra := range extras {
		switch option, value, hasValue := strings.Cut(extra, "="); {
		case option == "notify":
			options.OnContended = func(waiters uint64) { fmt.Println(name, "contended", waiters) }
			options.OnReleaseRequested = func(it ticketlock.ReleaseRequest) {
				fmt.Println(name, "asked", it.Message, it.Within.Round(time.Minute).Minutes())
			}
		case option == "permits":
			fmt.Sscanf(value, "%d/%d", &options.Permits, &options.Capacity)
		case option == "label":
			options.Metadata = map[string]string{"label": value}
		case option == "once":
			options.Once = &value
		case option == "sequence":
			sequence := number(value)
			options.Sequence = &sequence
		case option == "reenter" || option == "detach" || option == "via":
			// acquire handles these.
		case hasValue:
			*times[option] = milliseconds(value)
		default:
			*flags[option] = true
		}
	}
	return options
}

func answer(action, name string, parameters []string) {
	ctx := context.Background()
	stored, _ := locks.Load(name)
	lock, _ := stored.(*ticketlock.Lock)
	switch action {
	case "held":
		report(name, nil, "held", lock.IsHeld())
	case "slot":
		report(name, nil, "slot", lock.Slot())
	case "unlock":
		report(name, lock.UnlockWithOutcome(true, strings.Join(parameters, "")), "unlocked")
	case "finish":
		report(name, lock.UnlockWithOutcome(parameters[0] == "success", ""), "unlocked")
	case "lease":
		report(name, nil, "lease", lock.ValidFor().Milliseconds())
	case "member":
		report(name, nil, "member", lock.Member())
	case "members":
		report(name, nil, "members", strings.Join(lock.Members(), ","))
	case "release":
		isReleased, err := lock.Release()
		report(name, err, "released", isReleased)
	case "extend":
		err := lock.Extend(ctx, milliseconds(parameters[0]))
		report(name, err, "valid", int(lock.ValidFor().Seconds()))
	case "detach":
		token, err := lock.Detach()
		report(name, err, "detached", token)
	case "renew":
		left, err := client.Renew(ctx, parameters[0], number(parameters[1]), milliseconds(parameters[2]))
		report(name, err, "valid", int(left.Seconds()))
	case "unlock_token":
		isReleased, err := client.UnlockTokenWithOutcome(ctx, parameters[0], number(parameters[1]), true, "")
		report(name, err, "released", isReleased)
	case "get":
		info, err := client.Get(ctx, parameters[0])
		report(name, err, "state", labels(info.GetHolders())+"/"+labels(info.GetWaiters()))
	case "probe":
		err := probe(name, parameters[0], parameters[1:])
		log.Printf("%+v %#[1]v", err)
		report(name, err, "unlocked")
	}
}

func labels[T interface{ GetMetadata() map[string]string }](tickets []T) string {
	var found []string
	for _, ticket := range tickets {
		label, isSet := ticket.GetMetadata()["label"]
		if !isSet {
			label = "?"
		}
		found = append(found, label)
	}
	return strings.Join(found, ",")
}

func probe(key, endpoints string, settings []string) error {
	o := ticketlock.ClientOptions{Endpoints: endpoints, Hooks: &ticketlock.Hooks{Headers: map[string]string{}}}
	for _, setting := range settings {
		name, encoded, _ := strings.Cut(setting, "=")
		value, _ := hex.DecodeString(encoded)
		if err := applySetting(&o, name, string(value)); err != nil {
			return err
		}
	}
	log.Printf("%+v %#[1]v", o.Hooks)
	other, err := ticketlock.NewClient(o)
	log.Printf("%+v %#[1]v %+v %#[2]v", o, other)
	if err != nil {
		return err
	}
	defer other.Close()
	_, err = other.Lock(context.Background(), key, ticketlock.LockOptions{})
	return err
}

func applySetting(o *ticketlock.ClientOptions, name, value string) error {
	switch name {
	case "token_function":
		o.Hooks.Token = func(context.Context) (string, error) { return value, nil }
	case "own_tls":
		authorities, err := os.ReadFile(value)
		if err != nil {
			return err
		}
		o.Hooks.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		o.Hooks.TLS.RootCAs.AppendCertsFromPEM(authorities)
	case "header":
		// Skip the first character, because the name of a pseudo-header starts with a colon.
		colon := 1 + strings.Index(value[1:], ":")
		o.Hooks.Headers[value[:colon]] = value[colon+1:]
	default:
		fields := map[string]*string{"token": &o.Token, "token_file": &o.TokenFile, "ca": &o.CA, "cert": &o.Cert, "cert_key": &o.CertKey}
		*fields[name] = value
	}
	return nil
}

// report prints err, or the event if err is nil.
func report(name string, err error, event ...any) {
	details, _ := errors.AsType[*ticketlock.Error](err)
	switch {
	case errors.Is(err, context.Canceled):
		event = []any{"cancelled"}
	case errors.Is(err, ticketlock.ErrNotAcquired):
		event = []any{"refused", details.Reason}
	case errors.Is(err, ticketlock.ErrLockLost):
		event = []any{"lost", details.Reason}
	case details != nil:
		values := fmt.Sprintf("retry_after=%d field=%s", details.RetryAfter.Milliseconds(), details.Metadata()["field"])
		event = []any{"failed", err, values}
	case err != nil:
		event = []any{"failed", err}
	}
	if os.Getenv("AGENT_TIMESTAMPS") != "" {
		event = append(event, fmt.Sprint("@", time.Now().UnixMilli()))
	}
	fmt.Println(append([]any{name}, event...)...)
}

// number parses text, and returns 0 for a missing value.
func number(text string) uint64 {
	value, _ := strconv.ParseUint(text, 10, 64)
	return value
}

func milliseconds(text string) time.Duration {
	return time.Duration(number(text)) * time.Millisecond
}
