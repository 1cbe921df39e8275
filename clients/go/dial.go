package ticketlock

import (
	"bufio"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	pb "ticketlock/v1"
)

const (
	// The minimum dial timeout for each address of a hostname. The addresses share responseTimeout, so that one that drops packets leaves
	// time for the next. A cached address gets only this long if another endpoint can be resolved.
	addressTimeout = 400 * time.Millisecond
	// How long an optional proxy gets to open its tunnel. It no longer applies once a direct connection has been tried.
	tunnelTimeout = time.Second
	userAgent     = "ticketlock-go/0.14.0"
	// A fixed flow-control window. With a dynamic window, gRPC sends a ping after almost every response to measure the connection.
	windowBytes = 4 << 20
)

// dial opens the socket for the session. If gRPC dialed itself, it would always pick the first address that accepts a connection, even if
// the server at that address hangs.
func (c *connection) dial(l *link) (*route, net.Conn, error) {
	scheme, authority, _ := strings.Cut(l.endpoint, "://")
	security := insecure.NewCredentials()
	if scheme == "https" {
		config, err := c.settings.tls()
		if err != nil {
			return nil, nil, err
		}
		security = credentials.NewTLS(config)
	}
	socket, err := c.open(l, authority)
	if err != nil {
		return nil, nil, err
	}
	return &route{
		authority: authority,
		address:   socket.RemoteAddr().String(),
		security:  watchedSecurity{TransportCredentials: security, peer: &l.peer},
	}, socket, nil
}

// route records where a link's first socket leads, so that additional sockets go to the same address.
type route struct {
	// authority is the endpoint's HOST:PORT. address is the IP:PORT of the server or of its HTTP proxy.
	authority, address string
	security           credentials.TransportCredentials
}

// newChannel creates a gRPC channel that is closed with the link, and returns its stub. The channel uses socket first, if that is not nil.
// After a GOAWAY, gRPC lets the calls in flight finish and dials another socket for new calls.
func (c *connection) newChannel(l *link, to *route, socket net.Conn) (pb.LockServiceClient, error) {
	var used atomic.Bool
	dialer := func(ctx context.Context, _ string) (net.Conn, error) {
		if socket == nil || used.Swap(true) {
			return c.openAnother(ctx, l, to)
		}
		return socket, nil
	}
	target := url.URL{Scheme: "passthrough", Path: "/" + to.authority}
	channel, err := grpc.NewClient(target.String(), grpc.WithTransportCredentials(to.security), grpc.WithContextDialer(dialer),
		grpc.WithUserAgent(c.settings.headers().userAgent), grpc.WithInitialWindowSize(windowBytes),
		grpc.WithInitialConnWindowSize(windowBytes))
	if err != nil {
		return nil, err
	}
	c.start(func() {
		<-l.ctx.Done()
		// Close only fails if it is called twice.
		_ = channel.Close()
	})
	return pb.NewLockServiceClient(channel), nil
}

// openAnother opens an additional socket for unary calls. The session stream only gets a new socket through a new link, which can select a
// different server.
func (c *connection) openAnother(ctx context.Context, l *link, to *route) (net.Conn, error) {
	var via *proxy
	welcomed := false
	c.update(l, func(time.Duration) {
		via = l.proxy
		welcomed = c.session.welcomed
		l.hasSeveralSockets = true
	})
	if !welcomed {
		return nil, errors.New(to.authority + " closed the connection")
	}
	var dialer net.Dialer
	socket, err := dialer.DialContext(ctx, "tcp", to.address)
	if err != nil {
		return nil, err
	}
	socket = l.adopt(socket)
	if via == nil {
		return socket, nil
	}
	return openTunnel(ctx, socket, via, to.authority)
}

// adopt wraps socket so that it is also closed when the link is cancelled. Closing only the gRPC channel could block on a server that has
// stopped reading.
func (l *link) adopt(socket net.Conn) net.Conn {
	ctx, cancel := context.WithCancel(l.ctx)
	go func() {
		<-ctx.Done()
		_ = socket.Close()
	}()
	return &adoptedSocket{Conn: socket, release: cancel}
}

type adoptedSocket struct {
	net.Conn
	// Stops the goroutine that adopt started. Otherwise these would accumulate, because a link can outlive any number of sockets.
	release context.CancelFunc
}

func (s *adoptedSocket) Close() error {
	defer s.release()
	return s.Conn.Close()
}

// pathChoice records which path to use for an endpoint that may be reachable both directly and through a proxy.
type pathChoice struct {
	// Whether the next attempt tries a direct connection first.
	directFirst bool
	// Whether a direct connection has been tried. From then on, the client only returns to the proxy if the direct path fails, so
	// tunnelTimeout no longer applies: a slow proxy may be the only option.
	hasTriedDirect bool
}

// open connects to HOST:PORT, directly or through the configured proxy. If the proxy is optional, it tries both paths and uses the first
// that works.
func (c *connection) open(l *link, authority string) (net.Conn, error) {
	configured := findProxy(authority, c.settings.getenv)
	if configured == nil || !configured.optional {
		c.update(l, func(time.Duration) { l.proxy = configured })
		return c.openPath(l.ctx, l, configured, authority)
	}
	paths := []*proxy{configured, nil}
	c.update(l, func(time.Duration) {
		if c.paths[l.endpoint] == nil {
			c.paths[l.endpoint] = &pathChoice{directFirst: configured.prefersDirect}
		}
		if c.paths[l.endpoint].directFirst {
			paths = []*proxy{nil, configured}
		}
	})
	socket, err := c.tryPath(l, paths[0], authority)
	if err == nil {
		return socket, nil
	}
	c.update(l, func(now time.Duration) {
		l.firstFailure = err
		// Reset the response timeout, so that the second path gets all of it.
		l.onResponse(now)
	})
	return c.tryPath(l, paths[1], authority)
}

// tryPath tries one of the two paths to an endpoint with an optional proxy. via is nil for the direct path.
func (c *connection) tryPath(l *link, via *proxy, authority string) (net.Conn, error) {
	hasFullTime := false
	c.update(l, func(time.Duration) {
		l.proxy = via
		choice := c.paths[l.endpoint]
		// Unless a server responds (see keepPath), the next attempt starts with the other path. A successful dial is not enough, because a
		// proxy can open a tunnel that does not work.
		choice.directFirst = via != nil
		if via == nil {
			choice.hasTriedDirect = true
		}
		hasFullTime = choice.hasTriedDirect
	})
	if hasFullTime {
		return c.openPath(l.ctx, l, via, authority)
	}
	ctx, cancel := context.WithTimeout(l.ctx, tunnelTimeout)
	defer cancel()
	return c.openPath(ctx, l, via, authority)
}

// keepPath records that a server responded on the link's path, direct or proxied, so that the next attempt tries that path first.
func (c *connection) keepPath(l *link) {
	l.firstFailure = nil
	if choice := c.paths[l.endpoint]; choice != nil {
		choice.directFirst = l.proxy == nil
	}
}

// openPath connects through via, or directly if via is nil. ctx bounds only the attempt, not the lifetime of the socket.
func (c *connection) openPath(ctx context.Context, l *link, via *proxy, authority string) (net.Conn, error) {
	if via == nil {
		return c.openSocket(ctx, l, authority)
	} else if via.problem != nil {
		return nil, via.problem
	}
	socket, err := c.openSocket(ctx, l, via.address)
	if err != nil {
		return nil, fmt.Errorf("proxy %s: %w", via.address, err)
	}
	return openTunnel(ctx, socket, via, authority)
}

// openSocket resolves HOST:PORT and dials its addresses in turn until one accepts. The socket is closed when the link is cancelled.
func (c *connection) openSocket(ctx context.Context, l *link, peer string) (net.Conn, error) {
	addresses, err := c.resolve(ctx, l, peer)
	if err != nil {
		return nil, err
	}
	isLastResort := false
	c.update(l, func(time.Duration) {
		c.servers.sort(addresses)
		isLastResort = l.requiredStore != nil && l.proxy == nil && c.hasResolvingAlternative(l.endpoint)
	})
	for i, address := range addresses {
		c.update(l, func(time.Duration) { c.servers.onAttempt(address) })
		var dialer net.Dialer
		if isLastResort {
			dialer.Timeout = addressTimeout
		} else if i < len(addresses)-1 {
			dialer.Timeout = max(addressTimeout, responseTimeout/time.Duration(len(addresses)))
		}
		var socket net.Conn
		if socket, err = dialer.DialContext(ctx, "tcp", address); err != nil {
			continue
		}
		// Close the socket directly. Closing only the gRPC channel could block on a server that has stopped reading.
		c.start(func() {
			<-l.ctx.Done()
			_ = socket.Close()
		})
		c.update(l, l.onResponse)
		return socket, nil
	}
	if netError, ok := errors.AsType[net.Error](err); ok && isLastResort && netError.Timeout() {
		c.update(l, func(time.Duration) { l.hasTimedOut = true })
	}
	return nil, err
}

// openTunnel asks the proxy on socket for a CONNECT tunnel to HOST:PORT, within the deadline of ctx. It closes the socket on failure.
func openTunnel(ctx context.Context, socket net.Conn, via *proxy, authority string) (net.Conn, error) {
	// SetDeadline only fails on a closed socket, which the next read or write reports anyway.
	deadline, _ := ctx.Deadline()
	_ = socket.SetDeadline(deadline)
	tunnel := &tunnel{Conn: socket, reader: bufio.NewReader(socket)}
	status, err := tunnel.request(via.login, authority)
	if err == nil && status/100 == 2 {
		_ = socket.SetDeadline(time.Time{})
		return tunnel, nil
	}
	_ = socket.Close()
	if err != nil {
		return nil, fmt.Errorf("proxy %s: %w", via.address, err)
	}
	advice := "add the server to no_proxy"
	if status == http.StatusProxyAuthRequired {
		advice = "check the proxy username and password"
	}
	return nil, fmt.Errorf("the proxy %s responded with status %d; %s", via.address, status, advice)
}

// tunnel is a connection through a proxy. It keeps reading through the buffer, because the server's first bytes can arrive together with
// the proxy's response.
type tunnel struct {
	net.Conn
	reader *bufio.Reader
}

func (t *tunnel) Read(buffer []byte) (int, error) { return t.reader.Read(buffer) }

// request sends CONNECT, and returns the status of the response.
func (t *tunnel) request(login *url.Userinfo, authority string) (int, error) {
	request := &http.Request{Method: http.MethodConnect, URL: &url.URL{Host: authority}, Header: http.Header{}}
	request.Header.Set("User-Agent", userAgent)
	if login != nil {
		password, _ := login.Password()
		request.Header.Set("Proxy-Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(login.Username()+":"+password)))
	}
	if err := request.Write(t.Conn); err != nil {
		return 0, err
	}
	response, err := http.ReadResponse(t.reader, request)
	if err != nil {
		return 0, err
	}
	return response.StatusCode, nil
}
