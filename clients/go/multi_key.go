package ticketlock

// This file implements multi-key locking. WithLocks acquires keys in the same order as the clients in all other languages, and batches the
// requests into chains where possible (see chain.go).

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"
)

const (
	// The maximum length of a chain. If a key is contended, the requests after it are resent, so a longer chain would waste more.
	chainKeysMax = 100
	// An upper bound on the bytes that the call ID, the IfGranted condition and the Protobuf prefixes add to a chained request.
	chainedOverheadBytes = 32
)

// WithLocks calls work with all keys locked. It behaves like [Client.WithLock], but the callback receives a map from key to lock, and its
// context is cancelled as soon as any of the locks is no longer held.
//
// Keys are deduplicated and acquired in UTF-8 byte order, so multi-key calls cannot deadlock each other. An empty list is rejected with
// INVALID_KEY. Options apply per key, except that WaitTimeout is a single timeout across all keys.
//
// If a lock is lost while the call waits for a later key, it returns [ErrLockLost] without starting the callback. Any failure releases the
// locks acquired so far.
//
// To save round trips, the client requests up to 100 uncontended keys at once, as many as fit in one message. Ten keys typically take one
// round trip. With UUIDs in the keys, 100 keys take 5 to 19 round trips, and 500 keys take 45 or more. Once, Sequence, RecordRun, Newest,
// MinHold and LockDelay each disable batching.
func (c *Client) WithLocks(
	ctx context.Context, keys []string, options LockOptions, work func(context.Context, map[string]*Lock) error,
) error {
	if len(keys) == 0 {
		return invalid("key", "keys", "the list is empty; pass at least one key")
	}
	r := c.newRun(ctx)
	e := r.attempt(inLockingOrder(keys), options, func(ctx context.Context) error {
		locks := make(map[string]*Lock, len(r.locks))
		for _, lock := range r.locks {
			locks[lock.Key()] = lock
		}
		return work(ctx, locks)
	})
	return conclude(e)
}

func inLockingOrder(keys []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(keys)))
}

// isPlain reports whether a lock with these options can be acquired and released again without affecting later requests. Only such locks
// are chained.
func (o *LockOptions) isPlain() bool {
	return !o.isJob() && !o.Newest && o.MinHold == 0 && o.LockDelay == 0
}

// startChain requests as many of the leading keys as possible in one chain. It returns nil if the first key has to be requested on its own.
func (r *run) startChain(keys []string, request *lockRequest) (*chain, []*Lock) {
	if len(keys) < 2 || request.avoidsChains || !request.options.isPlain() {
		return nil, nil
	}
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed || r.ctx.Err() != nil {
		return nil, nil
	}
	conn := c.connectionFor(keys[0], true)
	locks := c.locksForChain(keys, request, conn.session)
	if len(locks) < 2 {
		return nil, nil
	}

	tickets := make([]*ticket, len(locks))
	for i, l := range locks {
		l.hold.connection = conn
		tickets[i] = &l.hold.ticket
	}
	ch := conn.session.lockChain(tickets)
	conn.wake()
	return ch, locks
}

// locksForChain creates locks for the leading keys that can be sent in one message on session s. The caller must hold the mutex.
func (c *Client) locksForChain(keys []string, request *lockRequest, s *session) (locks []*Lock) {
	endpoints := c.endpointsFor(keys[0])
	outer := request.outer
	bytes := 0
	for _, key := range keys {
		isFull := len(locks) >= chainKeysMax || len(locks) >= s.chainRoom()
		if isFull || c.endpointsFor(key) != endpoints || c.holdToReenter(key, request) != nil {
			break
		}
		lock := c.newLock(key, request, outer)
		bytes += proto.Size(lock.hold.ticket.request(now())) + chainedOverheadBytes
		if bytes > s.outbox.batchBytes {
			break
		}
		locks = append(locks, lock)
		outer = lock.hold
	}
	return locks
}

// finishChain waits for the chained requests, adds the granted locks to the run and cancels the rest. It returns nil if the run can
// continue with the next key.
func (r *run) finishChain(ch *chain, locks []*Lock, request *lockRequest) error {
	err := awaitGrants(r.ctx, locks)

	c := r.client
	conn := locks[0].hold.connection
	c.mu.Lock()
	for len(locks) > 0 && locks[0].token != 0 {
		r.addLock(popFirst(&locks), request)
	}
	for _, l := range locks {
		r.cancelChainedRequest(l.hold, err)
	}
	// Order: wake comes after all cancellations. It can end the stream, and the session must not see a partly cancelled chain at that
	// point.
	conn.wake()
	request.avoidsChains = ch.hasFallenBack()
	c.mu.Unlock()
	if len(locks) == 0 || err == errLeftOut || err == errSessionFull || request.observed.dropMetadata(locks[0].Key(), err) {
		return nil
	}

	if err := c.follow(r.ctx, locks[0].Key(), err, conn, 0); err != nil {
		conn.explainDeadline(err)
		request.observed.noteFailure(&locks[0].hold.ticket)
		return err
	}
	request.avoidsChains = true
	return nil
}

// cancelChainedRequest cancels a chained request, and records any resulting unlock so that abandon can wait for it. The caller must hold
// the mutex.
func (r *run) cancelChainedRequest(h *hold, err error) {
	h.cancelRequest(err)
	if h.ticket.phase == unlocking {
		answer := make(chan error, 1)
		h.unlockers = append(h.unlockers, answer)
		r.cancellations = append(r.cancellations, answer)
	}
}

// awaitGrants waits for the locks in order. It returns the first request error or the context's error, or nil if all are granted.
func awaitGrants(ctx context.Context, locks []*Lock) error {
	for _, l := range locks {
		select {
		case err := <-l.hold.answer:
			if err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// withKey appends the key to a server error's message. It truncates the key, because an invalid key can be arbitrarily long.
func withKey(err error, key string) error {
	details, ok := errors.AsType[*Error](err)
	if !ok || details.kind != nil {
		return err
	}
	named := details.copy()
	named.Message += fmt.Sprintf(" (for key %.200q)", key)
	return named
}
