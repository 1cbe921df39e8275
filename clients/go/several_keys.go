package ticketlock

// WithLocks takes several keys in the order that the clients of all languages use.

import (
	"context"
	"errors"
	"fmt"
	"sort"
)

// WithLocks is like [Client.WithLock] for several keys. It takes them one after the other, sorted by their bytes and without
// duplicates, so such calls cannot deadlock with each other. The options apply to each key, but WaitTimeout limits the whole wait.
//
// The work gets the locks by their keys, and its context ends with any of them. If a lock is lost during the wait for a later key, the
// call returns ErrLockLost without starting the work. Each failure releases the locks that the call already has.
func (c *Client) WithLocks(
	ctx context.Context, keys []string, options LockOptions, work func(context.Context, map[string]*Lock) error,
) error {
	if len(keys) == 0 {
		return invalid("key", "keys", "the list is empty; name at least one key")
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

// withKey adds the key to an error of the server. It shortens the key, because an invalid one can have any length.
func withKey(err error, key string) error {
	var details *Error
	if !errors.As(err, &details) || details.kind != nil {
		return err
	}
	named := details.copy()
	named.Message += fmt.Sprintf(" (for the key %.200q)", key)
	return named
}
