//go:build linux

// Goal: a lock reports its pool member, and a request is told about the freezes and promotions that affect it.

package ticketlock

import (
	"errors"
	"fmt"
	"regexp"
	"testing"
	"time"
)

func (p *process) operate(arguments ...string) {
	runCommand(append(arguments, "--endpoint", "http://"+p.address, "--owner", "alice")...)
}

// observe requests a lock in another goroutine, and returns a channel of its OnWait updates.
func observe(client *Client, key string, options LockOptions) (*waiter, <-chan WaitStatus) {
	w := &waiter{err: make(chan error, 1)}
	statuses := make(chan WaitStatus, 100)
	options.OnWait = func(status WaitStatus) { statuses <- status }
	go func() {
		var err error
		w.lock, err = client.Lock(background, key, options)
		w.err <- err
	}()
	return w, statuses
}

func TestPoolMembersSurviveARestart(t *testing.T) {
	t.Parallel()
	store := "file:" + t.TempDir() + "/store"
	member := LockOptions{PoolMember: true}
	server := startServer(t, "--store", store, "--listen", ownLoopbackAddress()+":0")
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	check(t, reasonOf(errorOf(client.Lock(background, "k", member))), "INVALID_PERMITS")
	server.operate("pool", "set", "k", "--members", "a,b")
	check(t, reasonOf(errorOf(client.Lock(background, "k", LockOptions{PoolMember: true, Capacity: 2}))), "INVALID_PERMITS")
	first := must(client.Lock(background, "k", member))
	second := must(client.TryLock(background, "k", LockOptions{Permits: 1}))
	check(t, []string{first.Member(), second.Member(), must(client.Lock(background, "other", LockOptions{})).Member()}, []string{"a", "b", ""})
	w, statuses := observe(client, "k", member)
	check(t, receive(statuses), WaitStatus{})

	server.kill()
	startServer(t, "--store", store, "--listen", server.address)
	check(t, second.Unlock(), nil)
	check(t, receive(w.err), nil)
	check(t, w.lock.Member(), "b")
	check(t, must(client.Lock(first.Context(), "k", LockOptions{PoolMember: true, Reentrant: true})).Member(), "a")
}

func TestMembersAreACopyAndReachAReentry(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	server.operate("pool", "set", "k", "--members", "a,b")
	lock := must(client.Lock(background, "k", LockOptions{Permits: 2}))
	lock.Members()[0] = "changed"
	inner := must(client.Lock(lock.Context(), "k", LockOptions{Permits: 2, Reentrant: true}))
	check(t, inner.Members(), []string{"a", "b"})
	check(t, must(client.Lock(background, "other", LockOptions{})).Members(), nil)
}

func TestFreezeIsNamedInARefusal(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	server.operate("freeze", "deploy/", "--for", "1h", "--reason", "release")
	for _, err := range []error{
		errorOf(client.TryLock(background, "deploy/web", LockOptions{})),
		errorOf(client.Lock(background, "deploy/web", LockOptions{WaitTimeout: 50 * time.Millisecond})),
	} {
		if !errors.Is(err, ErrNotAcquired) || !regexp.MustCompile(`alice.*: frozen until \d{4}-\S+: release$`).MatchString(err.Error()) {
			t.Errorf("the error does not name the freeze: %v", err)
		}
	}
}

func TestWaiterSeesAFreezeAndAPromotion(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address, Owner: "ci"})
	holder := must(client.Lock(background, "deploy/web", LockOptions{}))
	server.operate("freeze", "deploy/", "--for", "1h", "--reason", "release")
	build, ofBuild := observe(client, "deploy/web", LockOptions{})
	freeze := receive(ofBuild).Freeze
	check(t, []any{freeze.By, freeze.Reason, time.Until(freeze.Until).Round(time.Hour)}, []any{"alice", "release", time.Hour})
	hotfix, ofHotfix := observe(client, "deploy/web", LockOptions{})
	check(t, receive(ofHotfix).Ahead, uint64(1))

	ticket := must(client.Get(background, "deploy/web")).Waiters[1].Ticket
	server.operate("promote", "deploy/web", "--ticket", fmt.Sprint(ticket), "--reason", "hotfix")
	for statuses, isOwn := range map[<-chan WaitStatus]bool{ofBuild: false, ofHotfix: true} {
		status := receive(statuses)
		for status.Promotion == nil {
			status = receive(statuses)
		}
		check(t, *status.Promotion, Promotion{By: "alice", Reason: "hotfix", Owner: "ci", IsOwn: isOwn})
		check(t, status.Freeze == nil, isOwn)
	}
	check(t, holder.Unlock(), nil)
	check(t, receive(hotfix.err), nil)
	check(t, hotfix.lock.Unlock(), nil)
	server.operate("thaw", "deploy/")
	check(t, receive(build.err), nil)
}
