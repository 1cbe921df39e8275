package main

// This file takes the same lock with the library of each service.

import (
	"context"
	"math"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/jackc/pgx/v5"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"ticketlock"
)

const (
	key = "waiting"
	ttl = 30 * time.Second
)

var ctx = context.Background()

// lock waits until its client holds the lock.
type lock func() (unlock func())

// Each function creates one client.
var libraries = map[string]func(address string) lock{
	"ticketlock":  withTicketlock,
	"pgx":         withAdvisoryLock,
	"etcd":        withEtcd,
	"rueidislock": withRueidislock,
	"redsync":     func(address string) lock { return withRedsync(address) },
	"redsync-5ms": func(address string) lock { return withRedsync(address, redsync.WithRetryDelay(5*time.Millisecond)) },
}

func withTicketlock(address string) lock {
	client := must(ticketlock.NewClient(ticketlock.ClientOptions{Endpoints: address}))
	return func() func() {
		held := must(client.Lock(ctx, key, ticketlock.LockOptions{TTL: ttl}))
		return func() { check(held.Unlock()) }
	}
}

func withAdvisoryLock(address string) lock {
	connection := must(pgx.Connect(ctx, "postgres://postgres@"+address+"/postgres?sslmode=disable"))
	return func() func() {
		// With an argument, pgx prepares the statement.
		must(connection.Exec(ctx, "select pg_advisory_lock($1)", 1))
		return func() { must(connection.Exec(ctx, "select pg_advisory_unlock($1)", 1)) }
	}
}

func withEtcd(address string) lock {
	client := must(etcd.New(etcd.Config{Endpoints: []string{address}}))
	session := must(concurrency.NewSession(client, concurrency.WithTTL(int(ttl.Seconds()))))
	mutex := concurrency.NewMutex(session, key)
	return func() func() {
		check(mutex.Lock(ctx))
		return func() { check(mutex.Unlock(ctx)) }
	}
}

// withRueidislock keeps the default KeyMajority, although one server needs only one key. With 1, the cleanup of a failed attempt can
// run before the failure is counted. It then removes the waiter from the notifications, so the waiter never returns.
func withRueidislock(address string) lock {
	locker := must(rueidislock.NewLocker(rueidislock.LockerOption{
		ClientOption:   rueidis.ClientOption{InitAddress: []string{address}},
		KeyValidity:    ttl,
		NoLoopTracking: true,
		// After an attempt has timed out, by default after 20 ms, a waiter waits for a notification that may never come.
		TryNextAfter: ttl,
	}))
	return func() func() {
		_, unlock, err := locker.WithContext(ctx, key)
		check(err)
		return unlock
	}
}

func withRedsync(address string, options ...redsync.Option) lock {
	pool := goredis.NewPool(redis.NewClient(&redis.Options{Addr: address}))
	options = append(options, redsync.WithExpiry(ttl), redsync.WithTries(math.MaxInt))
	mutex := redsync.New(pool).NewMutex(key, options...)
	return func() func() {
		check(mutex.Lock())
		return func() { must(mutex.Unlock()) }
	}
}
