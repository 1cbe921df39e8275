package ticketlock

// Goal: copies of a memory snapshot, which can get the same random bytes, do not share a lock.

import (
	"errors"
	"testing"
	"testing/cryptotest"
)

func TestCopiesOfASnapshotExcludeEachOther(t *testing.T) {
	client, other := connect(t)
	awaitSession(client)
	awaitSession(other)
	cryptotest.SetGlobalRandom(t, 1)
	must(client.Lock(background, "k", LockOptions{}))
	cryptotest.SetGlobalRandom(t, 1)
	check(t, errors.Is(errorOf(other.TryLock(background, "k", LockOptions{})), ErrNotAcquired), true)
}
