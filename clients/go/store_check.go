package ticketlock

// This file detects independent servers in one endpoint list, which would each grant the same lock. A server with a file or memory store
// cannot have standbys, so every other endpoint must be another address of that server.

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"time"

	pb "ticketlock/v1"
)

// How long the other endpoints have to report their store ID. A hung endpoint delays the first connection this long.
const storeCheckTimeout = 400 * time.Millisecond

// compareStores fails if welcome is the session's first, comes from a file or memory store, and another endpoint reports a different store
// ID. It ignores endpoints that fail or respond too late. The caller must not hold the mutex.
func (c *connection) compareStores(l *link, welcome *pb.Welcome, token accessToken) *Error {
	isFirst := false
	c.update(l, func(now time.Duration) {
		isFirst = c.session.storeID == nil
		l.onResponse(now)
	})
	if !isFirst || welcome.Store != "file" && welcome.Store != "memory" {
		return nil
	}

	ctx, cancel := context.WithTimeout(l.ctx, storeCheckTimeout)
	defer cancel()
	// Each endpoint sends exactly one result.
	results := make(chan *Error, len(c.servers.endpoints))
	current := hostAndPort(l.endpoint)
	for _, endpoint := range c.servers.endpoints {
		if hostAndPort(endpoint) == current {
			results <- nil
			continue
		}
		c.start(func() {
			if id := c.fetchStoreID(ctx, endpoint, token); id != nil && !bytes.Equal(id, welcome.StoreId) {
				results <- differentStores(current, hostAndPort(endpoint))
			} else {
				results <- nil
			}
		})
	}

	for range c.servers.endpoints {
		select {
		case err := <-results:
			if err != nil {
				return err
			}
		case <-ctx.Done():
			return nil
		}
	}
	return nil
}

// fetchStoreID returns the store ID of the server at endpoint, or nil after any error. Its socket is closed when ctx is done.
func (c *connection) fetchStoreID(ctx context.Context, endpoint string, token accessToken) []byte {
	l := &link{endpoint: endpoint, ctx: ctx}
	// Dialing records its progress in a connection, so use a separate one. It is marked as closed so that it never runs a step.
	probe := &connection{
		shared:  c.shared,
		session: &session{},
		servers: newServers(c.settings, []string{endpoint}),
		closed:  true,
		ctx:     c.ctx,
		link:    l,
	}
	route, socket, err := probe.dial(l)
	if err != nil {
		return nil
	}
	server, err := probe.newChannel(l, route, socket)
	if err != nil {
		return nil
	}
	info, err := server.GetServerInfo(c.settings.withHeaders(ctx, token), &pb.GetServerInfoRequest{})
	if err != nil {
		return nil
	}
	probe.update(l, func(time.Duration) { probe.keepPath(l) })
	return info.StoreId
}

func differentStores(first, second string) *Error {
	const format = "the servers at %s and %s use different stores, so both could grant the same lock; " +
		"configure only one of these endpoints, or give the servers a shared PostgreSQL or etcd store"
	return &Error{Reason: "DIFFERENT_STORES", Message: fmt.Sprintf(format, first, second)}
}

// hostAndPort returns the part of a parsed endpoint that all spellings of its URL share.
func hostAndPort(endpoint string) string {
	_, address, _ := strings.Cut(endpoint, "://")
	return strings.ToLower(address)
}
