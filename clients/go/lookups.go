package ticketlock

// This file looks up names, and remembers their addresses, so that a slow lookup only delays the first connection. A remembered address
// may belong to another server by now, so the client only uses it if that shows the known store.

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
	// The time from the start of a lookup after which attempts use the remembered addresses.
	promptLookup = 250 * time.Millisecond
	// An older lookup may never finish, so the next attempt starts another one.
	lookupAgeMax = 10 * time.Second
	// Servers can refer to any number of names.
	namesMax = 1024
)

// hostName is what a client knows about a name. The mutex of the client protects it, and its lookups.
type hostName struct {
	host   string
	latest *lookup
	// The newest lookup that has found addresses, or nil. A failure never replaces it: glibc can report a DNS outage as "no such name".
	answer *lookup
}

// lookup is one question to the resolver. It outlives the attempt that has started it.
type lookup struct {
	name *hostName
	// The latter is never until done is closed.
	started, finished time.Duration
	done              chan struct{}
	// A finished lookup has one of both.
	addresses []string
	err       error
	wasLogged bool
}

// lookUp joins the running lookup of a name, or starts one. It needs the mutex.
func (c *connection) lookUp(host string, now time.Duration) *lookup {
	name := c.names[host]
	if name == nil {
		name = c.addName(host)
	} else if name.latest.isRunning() && now-name.latest.started < lookupAgeMax {
		return name.latest
	}

	name.latest = &lookup{name: name, started: now, finished: never, done: make(chan struct{})}
	// Close must not wait for this goroutine, because the resolver can ignore the end of its context.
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

// lookUpOthers asks for the unknown names of the list, so that a take-over does not have to wait for them. It needs the mutex.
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

// hasResolvingAlternative reports whether another endpoint is an IP address, or its latest lookup has succeeded. It needs the mutex.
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

// resolve returns the addresses of HOST:PORT. Without an error, there is at least one.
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

// awaitAnswer returns the finished lookup that an attempt uses. It only waits for a slow one if it cannot use an earlier one.
func (c *connection) awaitAnswer(ctx context.Context, l *link, host string) (*lookup, error) {
	c.mu.Lock()
	q := c.lookUp(host, now())
	c.mu.Unlock()
	slow := time.NewTimer(q.started + promptLookup - now())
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
				// The server has the full time.
				l.onResponse(now)
			}
		})
	}
	return answer, nil
}

// chooseAnswer returns nil if the attempt has to wait for its lookup. It needs the mutex.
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

// hasJustArrived returns true for a late answer in the present search for a server. It stays fresh until each endpoint and a referral
// have had their turns. Otherwise, a client whose lookups are always slow could never reach a new store.
func (c *connection) hasJustArrived(answer *lookup, now time.Duration) bool {
	round := time.Duration(len(c.servers.endpoints)+1) * silenceMax
	if c.session.storeID == nil {
		// A new client cannot use remembered addresses, but has to ask a standby again while it looks up the name in the referral.
		round = later(round, lookupAgeMax)
	}
	wasLate := answer.finished-answer.started > promptLookup
	return wasLate && answer.finished > c.streamLostAt && now-answer.finished < round
}

// verifyStore checks the first result of a stream to a remembered address. It returns nil if the session may see the message. Unless the
// server shows the known store, the error is like one of the network, so it neither ends a request nor refers to another server.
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

// explainDeadline logs once that a lookup has outlasted a caller's context. Programs compare the error of a context with ==, so that
// error cannot name the lookup. The mutex must not be locked.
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
