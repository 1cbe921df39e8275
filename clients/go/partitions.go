package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"time"
)

const (
	// The maximum number of partition redirects per call, and the delay before each one except the first. Two partitions can redirect to
	// each other until both have read a new assignment.
	hopsMax  = 8
	hopDelay = 200 * time.Millisecond
	// Bounds the route cache. A store has at most 1,000 prefixes, but reassignments can leave stale routes behind.
	routesMax = 4096
)

// routes caches which servers own which keys. It maps a key prefix to a comma-separated list of endpoints.
type routes map[string]string

// longestPrefix returns the longest prefix of key that has a route, if any.
func (r routes) longestPrefix(key string) (prefix string, ok bool) {
	for length := len(key); length >= 0 && len(r) > 0; length-- {
		if _, ok := r[key[:length]]; ok {
			return key[:length], true
		}
	}
	return "", false
}

func (r routes) learn(key, prefix, endpoints string) {
	// Routes for longer prefixes of this key are stale, and would lead to the wrong server again.
	for known, ok := r.longestPrefix(key); ok && len(known) >= len(prefix); known, ok = r.longestPrefix(key) {
		delete(r, known)
	}
	for other := range r {
		if len(r) < routesMax {
			break
		}
		delete(r, other)
	}
	r[prefix] = endpoints
}

// follow handles a partition redirect. If cause is a redirect that the client may follow, it caches the new route and returns nil to
// request a retry. Otherwise, it returns the error for the caller. The caller must not hold the mutex.
func (c *Client) follow(ctx context.Context, key string, cause error, source *connection, hops int) error {
	err, ok := errors.AsType[*Error](cause)
	if !c.followsPartitions || hops >= hopsMax || !ok || err.Reason != "WRONG_PARTITION" {
		return cause
	}
	metadata := err.Metadata()
	c.mu.Lock()
	needsTLS := source.servers.usedTLS
	c.mu.Unlock()
	endpoints := c.settings.safeEndpoints(metadata["endpoints"], needsTLS)
	if endpoints == "" {
		return cause
	}
	prefix, ok := metadata["prefix"]
	if !ok || !strings.HasPrefix(key, prefix) {
		prefix = key
	}
	c.mu.Lock()
	c.routes.learn(key, prefix, endpoints)
	c.mu.Unlock()
	if hops == 0 {
		return nil
	}
	delay := time.NewTimer(hopDelay)
	defer delay.Stop()
	select {
	case <-delay.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// safeEndpoints filters a redirect's list of endpoints down to those that the client may send its credentials to.
func (s *settings) safeEndpoints(list string, needsTLS bool) string {
	var safe []string
	for _, text := range splitEndpoints(list) {
		endpoint, err := s.parse(text)
		if err == nil && needsTLS && !isTLS(endpoint) {
			err = fmt.Errorf("endpoint %q: cannot follow a partition redirect from TLS to plaintext; "+
				"configure the servers to advertise https addresses", text)
		}
		if err != nil {
			log.Printf("ticketlock: ignoring a partition redirect: %v", err)
			continue
		}
		safe = append(safe, endpoint)
	}
	return strings.Join(safe, ",")
}
