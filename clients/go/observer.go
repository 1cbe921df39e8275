package ticketlock

// This file reports a call's events to Hooks.Observer, on the caller's goroutine and without the mutex. If the client has no observer, the
// pointers to observedCall and observedHold are nil, and their methods do nothing.

import (
	"context"
	"errors"
	"log"
	"maps"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"time"
	"unicode/utf8"

	pb "ticketlock/v1"
)

// The server's default limit for the names and values of a request's metadata.
const metadataBytesMax = 1024

// observer calls Hooks.Observer, and keeps its panics from reaching the caller.
type observer struct {
	observe   func(context.Context, Observation)
	hasWarned atomic.Bool
}

func newObserver(hooks *Hooks) *observer {
	if hooks == nil || hooks.Observer == nil {
		return nil
	}
	return &observer{observe: hooks.Observer}
}

// report returns the metadata that the observer has added.
func (o *observer) report(ctx context.Context, observation Observation) map[string]string {
	defer func() {
		if cause := recover(); cause != nil && !o.hasWarned.Swap(true) {
			log.Printf("ticketlock: the observer panicked; locks are not affected, and later panics are not logged: %v\n%s", cause, debug.Stack())
		}
	}()
	observation.Metadata = map[string]string{}
	o.observe(ctx, observation)
	return observation.Metadata
}

// observedCall is a call that has reported Waiting for its keys. Only the caller's goroutine uses it.
type observedCall struct {
	client  *Client
	ctx     context.Context
	started time.Duration
	// The keys in locking order, without re-entries.
	keys []string
	// The request's metadata including the observer's, for the keys to which the observer has added any.
	metadata map[string]map[string]string
	// Set by noteFailure: the ticket whose request failed last.
	failed *ticket
	// Set by endWait.
	waited    time.Duration
	isGranted bool
}

// reportWaiting starts observing a call. It returns nil if the client has no observer.
func (c *Client) reportWaiting(ctx context.Context, keys []string, request *lockRequest) *observedCall {
	if c.observer == nil {
		return nil
	}
	call := &observedCall{client: c, ctx: ctx, started: now(), metadata: map[string]map[string]string{}}
	for _, key := range keys {
		if c.holdToReenter(key, request) != nil {
			continue
		}
		call.keys = append(call.keys, key)
		added := c.observer.report(ctx, Observation{Kind: Waiting, Key: key})
		if merged := mergeMetadata(request.options.Metadata, added); merged != nil {
			call.metadata[key] = merged
		}
	}
	return call
}

// mergeMetadata returns the application's metadata together with the observer's, or nil if the observer's is empty or must be dropped.
func mergeMetadata(own, added map[string]string) map[string]string {
	if len(added) == 0 {
		return nil
	}
	merged := make(map[string]string, len(own)+len(added))
	maps.Copy(merged, added)
	maps.Copy(merged, own)

	bytes := 0
	for name, value := range merged {
		bytes += len(name) + len(value)
		if bytes > metadataBytesMax || !utf8.ValidString(name) || !utf8.ValidString(value) {
			return nil
		}
	}
	return merged
}

// addMetadata puts the observer's metadata into a ticket that has not been sent yet.
func (call *observedCall) addMetadata(t *ticket) {
	if call != nil && call.metadata[t.key] != nil {
		t.options.Metadata = call.metadata[t.key]
	}
}

// dropMetadata reports whether the request must be resent without the observer's metadata, because the server's limit is below the default.
func (call *observedCall) dropMetadata(key string, err error) bool {
	if call == nil || call.metadata[key] == nil || reasonFor(err) != "INVALID_METADATA" {
		return false
	}
	delete(call.metadata, key)
	return true
}

// noteFailure records the ticket whose failure ends the call. The request must have ended or been cancelled.
func (call *observedCall) noteFailure(t *ticket) {
	if call != nil {
		call.failed = t
	}
}

// endWait stops the clock for Observation.Waited. Call it before reportGrants or reportRefusal.
func (call *observedCall) endWait() {
	if call != nil {
		call.waited = now() - call.started
	}
}

// reportGrants reports that the call holds all its keys. The locks must be in locking order.
func (call *observedCall) reportGrants(locks ...*Lock) {
	if call == nil {
		return
	}
	call.isGranted = true

	grants := make([]Observation, 0, len(call.keys))
	call.client.mu.Lock()
	for _, l := range locks {
		if len(grants) == len(call.keys) || l.Key() != call.keys[len(grants)] {
			// This lock is a re-entry.
			continue
		}
		grant := Observation{Kind: Granted, Key: l.Key(), FencingToken: l.token, Waited: call.waited, Blocker: l.hold.ticket.blocker}
		grants = append(grants, grant)
		l.hold.observed = &observedHold{ctx: call.ctx, waited: call.waited, since: call.started + call.waited}
		l.hold.observed.hasEnded = l.hold.over.Load()
	}
	call.client.mu.Unlock()

	for _, grant := range grants {
		call.client.observer.report(call.ctx, grant)
	}
}

// reportRefusal reports that the call has failed with err. It does nothing if the grants have been reported.
func (call *observedCall) reportRefusal(err error) {
	if call == nil || call.isGranted {
		return
	}
	result := reasonFor(err)
	var blockedKey string
	var blocker *pb.Holder
	if t := call.failed; t != nil {
		call.client.mu.Lock()
		blockedKey = t.key
		blocker = t.blocker
		if err == context.DeadlineExceeded && t.wasInQueue {
			result = "WAIT_TIMEOUT"
		}
		call.client.mu.Unlock()
	}
	if details, ok := errors.AsType[*Error](err); ok && details.holder != nil {
		blocker = details.holder
	}

	for _, key := range call.keys {
		refusal := Observation{Kind: Refused, Key: key, Waited: call.waited, Result: result}
		if key == blockedKey {
			refusal.Blocker = blocker
		}
		call.client.observer.report(call.ctx, refusal)
	}
}

// observedHold is a hold that has reported Granted, and not yet its end. The client's mutex protects it.
type observedHold struct {
	// The context of the call that acquired the lock.
	ctx           context.Context
	waited, since time.Duration
	// The hold has been lost, or its last unlock has started. held is final from then on.
	hasEnded bool
	held     time.Duration
	// The Lock that the caller unlocked last, which reports the end. Nil while the caller still has to unlock one.
	last *Lock
	// The hold had not ended before that unlock.
	wasUnlocked bool
}

// noteEnd stops the clock for Observation.Held. Only the first call has an effect.
func (o *observedHold) noteEnd() {
	if o != nil && !o.hasEnded {
		o.hasEnded = true
		o.held = now() - o.since
	}
}

func (o *observedHold) noteLastUnlock(l *Lock) {
	if o != nil {
		o.last = l
		o.wasUnlocked = !o.hasEnded
		o.noteEnd()
	}
}

// reportEnd reports Released or Lost if this Lock's unlock ended the hold. Call it after waiting for the result of that unlock.
func (l *Lock) reportEnd() {
	h := l.hold
	c := h.client
	if c.observer == nil {
		return
	}

	c.mu.Lock()
	o := h.observed
	if o == nil || o.last != l {
		c.mu.Unlock()
		return
	}
	h.observed = nil
	err := h.ticket.orLateLoss(h.endErr)
	status := l.outcome.GetStatus()
	c.mu.Unlock()

	end := Observation{Kind: Released, Key: l.Key(), FencingToken: l.token, Waited: o.waited, Held: o.held}
	if errors.Is(err, ErrLockLost) || err == ErrClosed && !o.wasUnlocked {
		end.Kind = Lost
		end.Result = reasonFor(err)
	} else {
		end.Result = strings.TrimPrefix(status.String(), "OUTCOME_STATUS_")
	}
	c.observer.report(o.ctx, end)
}
