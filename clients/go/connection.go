package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "ticketlock/v1"
)

const (
	// The run time that a server has for a connection, and for its next response.
	silenceMax = 2 * time.Second
	// A quiet server gets a ping after this time. Otherwise, it could hang unnoticed between two heartbeats.
	pingInterval = 2500 * time.Millisecond
	// The minimum time between two reads of the token file.
	tokenInterval = time.Second
	// The time for which a connection or a call waits for Hooks.Token. It counts as silence.
	tokenPatience = 500 * time.Millisecond
	// The same for the writer and for pings, which must not delay renewals.
	shortTokenPatience = 10 * time.Millisecond
)

// shared is the part of a client that all its connections use.
type shared struct {
	settings *settings
	// Protects all state of the client, its connections, their sessions, and its locks.
	mu sync.Mutex
	// Counts the goroutines of the connections.
	running sync.WaitGroup
	// By the endpoints that have an optional proxy.
	ways map[string]*wayChoice
	// The names of servers and proxies.
	names map[string]*hostName
}

func (s *shared) start(work func()) {
	s.running.Add(1)
	go func() {
		defer s.running.Done()
		work()
	}()
}

// connection runs a session on a stream, and replaces the stream if it fails or stays silent. It connects when the session has work,
// and knows nothing about the rules of locks. Call wake after each call of the session.
//
// The methods need the mutex, except for those that take a link, and onTimer.
type connection struct {
	*shared
	session *session
	servers *servers
	// Called after each step, if it is set.
	onProgress func()
	closed     bool
	// Its end also ends the links that have been replaced, but still have unary calls.
	ctx    context.Context
	cancel context.CancelFunc

	timer   *time.Timer
	timerAt time.Duration
	// The present attempt to connect, until its stream ends. The next one does not begin before retryAt.
	link    *link
	retryAt time.Duration
	// The end of the last stream that has worked.
	streamLostAt time.Duration
}

// link is one socket with one stream of the session. Unary calls share that socket if they can, and can outlive the stream.
type link struct {
	endpoint string
	// The proxy of the way that is being tried or used, or nil.
	proxy *proxy
	// Why the other way has failed, if there are two.
	firstFailure      error
	peer              peer
	hasSeveralSockets bool
	// The slow lookup without which the link has no address, or nil.
	awaited *lookup
	// The store id that the server has to show, because its address is only a remembered one. Otherwise nil.
	requiredStore []byte
	hasTimedOut   bool
	// Its end closes the sockets, and ends all goroutines of the link.
	ctx    context.Context
	cancel context.CancelFunc
	// Its end only ends the stream.
	streamCtx    context.Context
	cancelStream context.CancelFunc
	// The number of unary calls in flight.
	calls int
	// Tells the writer that the session has a message.
	hasMessage chan struct{}
	// For unary calls. Set when the stream is open.
	server pb.LockServiceClient
	// The run time since which the server has owed a response, or never.
	silentSince time.Duration
	pingAt      time.Duration
	pinging     bool
	// The run time since which the stream has had an earlier token, or never. Such a stream gets no further messages.
	oldTokenSince time.Duration
}

func newConnection(shared *shared, endpoints []string, session *session) *connection {
	c := &connection{shared: shared, session: session, servers: newServers(shared.settings, endpoints), timerAt: never}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c
}

// wake lets the writer send the new calls. All calls until it runs share a message.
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

// step does all that the session asks for.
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
		deadline = c.watchSilence(now)
	}
	c.setTimer(earlier(deadline, c.session.nextDeadline(now)), now)
	if c.onProgress != nil {
		c.onProgress()
	}
}

// replaceToken first waits for the responses on the stream, because only they can confirm the success of a job.
func (c *connection) replaceToken() {
	if len(c.session.outbox.inFlight) == 0 || c.session.hasWaited(c.link.oldTokenSince, silenceMax) {
		c.fail(unavailable("reconnecting because the access token changed"), true)
	}
}

// watchSilence returns the time at which it has to be called again.
func (c *connection) watchSilence(now time.Duration) time.Duration {
	l := c.link
	if !c.session.expectsResponse() && !l.pinging {
		l.silentSince = never
		if len(c.session.tickets) == 0 {
			return never
		} else if now < l.pingAt {
			return l.pingAt
		}
		l.pinging = true
		c.start(func() { c.ping(l) })
	}
	l.silentSince = earlier(l.silentSince, c.session.waitStart())
	return now + tickInterval
}

func (c *connection) setTimer(deadline, now time.Duration) {
	// Timers do not count the sleep of the machine, so one that is long overdue may not be about to fire.
	if deadline == never || deadline >= c.timerAt && c.timerAt >= now-silenceMax {
		return
	}
	c.timerAt = deadline
	c.session.measureStall(now)
	c.session.tickDue = later(deadline, now)
	if c.timer == nil {
		c.timer = time.AfterFunc(deadline-now, c.onTimer)
	} else {
		c.timer.Reset(deadline - now)
	}
}

func (c *connection) onTimer() {
	// The scheduler prefers timers to goroutines that wait for the network. In a busy program, ticks must wait as long as these do.
	runtime.Gosched()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timerAt = never
	now := now()
	c.session.tick(now)
	if c.link != nil && c.session.hasWaited(c.link.silentSince, silenceMax) {
		// Unary calls must not wait for this server either.
		c.link.cancel()
		c.link.hasTimedOut = true
		c.fail(c.link.silenceError(), false)
	}
	// A response on the stream must not hide that another socket is dead.
	if c.link != nil && (!c.link.hasSeveralSockets || c.session.expectsMessage()) {
		c.session.testServer(c.link.silentSince)
	}
	c.step(now)
}

func (c *connection) connect(now time.Duration) {
	l := &link{endpoint: c.servers.next(), hasMessage: make(chan struct{}, 1), silentSince: never, oldTokenSince: never}
	l.ctx, l.cancel = context.WithCancel(c.ctx)
	l.streamCtx, l.cancelStream = context.WithCancel(l.ctx)
	c.link = l
	c.retryAt = now + retryPause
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
		c.keepWay(c.link)
	}
	// If a proxy resets a stream that has worked, or the server refuses a message, the address is probably still the right one.
	gone := status.Code(cause) == codes.Unavailable || err.Reason != noReason && err.isTransient()
	c.fail(c.link.explain(err), c.session.welcomed && !gone)
}

func (l *link) silenceError() *Error {
	if l.awaited != nil {
		return l.explain(unavailable(l.awaited.unfinished().Error()))
	}
	return l.explain(unavailable(l.endpoint + " is not responding"))
}

// explain adds what the link knows to an error of the network.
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

// retire ends the stream, but gives the unary calls time to finish. A repeated call can have another result than the first one.
func (l *link) retire() {
	l.cancelStream()
	if l.calls == 0 {
		l.cancel()
	} else {
		time.AfterFunc(silenceMax, l.cancel)
	}
}

// update changes the state on behalf of a link, unless that has been replaced.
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
	l.silentSince = never
	l.pingAt = now + pingInterval
}

// read connects, and passes the messages of the stream to the session. It returns why the stream has ended.
func (c *connection) read(l *link) error {
	token := c.settings.token(l.ctx, tokenPatience)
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
	// gRPC has waited for the settings of the peer. If the session occupies the only stream, other calls need a socket of their own.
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
		c.update(l, func(now time.Duration) {
			if !c.session.welcomed {
				c.keepWay(l)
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
		// Other callers that are ready to run can add their calls to the same message.
		runtime.Gosched()
		if time.Since(tokenRead) >= tokenInterval {
			tokenRead = time.Now()
			if c.settings.token(l.ctx, shortTokenPatience).value != token {
				c.update(l, func(time.Duration) { l.oldTokenSince = c.session.waitStart() })
				return
			}
		}
		var message *pb.SessionRequest
		c.update(l, func(now time.Duration) { message = c.session.nextMessage(now) })
		// After an error, the reader gets the status of the stream.
		if message != nil && stream.Send(message) != nil {
			return
		}
	}
}

// invoke makes a unary call. It also reports the result if the link has been replaced.
func (c *connection) invoke(l *link, call *call) {
	token := c.settings.token(l.ctx, tokenPatience)
	response, cause := call.invoke(c.settings.withHeaders(l.ctx, token), l.server)
	c.mu.Lock()
	defer c.mu.Unlock()
	now := now()
	l.calls--
	var err *Error
	if cause != nil && l.ctx.Err() != nil {
		err = l.silenceError()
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

// onUnaryUnavailable replaces the link if a retry on the same channel would fail, too.
func (c *connection) onUnaryUnavailable(err *Error) {
	switch {
	case err.Reason == "NOT_ACTIVE":
		c.fail(err, false)
	case err.Reason == "DRAINING" && c.link.hasSeveralSockets:
		// Behind a load balancer, the session can be on another server, and would not notice the shutdown.
		c.fail(err, true)
	case err.Reason == noReason && c.link.calls == 0:
		// The channel may be unable to connect.
		c.fail(err, true)
	}
}

// ping makes a call, because gRPC for Go sends a ping of HTTP/2 at most every 10 s. An error is a response, too.
func (c *connection) ping(l *link) {
	token := c.settings.token(l.ctx, shortTokenPatience)
	_, _ = l.server.GetServerInfo(c.settings.withHeaders(l.ctx, token), &pb.GetServerInfoRequest{})
	c.update(l, func(now time.Duration) {
		l.pinging = false
		c.onUnaryResponse(l, now)
	})
}

// onUnaryResponse ends the silence, unless a response on another socket could hide that the one of the session is dead.
func (c *connection) onUnaryResponse(l *link, now time.Duration) {
	if !l.hasSeveralSockets || !c.session.expectsMessage() {
		l.onResponse(now)
	}
}
