package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "ticketlock/v1"
)

const (
	// How long a server may take to accept a connection, or to respond, before it counts as unresponsive. Measured in session.runTime,
	// which excludes client stalls.
	responseTimeout = 2 * time.Second
	// The client pings the server after this long without a response. Otherwise, a server could hang unnoticed between two heartbeats.
	pingInterval = 2500 * time.Millisecond
	// The minimum interval at which the writer checks whether the access token has changed.
	tokenInterval = time.Second
	// How long a connection attempt or a unary call waits for Hooks.Token. The wait counts toward responseTimeout.
	tokenTimeout = 500 * time.Millisecond
	// How long the writer and pings wait for Hooks.Token. It is short because they must not delay renewals.
	shortTokenTimeout = 10 * time.Millisecond
	// How long the writer waits for the server to accept a new JWT.
	jwtCheckTimeout = time.Second
	// The base64 encoding of the start of a JWT's header.
	jwtPrefix = "eyJ"
)

// shared is the state that a Client shares with all its connections.
type shared struct {
	settings *settings
	// Protects all state of the client, its connections, their sessions, and its locks.
	mu sync.Mutex
	// Tracks the goroutines of the connections, so that Close can wait for them.
	running sync.WaitGroup
	// Whether to connect directly or through the proxy, for each endpoint whose proxy is optional.
	paths map[string]*pathChoice
	// The DNS cache, keyed by the hostname of a server or proxy.
	names map[string]*hostName
}

func (s *shared) start(work func()) {
	s.running.Go(func() {
		work()
	})
}

// connection drives a session over a gRPC stream, and replaces the stream if it fails or the server is unresponsive. It connects only when
// the session has tickets or calls, and contains no locking logic. Call wake after each call into the session.
//
// Unless noted otherwise, its methods require the mutex. The exceptions are onTimer and the methods that a link's goroutines run, such as
// read, write, invoke, ping and dial.
type connection struct {
	*shared
	session *session
	servers *servers
	// If set, called at the end of each step.
	onProgress func()
	closed     bool
	// The parent context of all links. Cancelling it also closes replaced links that still have unary calls in flight.
	ctx    context.Context
	cancel context.CancelFunc

	timer   *time.Timer
	timerAt time.Duration
	// The current connection attempt or open stream, or nil. The next attempt does not start before retryAt.
	link    *link
	retryAt time.Duration
	// When the last welcomed stream was lost.
	streamLostAt time.Duration
}

// link is one connection attempt and, if that succeeds, its socket and session stream. Unary calls share the socket if possible, and can
// outlive the stream.
type link struct {
	endpoint string
	// The proxy that is being tried or used, or nil for a direct connection.
	proxy *proxy
	// With an optional proxy, why the first of the two paths (direct and proxied) failed.
	firstFailure      error
	peer              peer
	hasSeveralSockets bool
	// The slow DNS lookup that the link must wait for to get an address, or nil.
	awaited *lookup
	// If the address came from the DNS cache, the store ID that the server must report. Otherwise nil.
	requiredStore []byte
	hasTimedOut   bool
	// Cancelling ctx closes the sockets and stops all goroutines of the link.
	ctx    context.Context
	cancel context.CancelFunc
	// Cancelling streamCtx closes only the session stream.
	streamCtx    context.Context
	cancelStream context.CancelFunc
	// The number of unary calls in flight.
	calls int
	// Signals the writer goroutine that the session has a message to send.
	hasMessage chan struct{}
	// The stub for unary calls. Set once the stream is open.
	server pb.LockServiceClient
	// The session.runTime since which the client has been waiting for a response, or never.
	waitingSince time.Duration
	pingAt       time.Duration
	pinging      bool
	// The session.runTime at which the writer found that the stream's access token is outdated, or never. Nothing more is sent on the
	// stream after that.
	oldTokenSince time.Duration
}

func newConnection(shared *shared, endpoints []string, session *session) *connection {
	c := &connection{shared: shared, session: session, servers: newServers(shared.settings, endpoints), timerAt: never}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// wake makes the connection send the session's new calls. Calls added before the writer runs are batched into one message.
func (c *connection) wake() {
	if c.session.welcomed && c.session.hasMessage() {
		c.link.wakeWriter()
	} else {
		c.step(now())
	}
}

func (l *link) wakeWriter() {
	select {
	case l.hasMessage <- struct{}{}:
	default:
	}
}

func (c *connection) close() {
	c.closed = true
	c.cancel()
	if c.link != nil {
		c.fail(unavailable("the client is closed"), true)
	}
	if c.timer != nil {
		c.timer.Stop()
	}
}

// step acts on the session's current state: it replaces or opens the stream, wakes the writer, starts unary calls and arms the timer.
func (c *connection) step(now time.Duration) {
	if c.closed {
		return
	}
	if c.session.failure != nil {
		c.fail(c.session.failure, false)
	}
	if c.link != nil && c.link.oldTokenSince != never {
		c.replaceToken()
	}
	if c.link == nil && c.session.hasWork() && now >= c.retryAt {
		c.connect(now)
	}
	deadline := never
	if l := c.link; l != nil {
		if c.session.hasMessage() {
			l.wakeWriter()
		}
		for call := c.session.nextUnary(now); call != nil; call = c.session.nextUnary(now) {
			call := call
			l.calls++
			c.start(func() { c.invoke(l, call) })
		}
		deadline = c.watchLiveness(now)
	}
	c.setTimer(min(deadline, c.session.nextDeadline(now)), now)
	if c.onProgress != nil {
		c.onProgress()
	}
}

// replaceToken closes the stream so that the next one uses the new access token. It first waits up to responseTimeout for the calls in
// flight, because only their responses can acknowledge a job's success.
func (c *connection) replaceToken() {
	if len(c.session.outbox.inFlight) == 0 || c.session.hasWaited(c.link.oldTokenSince, responseTimeout) {
		c.fail(unavailable("reconnecting because the access token changed"), true)
	}
}

// watchLiveness starts the response timeout when a response is outstanding, and pings an idle server while the session has tickets. It
// returns when it must be called again.
func (c *connection) watchLiveness(now time.Duration) time.Duration {
	l := c.link
	if !c.session.expectsResponse() && !l.pinging {
		l.waitingSince = never
		if len(c.session.tickets) == 0 {
			return never
		} else if now < l.pingAt {
			return l.pingAt
		}
		l.pinging = true
		c.start(func() { c.ping(l) })
	}
	l.waitingSince = min(l.waitingSince, c.session.waitStart())
	return now + tickInterval
}

func (c *connection) setTimer(deadline, now time.Duration) {
	// Keep the current timer if it is due first, unless it is long overdue: timers stop while the machine is suspended, so it may not be
	// about to fire.
	if deadline == never || deadline >= c.timerAt && c.timerAt >= now-responseTimeout {
		return
	}
	c.timerAt = deadline
	c.session.measureStall(now)
	c.session.tickDue = max(deadline, now)
	if c.timer == nil {
		c.timer = time.AfterFunc(deadline-now, c.onTimer)
	} else {
		c.timer.Reset(deadline - now)
	}
}

func (c *connection) onTimer() {
	// The scheduler favors timers over goroutines that wait for the network. Yield, so that a busy process delays ticks as much as it
	// delays those goroutines.
	runtime.Gosched()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timerAt = never
	now := now()
	c.session.tick(now)
	if c.link != nil && c.session.hasWaited(c.link.waitingSince, responseTimeout) {
		// Cancel the whole link, so that unary calls stop waiting for this server too.
		c.link.cancel()
		c.link.hasTimedOut = true
		c.fail(c.link.unresponsiveError(), false)
	}
	// Skip the probe if only unary calls are outstanding and they may use another socket. A response on the stream would hide that their
	// socket is dead.
	if c.link != nil && (!c.link.hasSeveralSockets || c.session.expectsMessage()) {
		c.session.probeServer(c.link.waitingSince)
	}
	c.step(now)
}

func (c *connection) connect(now time.Duration) {
	l := &link{endpoint: c.servers.next(), hasMessage: make(chan struct{}, 1), waitingSince: never, oldTokenSince: never}
	l.ctx, l.cancel = context.WithCancel(c.ctx)
	l.streamCtx, l.cancelStream = context.WithCancel(l.ctx)
	c.link = l
	c.retryAt = now + retryDelay
	c.lookUpOthers(l.endpoint, now)
	c.start(func() {
		err := c.read(l)
		c.update(l, func(time.Duration) { c.onStreamEnd(err) })
	})
}

func (c *connection) onStreamEnd(cause error) {
	err := fromGRPC(cause)
	if errors.Is(cause, io.EOF) {
		err = unavailable("the stream ended without a result")
	}
	if err.Reason != noReason {
		c.keepPath(c.link)
	}
	// Keep the server if a proxy merely reset a working stream, or if the server rejected a message. The address is probably still the
	// right one.
	gone := status.Code(cause) == codes.Unavailable || err.Reason != noReason && err.isTransient()
	c.fail(c.link.explain(err), c.session.welcomed && !gone)
}

func (l *link) unresponsiveError() *Error {
	if l.awaited != nil {
		return l.explain(unavailable(l.awaited.unfinished().Error()))
	}
	return l.explain(unavailable(l.endpoint + " is not responding"))
}

// explain adds context to a network error: the peer's GOAWAY and, with an optional proxy, why the other path failed.
func (l *link) explain(err *Error) *Error {
	if err.Reason != noReason {
		return err
	}
	err = err.copy()
	if goAway := l.peer.goAway.Load(); goAway != nil {
		err.Message += ", after " + *goAway
	}
	if l.firstFailure != nil && l.proxy == nil {
		err.Message = fmt.Sprintf("%v; directly: %s", l.firstFailure, err.Message)
	} else if l.firstFailure != nil {
		err.Message = fmt.Sprintf("%s; directly: %v", err.Message, l.firstFailure)
	}
	return err
}

func (c *connection) fail(err *Error, keepsServer bool) {
	l := c.link
	l.retire()
	c.link = nil
	now := now()
	if c.session.welcomed {
		c.streamLostAt = now
	}

	switch {
	case keepsServer:
		c.servers.keep()
	case l.awaited != nil:
		c.servers.skip()
	case l.hasTimedOut:
		c.servers.onTimeout(err, now)
	default:
		c.servers.failOver(err, now)
	}
	c.session.onStreamLost(err, now)
}

// retire closes the stream, but gives the unary calls in flight up to responseTimeout to finish, because a retry could return a different
// result than the first attempt.
func (l *link) retire() {
	l.cancelStream()
	if l.calls == 0 {
		l.cancel()
	} else {
		time.AfterFunc(responseTimeout, l.cancel)
	}
}

// update locks the mutex and runs change, followed by a step. It does nothing if l is no longer the current link.
func (c *connection) update(l *link, change func(now time.Duration)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.link == l {
		now := now()
		change(now)
		c.step(now)
	}
}

func (l *link) onResponse(now time.Duration) {
	l.waitingSince = never
	l.pingAt = now + pingInterval
}

// read connects, opens the stream and passes incoming messages to the session. It returns the error that ended the attempt or the stream.
func (c *connection) read(l *link) error {
	token := c.settings.token(l.ctx, tokenTimeout)
	if token.value == "" && token.problem != nil {
		return token.problem
	}
	route, socket, err := c.dial(l)
	if err != nil {
		return err
	}
	server, err := c.newChannel(l, route, socket)
	if err != nil {
		return err
	}
	stream, err := server.Session(c.settings.withHeaders(l.streamCtx, token))
	if err != nil && !isTLS(l.endpoint) && !l.peer.hasSettings.Load() {
		return fmt.Errorf("%s: %s; %s", route.authority, status.Convert(err).Message(), useHTTPS)
	} else if err != nil && l.peer.hasHandshake.Load() && !l.peer.hasSettings.Load() {
		return fmt.Errorf("%s: %s; %s", route.authority, status.Convert(err).Message(), seeServerLog)
	} else if err != nil {
		return err
	}
	// gRPC has received the peer's HTTP/2 settings by now. If the peer allows only one stream, the session occupies it, so unary calls need
	// their own socket.
	if l.peer.allowsOneStream.Load() {
		if server, err = c.newChannel(l, route, nil); err != nil {
			return err
		}
	}
	c.update(l, func(time.Duration) {
		l.server = server
		c.session.onStreamOpened()
	})
	c.start(func() { c.write(l, stream, token.value) })
	for isFirst := true; ; isFirst = false {
		message, err := stream.Recv()
		if isFirst && l.requiredStore != nil {
			err = l.verifyStore(c.settings.withHeaders(l.ctx, token), server, message, err)
		}
		if err != nil {
			return token.explain(err)
		}
		if message.Welcome != nil {
			// Order: check the version and compare the stores before the session sees the Welcome, which makes it send its calls.
			if message.Welcome.Store == "" {
				tooOld := serverTooOld(l.endpoint)
				c.update(l, func(time.Duration) {
					c.keepPath(l)
					c.fail(tooOld, false)
				})
				return tooOld
			}
			if conflict := c.compareStores(l, message.Welcome, token); conflict != nil {
				c.update(l, func(time.Duration) {
					c.keepPath(l)
					c.fail(conflict, true)
				})
				return conflict
			}
		}
		c.update(l, func(now time.Duration) {
			if !c.session.welcomed {
				c.keepPath(l)
			}
			l.onResponse(now)
			c.session.onMessage(message, now)
		})
	}
}

func (c *connection) write(l *link, stream pb.LockService_SessionClient, token string) {
	tokenRead := time.Now()
	for {
		select {
		case <-l.hasMessage:
		case <-l.streamCtx.Done():
			return
		}
		// Yield, so that other runnable goroutines can add their calls to the same message.
		runtime.Gosched()
		if time.Since(tokenRead) >= tokenInterval {
			if latest := c.settings.token(l.ctx, shortTokenTimeout); latest.value != token && c.canSwitchTo(l, latest) {
				c.update(l, func(time.Duration) { l.oldTokenSince = c.session.waitStart() })
				return
			}
			tokenRead = time.Now()
		}
		var message *pb.SessionRequest
		c.update(l, func(now time.Duration) { message = c.session.nextMessage(now) })
		// If Send fails, the reader gets the stream's status from Recv.
		if message != nil && stream.Send(message) != nil {
			return
		}
	}
}

// canSwitchTo reports whether the stream may be replaced to use a new token. The server must first accept a JWT, because it may be unable to
// fetch the signing key, whereas the open stream keeps its locks even after its own JWT has expired.
func (c *connection) canSwitchTo(l *link, token accessToken) bool {
	if !strings.HasPrefix(token.value, jwtPrefix) {
		return true
	}
	ctx, cancel := context.WithTimeout(l.streamCtx, jwtCheckTimeout)
	defer cancel()
	_, err := l.server.GetServerInfo(c.settings.withHeaders(ctx, token), &pb.GetServerInfoRequest{})
	return err == nil
}

// invoke makes a unary call and reports the result to the session, even if the link has been replaced in the meantime.
func (c *connection) invoke(l *link, call *call) {
	token := c.settings.token(l.ctx, tokenTimeout)
	response, cause := call.invoke(c.settings.withHeaders(l.ctx, token), l.server)
	c.mu.Lock()
	defer c.mu.Unlock()
	now := now()
	l.calls--
	var err *Error
	if cause != nil && l.ctx.Err() != nil {
		err = l.unresponsiveError()
	} else if cause != nil {
		err = l.explain(fromGRPC(token.explain(cause)))
	}
	c.session.onUnaryResult(call, response, err, now)
	if c.link == l {
		c.onUnaryResponse(l, now)
		if status.Code(cause) == codes.Unavailable {
			c.onUnaryUnavailable(err)
		}
	} else if l.calls == 0 {
		l.cancel()
	}
	c.step(now)
}

// onUnaryUnavailable handles a unary call that failed with UNAVAILABLE. It replaces the link if a retry on the same channel would fail too.
func (c *connection) onUnaryUnavailable(err *Error) {
	switch {
	case err.Reason == "NOT_ACTIVE":
		c.fail(err, false)
	case err.Reason == "DRAINING" && c.link.hasSeveralSockets:
		// Behind a load balancer, the session's socket may lead to another server, so the stream would not notice the shutdown.
		c.fail(err, true)
	case err.Reason == noReason && c.link.calls == 0:
		// The gRPC channel may be unable to reconnect by itself.
		c.fail(err, true)
	}
}

// ping checks that the server is alive. It uses GetServerInfo because grpc-go sends an HTTP/2 keepalive ping at most every 10 s. An error
// also counts as a response.
func (c *connection) ping(l *link) {
	token := c.settings.token(l.ctx, shortTokenTimeout)
	_, _ = l.server.GetServerInfo(c.settings.withHeaders(l.ctx, token), &pb.GetServerInfoRequest{})
	c.update(l, func(now time.Duration) {
		l.pinging = false
		c.onUnaryResponse(l, now)
	})
}

// onUnaryResponse resets the response timeout. It does not if the link has several sockets and the stream is waiting for a response,
// because that could hide that the stream's socket is dead.
func (c *connection) onUnaryResponse(l *link, now time.Duration) {
	if !l.hasSeveralSockets || !c.session.expectsMessage() {
		l.onResponse(now)
	}
}
