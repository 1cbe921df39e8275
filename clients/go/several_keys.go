package ticketlock

// WithLocks takes several keys in the order that the clients of all languages use. It requests them in chains if it can: see chain.go.

import (
	"context"
	"errors"
	"fmt"
	"sort"

	"google.golang.org/protobuf/proto"
)

const (
	// If a key is busy, the later members are sent again, so a longer chain would waste more.
	chainKeysMax = 100
	// The most that the id, the condition and the prefixes add to a request.
	memberOverheadBytes = 32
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

func inLockingOrder(keys []string) (unique []string) {
	sorted := append([]string(nil), keys...)
	sort.Strings(sorted)
	for i, key := range sorted {
		if i == 0 || key != sorted[i-1] {
			unique = append(unique, key)
		}
	}
	return unique
}

// isPlain returns true if a lock with these options can be given back without any effect on later requests.
func (o *LockOptions) isPlain() bool {
	return !o.isJob() && !o.Newest && o.MinHold == 0 && o.LockDelay == 0
}

// startChain requests the first keys together. It returns nil if the first one has to go alone.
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

// locksForChain returns new locks for the first keys that can share a message of the session. It needs the mutex.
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
		bytes += proto.Size(lock.hold.ticket.request(now())) + memberOverheadBytes
		if bytes > s.outbox.batchBytes {
			break
		}
		locks = append(locks, lock)
		outer = lock.hold
	}
	return locks
}

// finishChain waits for the members, and adds the granted ones to the run. It returns nil if the call can go on with the next key.
func (r *run) finishChain(ch *chain, locks []*Lock, request *lockRequest) error {
	err := awaitGrants(r.ctx, locks)

	c := r.client
	conn := locks[0].hold.connection
	c.mu.Lock()
	for len(locks) > 0 && locks[0].token != 0 {
		r.addLock(popFirst(&locks), request)
	}
	for _, l := range locks {
		r.withdrawMember(l.hold, err)
	}
	// Order: this can end the stream, which must not find a chain that is only partly cancelled.
	conn.wake()
	request.avoidsChains = ch.hasFallenBack()
	c.mu.Unlock()
	if len(locks) == 0 || err == errLeftOut || err == errSessionFull {
		return nil
	}

	if err := c.follow(r.ctx, locks[0].Key(), err, conn, 0); err != nil {
		conn.explainDeadline(err)
		return err
	}
	request.avoidsChains = true
	return nil
}

// withdrawMember needs the mutex.
func (r *run) withdrawMember(h *hold, err error) {
	h.withdraw(err)
	if h.ticket.phase == unlocking {
		answer := make(chan error, 1)
		h.unlockers = append(h.unlockers, answer)
		r.cancellations = append(r.cancellations, answer)
	}
}

// awaitGrants returns the first answer that is no grant, or the error of the context.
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

// withKey adds the key to an error of the server. It shortens the key, because an invalid one can have any length.
func withKey(err error, key string) error {
	var details *Error
	if !errors.As(err, &details) || details.kind != nil {
		return err
	}
	named := details.copy()
	named.Message += fmt.Sprintf(" (for key %.200q)", key)
	return named
}
