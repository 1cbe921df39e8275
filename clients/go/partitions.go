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
	// Two partitions can refer to each other until both have read a new assignment, so all hops but the first have a pause.
	hopsMax  = 8
	hopPause = 200 * time.Millisecond
	// A store has at most 1,000 prefixes. Older servers do not name the prefix, and then each key needs an entry.
	routesMax = 4096
)

// routes remembers which servers own which keys. It maps prefixes to endpoints with commas between them.
type routes map[string]string

// longestPrefix returns the entry for a key, if there is one.
func (r routes) longestPrefix(key string) (prefix string, ok bool) {
	for length := len(key); length >= 0 && len(r) > 0; length-- {
		if _, ok := r[key[:length]]; ok {
			return key[:length], true
		}
	}
	return "", false
}

func (r routes) learn(key, prefix, endpoints string) {
	// Longer prefixes are out of date, and would lead to the wrong server again.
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

// follow learns from the error that a connection has returned for a key. It returns nil if the call should be repeated, and otherwise
// the error for the caller. The mutex must not be locked.
func (c *Client) follow(ctx context.Context, key string, cause error, source *connection, hops int) error {
	var err *Error
	if !c.followsPartitions || hops >= hopsMax || !errors.As(cause, &err) || err.Reason != "WRONG_PARTITION" {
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
	pause := time.NewTimer(hopPause)
	defer pause.Stop()
	select {
	case <-pause.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// safeEndpoints returns those endpoints of a list to which the credentials may go.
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
