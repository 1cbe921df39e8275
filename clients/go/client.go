// Package ticketlock is the client of Ticketlock, a fair distributed lock service. Start with NewClient and Client.Lock.
package ticketlock

import (
	"context"
	"fmt"
	"math"
	"os"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "ticketlock/v1"
)

const (
	// The maximum time for which Close waits for releases.
	closeTimeout = 5 * time.Second
	never        = time.Duration(math.MaxInt64)
)

// Client connects to the active one of several servers. Goroutines can share it.
type Client struct {
	owner   string
	timeout time.Duration
	pool    *serverPool
	server  pb.LockServiceClient
	// Ends when Close has finished its releases.
	open       context.Context
	disconnect context.CancelFunc

	mutex    sync.Mutex
	isClosed bool
	// Locks that are requested, held, or being released.
	locks map[*Lock]struct{}
}

// NewClient checks the options. It connects with the first call.
func NewClient(options ClientOptions) (*Client, error) {
	settings, err := newSettings(options)
	if err != nil {
		return nil, err
	}
	c := &Client{owner: options.Owner, timeout: options.Timeout, locks: map[*Lock]struct{}{}}
	if c.owner == "" {
		host, _ := os.Hostname()
		c.owner = fmt.Sprintf("%s/%d", host, os.Getpid())
	}
	if c.timeout == 0 {
		c.timeout = 30 * time.Second
	}
	c.open, c.disconnect = context.WithCancel(context.Background())
	c.pool = newServerPool(c.open, settings)
	c.server = pb.NewLockServiceClient(c.pool)
	return c, nil
}

// Lock waits for a lock. The context only limits the wait: if it ends, the request leaves the queue in the background.
func (c *Client) Lock(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	request, err := options.request(key, c.owner)
	if err != nil {
		return nil, err
	}
	return c.acquire(ctx, request, options)
}

// TryLock returns the lock if it is free, and ErrNotAcquired otherwise.
func (c *Client) TryLock(ctx context.Context, key string, options LockOptions) (*Lock, error) {
	request, err := options.request(key, c.owner)
	if err != nil {
		return nil, err
	}
	request.WaitTimeout = durationpb.New(0)
	return c.acquire(ctx, request, options)
}

// Get returns who holds the key, and its first 100 waiters in the order of the queue.
func (c *Client) Get(ctx context.Context, key string) (*pb.LockInfo, error) {
	var response *pb.GetLockResponse
	err := c.retry(ctx, now()+c.timeout, false, func(ctx context.Context) (err error) {
		response, err = c.server.GetLock(ctx, &pb.GetLockRequest{Key: key})
		return err
	})
	return response.GetLock(), err
}

// Renew extends the lease of a detached lock. It returns the time for which the lock is certainly held, or 0 if it has ended.
func (c *Client) Renew(ctx context.Context, key string, fencingToken uint64, ttl time.Duration) (time.Duration, error) {
	sent := now()
	lease, err := c.sendRenewal(ctx, &pb.RenewItem{Key: key, FencingToken: fencingToken, Ttl: optional(ttl)}, sent+c.timeout, false)
	return later(0, sent+certainPart(lease)-now()), err
}

// UnlockToken releases a detached lock. It returns false if the lock had already ended.
func (c *Client) UnlockToken(ctx context.Context, key string, fencingToken uint64) (bool, error) {
	response, err := c.sendUnlock(ctx, &pb.UnlockRequest{Key: key, FencingToken: fencingToken}, now()+c.timeout)
	return response.GetResult() == pb.UnlockResult_UNLOCK_RESULT_RELEASED, err
}

// Close releases all locks, cancels all requests, and closes the connections. It returns ErrUnavailable if no server confirms
// that within 5 s. The locks then end with their leases.
func (c *Client) Close() error {
	defer c.pool.close()
	defer c.disconnect()
	c.mutex.Lock()
	locks := c.locks
	c.isClosed, c.locks = true, nil
	c.mutex.Unlock()
	for lock := range locks {
		lock.leave(ErrClosed)
	}
	end := now() + closeTimeout
	for lock := range locks {
		if pause(lock.running, end-now()) {
			return ErrUnavailable
		}
	}
	return nil
}

func (c *Client) acquire(ctx context.Context, request *pb.LockRequest, options LockOptions) (*Lock, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	c.mutex.Lock()
	if c.isClosed {
		c.mutex.Unlock()
		return nil, ErrClosed
	}
	lock := newLock(c, request, options)
	c.locks[lock] = struct{}{}
	c.mutex.Unlock()
	go lock.follow()
	select {
	case <-lock.confirmed:
		return lock, nil
	case <-lock.held.Done():
		return nil, lock.Err()
	case <-ctx.Done():
		lock.leave(ctx.Err())
		return nil, ctx.Err()
	}
}

func (c *Client) forget(lock *Lock) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	delete(c.locks, lock)
}

// sendRenewal returns the length of the new lease, or 0 if the lock has ended. A holder retries after all errors.
func (c *Client) sendRenewal(ctx context.Context, item *pb.RenewItem, end time.Duration, isHolder bool) (time.Duration, error) {
	request := &pb.RenewRequest{Items: []*pb.RenewItem{item}}
	// A detached lock can have any owner. Servers of version 0.1 require one.
	if isHolder {
		request.Owner = c.owner
	}
	var response *pb.RenewResponse
	err := c.retry(ctx, end, isHolder, func(ctx context.Context) (err error) {
		response, err = c.server.Renew(ctx, request)
		return err
	})
	if err != nil || len(response.Results) == 0 {
		return 0, err
	}
	if response.Results[0].Status == pb.RenewStatus_RENEW_STATUS_INVALID_TTL {
		problem := fmt.Sprintf("ttl: %s is out of range; by default, the server allows 100 ms to 24 h", item.Ttl.AsDuration())
		return 0, &Error{Reason: "INVALID_TTL", Message: problem}
	}
	return response.Results[0].Ttl.AsDuration(), nil
}

func (c *Client) sendUnlock(ctx context.Context, request *pb.UnlockRequest, end time.Duration) (response *pb.UnlockResponse, err error) {
	err = c.retry(ctx, end, false, func(ctx context.Context) (err error) {
		response, err = c.server.Unlock(ctx, request)
		return err
	})
	return response, err
}

// retry repeats a call until a server answers, or the time is over. With retriesAll, it also does so after errors of the server.
func (c *Client) retry(ctx context.Context, end time.Duration, retriesAll bool, call func(context.Context) error) error {
	for c.open.Err() == nil {
		if err := ctx.Err(); err != nil {
			return err
		}
		attempt, cancel := context.WithTimeout(ctx, earlier(callTimeout, end-now()))
		err := call(attempt)
		cancel()
		if err == nil {
			return nil
		}
		if !isTransient(err) && !retriesAll || now()+retryPause > end {
			return fromGRPC(err)
		}
		pause(ctx, retryPause)
	}
	return ErrClosed
}

// pause waits until the time is over or the context ends. It returns true if the context has not ended.
func pause(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func earlier(a, b time.Duration) time.Duration {
	if a < b {
		return a
	}
	return b
}

func later(a, b time.Duration) time.Duration {
	if a > b {
		return a
	}
	return b
}
