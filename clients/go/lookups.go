package ticketlock

// This file resolves hostnames and caches their addresses, so that slow DNS only delays the first connection. A cached address may now
// belong to a different server, so the client only uses it if the server reports the store ID that the client already knows.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"strings"
	"time"

	pb "ticketlock/v1"
)

const (
	// Once a lookup has been running for this long, connection attempts fall back to the cached addresses.
	slowLookupThreshold = 250 * time.Millisecond
	// A lookup that has been running for this long may never finish, so the next connection attempt starts a new one.
	lookupAgeMax = 10 * time.Second
	// Bounds the DNS cache, because servers can redirect the client to any number of hostnames.
	namesMax = 1024
)

// hostName is the DNS cache entry for one hostname. The client's mutex protects the entry and its lookups.
type hostName struct {
	host   string
	latest *lookup
	// The newest successful lookup, or nil. A failed lookup never replaces it, because glibc can report a DNS outage as "no such name".
	answer *lookup
}

// lookup is one DNS resolution of a hostname. It can outlive the connection attempt that started it.
type lookup struct {
	name *hostName
	// finished is set to never until done is closed.
	started, finished time.Duration
	done              chan struct{}
	// A finished lookup has either addresses or an error.
	addresses []string
	err       error
	wasLogged bool
}

// lookUp returns the lookup in flight for host, or starts a new one if there is none or it is too old. The caller must hold the mutex.
func (c *connection) lookUp(host string, now time.Duration) *lookup {
	name := c.names[host]
	if name == nil {
		name = c.addName(host)
	} else if name.latest.isRunning() && now-name.latest.started < lookupAgeMax {
		return name.latest
	}

	name.latest = &lookup{name: name, started: now, finished: never, done: make(chan struct{})}
	// Close must not wait for this goroutine, because the resolver may ignore the cancellation of its context.
	go c.runLookup(name.latest)
	return name.latest
}

func (s *shared) addName(host string) *hostName {
	for other := range s.names {
		if len(s.names) < namesMax {
			break
		}
		delete(s.names, other)
	}
	s.names[host] = &hostName{host: host}
	return s.names[host]
}

func (c *connection) runLookup(q *lookup) {
	addresses, err := c.settings.lookUpHost(c.ctx, q.name.host)
	if err == nil && len(addresses) == 0 {
		err = errors.New("DNS resolution of " + q.name.host + " failed: no addresses found")
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	q.addresses = addresses
	q.err = err
	q.finished = now()
	if previous := q.name.answer; err == nil && (previous == nil || previous.started <= q.started) {
		q.name.answer = q
	}
	close(q.done)
}

func (q *lookup) isRunning() bool { return q != nil && q.finished == never }

func (q *lookup) unfinished() error {
	return errors.New("DNS resolution of " + q.name.host + " is still pending")
}

// lookUpOthers starts resolving the other endpoints that have no cached addresses yet, so that a failover does not have to wait for DNS.
// The caller must hold the mutex.
func (c *connection) lookUpOthers(current string, now time.Duration) {
	for _, endpoint := range c.servers.endpoints {
		_, authority, _ := strings.Cut(endpoint, "://")
		host, _ := splitPort(authority)
		isKnown := parseAddress(host) != nil || c.names[host] != nil && c.names[host].answer != nil
		if endpoint != current && !isKnown && findProxy(authority, c.settings.getenv) == nil {
			c.lookUp(host, now)
		}
	}
}

// hasResolvingAlternative reports whether any endpoint other than current is an IP address or was resolved by its latest lookup. The caller
// must hold the mutex.
func (c *connection) hasResolvingAlternative(current string) bool {
	for _, endpoint := range c.servers.endpoints {
		_, authority, _ := strings.Cut(endpoint, "://")
		host, _ := splitPort(authority)
		name := c.names[host]
		if endpoint != current && (parseAddress(host) != nil || name != nil && name.latest == name.answer) {
			return true
		}
	}
	return false
}

// resolve returns the IP:PORT addresses for HOST:PORT. On success, it returns at least one.
func (c *connection) resolve(ctx context.Context, l *link, peer string) ([]string, error) {
	c.update(l, func(time.Duration) { l.requiredStore = nil })
	host, port := splitPort(peer)
	if parseAddress(host) != nil {
		return []string{peer}, nil
	}

	answer, err := c.awaitAnswer(ctx, l, host)
	if err != nil {
		return nil, err
	}
	var addresses []string
	for _, address := range answer.addresses {
		addresses = append(addresses, net.JoinHostPort(address, port))
	}
	return addresses, answer.err
}

// awaitAnswer resolves host and returns the finished lookup that this connection attempt should use. It only waits beyond
// slowLookupThreshold if no earlier result is usable.
func (c *connection) awaitAnswer(ctx context.Context, l *link, host string) (*lookup, error) {
	c.mu.Lock()
	q := c.lookUp(host, now())
	c.mu.Unlock()
	slow := time.NewTimer(q.started + slowLookupThreshold - now())
	defer slow.Stop()

	var answer *lookup
	for answer == nil {
		select {
		case <-q.done:
		case <-slow.C:
		case <-ctx.Done():
			c.update(l, func(time.Duration) { l.awaited = nil })
			return nil, q.unfinished()
		}
		c.update(l, func(now time.Duration) {
			answer = c.chooseAnswer(l, q, now)
			if answer == nil {
				l.awaited = q
			} else if l.awaited != nil {
				l.awaited = nil
				// Restart the response timeout, so that the wait for DNS does not count against the server.
				l.onResponse(now)
			}
		})
	}
	return answer, nil
}

// chooseAnswer picks the lookup for a connection attempt: a fresh result if there is one, else the cached result if the store ID is known,
// else the failed lookup q. It returns nil if the attempt has to keep waiting for q. The caller must hold the mutex.
func (c *connection) chooseAnswer(l *link, q *lookup, now time.Duration) *lookup {
	answer := q.name.answer
	if answer != nil && (answer.started >= q.started || c.hasJustArrived(answer, now)) {
		return answer
	}

	if q.isRunning() {
		c.session.slowLookup = q
	}
	if answer != nil && c.session.storeID != nil {
		l.requiredStore = c.session.storeID
		return answer
	} else if q.isRunning() {
		return nil
	}
	return q
}

// hasJustArrived reports whether answer is a slow lookup that finished recently, during the current search for a server. Such a result
// counts as fresh, not cached, for long enough to try every endpoint and one redirect. Otherwise, a client whose DNS is always slow could
// never connect to a new store.
func (c *connection) hasJustArrived(answer *lookup, now time.Duration) bool {
	round := time.Duration(len(c.servers.endpoints)+1) * responseTimeout
	if c.session.storeID == nil {
		// A client that has no store ID yet cannot use cached addresses. It still has to query a standby again while it resolves the
		// hostname in that standby's redirect, so results stay fresh for longer.
		round = max(round, lookupAgeMax)
	}
	wasLate := answer.finished-answer.started > slowLookupThreshold
	return wasLate && answer.finished > c.streamLostAt && now-answer.finished < round
}

// verifyStore checks the store ID on a stream to a cached address, given the result of the first Recv. It returns nil if the message may be
// passed to the session. Unless the server reports the expected store ID, the returned error looks like a network error, so it neither
// rejects a request nor redirects the client.
func (l *link) verifyStore(ctx context.Context, server pb.LockServiceClient, message *pb.SessionResponse, cause error) error {
	if cause == nil {
		if bytes.Equal(message.GetWelcome().GetStoreId(), l.requiredStore) {
			return nil
		}
		const format = "DNS resolution of %s is slow or failing, and the server at the cached address uses a different store"
		return fmt.Errorf(format, l.endpoint)
	}

	err := fromGRPC(cause)
	if err.Reason == noReason {
		return cause
	}
	info, _ := server.GetServerInfo(ctx, &pb.GetServerInfoRequest{})
	if bytes.Equal(info.GetStoreId(), l.requiredStore) {
		return cause
	}
	const format = "DNS resolution of %s is slow or failing, " +
		"and the server at the cached address did not report the expected store ID: %v"
	return fmt.Errorf(format, l.endpoint, err)
}

// explainDeadline logs, once per lookup, that a caller's deadline expired while DNS resolution was pending. The returned error cannot say
// so, because applications compare context errors with ==. The caller must not hold the mutex.
func (c *connection) explainDeadline(err error) {
	if err != context.DeadlineExceeded {
		return
	}

	c.mu.Lock()
	q := c.session.slowLookup
	isNews := q.isRunning() && !q.wasLogged
	if isNews {
		q.wasLogged = true
	}
	c.mu.Unlock()
	if isNews {
		log.Printf("ticketlock: a call exceeded its context deadline; %v", q.unfinished())
	}
}
