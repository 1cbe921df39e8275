package ticketlock

import (
	"context"
	"math"
	"strings"
	"sync"
	"time"

	pb "ticketlock/v1"
)

// How long Close waits for running callbacks and unlocks.
const closeTimeout = 5 * time.Second

// Client acquires locks from a Ticketlock server. Given several endpoints, it finds the active server automatically. It is safe for
// concurrent use, so create one with [NewClient] and share it between goroutines.
type Client struct {
	*shared
	owner             string
	timeout           time.Duration
	followsPartitions bool
	closing           *sync.Once
	// Nil if Hooks.Observer is not set.
	observer *observer
	// Cancels the context passed to Hooks.Token.
	cancelHooks context.CancelFunc
	// closeBegun is closed when Close starts, and disconnected once Close has stopped waiting for unlocks and closed the connections.
	closeBegun, disconnected chan struct{}

	closed bool
	routes routes
	// The runs whose callback is currently running.
	working map[*run]struct{}
	// Keyed by the comma-separated list of endpoints.
	connections map[string][]*connection
}

// NewClient returns a client, or an error if the options are invalid. The client connects on first use.
func NewClient(options ClientOptions) (*Client, error) {
	if err := options.complete(); err != nil {
		return nil, err
	}
	ctx, cancelHooks := context.WithCancel(context.Background())
	settings, err := newSettings(ctx, options)
	if err != nil {
		cancelHooks()
		return nil, err
	}
	return &Client{
		shared:            &shared{settings: settings, paths: map[string]*pathChoice{}, names: map[string]*hostName{}},
		owner:             options.Owner,
		timeout:           options.Timeout,
		followsPartitions: options.FollowPartitions,
		closing:           &sync.Once{},
		observer:          newObserver(options.Hooks),
		cancelHooks:       cancelHooks,
		closeBegun:        make(chan struct{}),
		disconnected:      make(chan struct{}),
		routes:            routes{},
		working:           map[*run]struct{}{},
		connections:       map[string][]*connection{},
	}, nil
}

// Lock acquires a lock, blocking until it is granted. ctx bounds only the wait, not the lifetime of the lock. If ctx is done first, the
// request is removed from the queue in the background.
func (c *Client) Lock(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	if options.WaitTimeout == 0 {
		options.WaitTimeout = never
	}
	return c.acquire(ctx, key, options)
}

// TryLock acquires the lock if it is available without queuing, and returns [ErrNotAcquired] otherwise.
//
// With LockOptions.Once, it returns [ErrAlreadyDone] if the job has already succeeded. That error wraps ErrNotAcquired, so check for it
// first to tell a finished job from a busy lock.
func (c *Client) TryLock(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	options.WaitTimeout = 0
	return c.acquire(ctx, key, options)
}

// Get returns the key's current holders and its first 100 waiters, in queue order.
func (c *Client) Get(ctx context.Context, key string) (*pb.LockInfo, error) {
	response, err := c.call(ctx, key, func(ctx context.Context, server pb.LockServiceClient) (any, error) {
		return server.GetLock(ctx, &pb.GetLockRequest{Key: key})
	})
	if err != nil {
		return nil, err
	}
	return response.(*pb.GetLockResponse).Lock, nil
}

// Renew renews the lease of a lock that its holder handed off (see [Lock.Detach]). It returns how long the lock is guaranteed to remain
// held, or 0 and no error if the lock was already released or lost.
func (c *Client) Renew(ctx context.Context, key string, fencingToken uint64, ttl time.Duration) (time.Duration, error) {
	if ttl < 0 {
		return 0, invalidTTL(ttl)
	}
	started := now()
	renewal, err := c.renew(ctx, &pb.RenewItem{Key: key, FencingToken: fencingToken, Ttl: optional(ttl)})
	if err != nil {
		return 0, err
	} else if renewal.Status == pb.RenewStatus_RENEW_STATUS_INVALID_TTL {
		return 0, invalidTTL(ttl)
	}
	return max(0, certainPart(renewal.Ttl.AsDuration())-(now()-started)), nil
}

func (c *Client) renew(ctx context.Context, item *pb.RenewItem) (*pb.RenewResult, error) {
	response, err := c.call(ctx, item.Key, func(ctx context.Context, server pb.LockServiceClient) (any, error) {
		return server.Renew(ctx, &pb.RenewRequest{Items: []*pb.RenewItem{item}})
	})
	if err != nil {
		return nil, err
	}
	results := response.(*pb.RenewResponse).Results
	if len(results) == 0 {
		return &pb.RenewResult{}, nil
	}
	return results[0], nil
}

// UnlockToken releases a lock that its holder handed off (see [Lock.Detach]), given its fencing token. It returns false if the lock was
// already released or lost.
//
// UnlockToken does not report success or failure. If the lock was acquired with Once, Sequence or RecordRun, use
// [Client.UnlockTokenWithOutcome] to record a success.
func (c *Client) UnlockToken(ctx context.Context, key string, fencingToken uint64) (bool, error) {
	return c.unlockToken(ctx, key, fencingToken, nil)
}

// UnlockTokenWithOutcome releases a lock that its holder handed off (see [Lock.Detach]), and reports whether the job under it succeeded. If
// the lock was already released or lost, it returns false and the outcome is ignored.
func (c *Client) UnlockTokenWithOutcome(
	ctx context.Context, key string, fencingToken uint64, success bool, note string,
) (bool, error) {
	return c.unlockToken(ctx, key, fencingToken, newOutcome(success, note))
}

func (c *Client) unlockToken(ctx context.Context, key string, fencingToken uint64, outcome *pb.Outcome) (bool, error) {
	// The unlock ID lets the server answer a retry with the result of the first attempt.
	id := newID()
	response, err := c.call(ctx, key, func(ctx context.Context, server pb.LockServiceClient) (any, error) {
		return server.Unlock(ctx, &pb.UnlockRequest{Key: key, FencingToken: fencingToken, Outcome: outcome, UnlockId: id})
	})
	return err == nil && response.(*pb.UnlockResponse).Result == pb.UnlockResult_UNLOCK_RESULT_RELEASED, err
}

// Close releases all locks, cancels all requests and closes the connections. It waits at most 5 s in total for callbacks and releases:
//
//   - A lock from Lock or TryLock is released without waiting for the code that uses it. Close first cancels its context and sets
//     [Lock.Err] to [ErrClosed].
//   - A lock from WithLock, WithLocks or Lead is released when its callback returns. Close cancels the callback's context and waits.
//
// Locks that are not released in time expire with their leases. Close returns [ErrUnavailable] if a release is still unacknowledged.
// Otherwise, it returns [ErrWorkInterrupted] if a callback is still running, for example because the callback itself called Close.
//
// All of the client's goroutines exit, except those still blocked in a callback, a hook or DNS resolution.
func (c *Client) Close() error {
	var err error
	c.closing.Do(func() {
		timeout := time.NewTimer(closeTimeout)
		defer timeout.Stop()
		released := c.unlockAll()
		select {
		case <-released:
		case <-timeout.C:
		}
		c.mu.Lock()
		if c.hasUnlocks() {
			err = ErrUnavailable
		} else if len(c.working) > 0 {
			const message = "a callback is still running; its locks will be released when their leases expire"
			err = &Error{Reason: "CLOSED", Message: message, kind: ErrWorkInterrupted}
		}
		c.detachWork()
		c.eachConnection((*connection).close)
		c.mu.Unlock()
		c.cancelHooks()
		close(c.disconnected)
		c.running.Wait()
	})
	return err
}

// unlockAll marks the client as closed, cancels the callbacks and starts releasing the other locks. The returned channel is closed once all
// callbacks have returned and the servers have answered all unlocks.
func (c *Client) unlockAll() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	close(c.closeBegun)
	c.stopWork()
	released := make(chan struct{})
	done := false
	check := func() {
		if !done && len(c.working) == 0 && !c.hasUnlocks() {
			done = true
			close(released)
		}
	}
	c.eachConnection(func(conn *connection) {
		conn.session.unlockAll(now())
		conn.wake()
		conn.onProgress = check
	})
	check()
	return released
}

// isClosed reports whether Close has been called. It does not need the mutex.
func (c *Client) isClosed() bool {
	select {
	case <-c.closeBegun:
		return true
	default:
		return false
	}
}

func (c *Client) hasUnlocks() bool {
	for _, connections := range c.connections {
		for _, conn := range connections {
			if conn.session.hasUnlocks() {
				return true
			}
		}
	}
	return false
}

func (c *Client) eachConnection(visit func(*connection)) {
	for _, connections := range c.connections {
		for _, conn := range connections {
			visit(conn)
		}
	}
}

func (c *Client) endpointsFor(key string) string {
	if prefix, ok := c.routes.longestPrefix(key); ok {
		return c.routes[prefix]
	}
	return c.settings.endpoints
}

// connectionFor returns a connection to the servers that own key, creating it if necessary. With needsRoom, it skips connections whose
// session has reached the server's limit on tickets.
func (c *Client) connectionFor(key string, needsRoom bool) *connection {
	endpoints := c.endpointsFor(key)
	ticketsMax := math.MaxInt
	var storeID []byte
	for _, conn := range c.connections[endpoints] {
		if !needsRoom || conn.session.hasRoom() {
			return conn
		}
		ticketsMax = conn.session.ticketsMax
		storeID = conn.session.storeID
	}
	conn := newConnection(c.shared, strings.Split(endpoints, ","), newSession(c.owner, c.timeout, ticketsMax))
	conn.session.storeID = storeID
	c.connections[endpoints] = append(c.connections[endpoints], conn)
	return conn
}

// result is the response or error of a call.
type result struct {
	response any
	err      error
}

// call makes a unary RPC to the server that owns key, with retries and partition redirects.
func (c *Client) call(ctx context.Context, key string, invoke func(context.Context, pb.LockServiceClient) (any, error)) (any, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}
	for hops := 0; ; hops++ {
		ctxErr := ctx.Err()
		c.mu.Lock()
		if c.closed {
			c.mu.Unlock()
			return nil, ErrClosed
		} else if ctxErr != nil {
			c.mu.Unlock()
			return nil, ctxErr
		}
		results := make(chan result, 1)
		pending := &call{kind: unaryCall, invoke: invoke, done: func(response any, err error) { results <- result{response: response, err: err} }}
		conn := c.connectionFor(key, false)
		conn.session.add(pending)
		conn.step(now())
		c.mu.Unlock()
		res := c.await(ctx, pending, results, c.disconnected)
		if res.err == nil {
			return res.response, nil
		} else if err := c.follow(ctx, key, res.err, conn, hops); err != nil {
			conn.explainDeadline(err)
			return nil, err
		}
	}
}

// await waits for the result of pending. It abandons the call with ctx.Err() if ctx is done first, or with ErrClosed if the closed channel
// fires.
func (c *Client) await(ctx context.Context, pending *call, results <-chan result, closed <-chan struct{}) result {
	err := ErrClosed
	select {
	case res := <-results:
		return res
	case <-ctx.Done():
		err = ctx.Err()
	case <-closed:
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// This is a no-op if the result has arrived in the meantime.
	pending.finish(nil, err)
	return <-results
}
