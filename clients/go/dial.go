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
	// The minimum time for each address of a name. One that drops packets must leave time for the next. A remembered address gets no
	// more than this while another endpoint resolves.
	addressTimeout = 400 * time.Millisecond
	// The time in which an optional proxy has to open its tunnel, unless the direct way has failed.
	tunnelTimeout = time.Second
	userAgent     = "ticketlock-go/0.9.0"
	// Without a fixed window, gRPC measures the connection with a ping after almost every response.
	windowBytes = 4 << 20
)

// dial opens the socket for the session. If gRPC did that itself, it would always choose the first address that accepts one, even if
// the server there hangs.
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

// route leads further sockets of a link to the same place as its first one.
type route struct {
	// HOST:PORT of the endpoint, and IP:PORT of the server or its HTTP proxy.
	authority, address string
	security           credentials.TransportCredentials
}

// newChannel returns a stub whose channel is closed when the link ends. It begins with the socket, unless that is nil. After GOAWAY,
// gRPC lets the open calls finish, and asks for another socket for the new ones.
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
		// The only error is that of a second call.
		_ = channel.Close()
	})
	return pb.NewLockServiceClient(channel), nil
}

// openAnother opens a socket for unary calls. The session itself only gets another one with a new link, which can choose another server.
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

// adopt returns a socket that is also closed when the link ends. Closing only the channel could wait for a server that does not read.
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
	// Ends the goroutine of adopt. A link can outlive any number of sockets.
	release context.CancelFunc
}

func (s *adoptedSocket) Close() error {
	defer s.release()
	return s.Conn.Close()
}

// wayChoice is what the client remembers about an endpoint that it can reach both directly and through a proxy.
type wayChoice struct {
	// The next connection begins with the direct way.
	directFirst bool
	// The client has tried the direct way, and only returns to the proxy if that fails. A slow proxy may then be the only way.
	hasTriedDirect bool
}

// open connects to HOST:PORT directly, through a proxy, or on the first of both ways that works.
func (c *connection) open(l *link, authority string) (net.Conn, error) {
	configured := findProxy(authority, c.settings.getenv)
	if configured == nil || !configured.optional {
		c.update(l, func(time.Duration) { l.proxy = configured })
		return c.openWay(l.ctx, l, configured, authority)
	}
	ways := []*proxy{configured, nil}
	c.update(l, func(time.Duration) {
		if c.ways[l.endpoint] == nil {
			c.ways[l.endpoint] = &wayChoice{directFirst: configured.isSecond}
		}
		if c.ways[l.endpoint].directFirst {
			ways = []*proxy{nil, configured}
		}
	})
	socket, err := c.tryWay(l, ways[0], authority)
	if err == nil {
		return socket, nil
	}
	c.update(l, func(now time.Duration) {
		l.firstFailure = err
		// The second way has the full time.
		l.onResponse(now)
	})
	return c.tryWay(l, ways[1], authority)
}

// tryWay connects on one of two ways. The proxy is nil for the direct one.
func (c *connection) tryWay(l *link, via *proxy, authority string) (net.Conn, error) {
	hasFullTime := false
	c.update(l, func(time.Duration) {
		l.proxy = via
		choice := c.ways[l.endpoint]
		// Unless a server responds, the next connection begins with the other way. A proxy can also open a tunnel that does not work.
		choice.directFirst = via != nil
		if via == nil {
			choice.hasTriedDirect = true
		}
		hasFullTime = choice.hasTriedDirect
	})
	if hasFullTime {
		return c.openWay(l.ctx, l, via, authority)
	}
	ctx, cancel := context.WithTimeout(l.ctx, tunnelTimeout)
	defer cancel()
	return c.openWay(ctx, l, via, authority)
}

// keepWay lets the next connection begin with the way on which a server has responded.
func (c *connection) keepWay(l *link) {
	l.firstFailure = nil
	if choice := c.ways[l.endpoint]; choice != nil {
		choice.directFirst = l.proxy == nil
	}
}

// openWay connects through the proxy, or directly if that is nil. The context only limits the attempt.
func (c *connection) openWay(ctx context.Context, l *link, via *proxy, authority string) (net.Conn, error) {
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

// openSocket connects to one of the addresses of HOST:PORT. The socket is closed when the link ends.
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
			dialer.Timeout = later(addressTimeout, silenceMax/time.Duration(len(addresses)))
		}
		var socket net.Conn
		if socket, err = dialer.DialContext(ctx, "tcp", address); err != nil {
			continue
		}
		// Closing only the channel could wait for a server that does not read.
		c.start(func() {
			<-l.ctx.Done()
			_ = socket.Close()
		})
		c.update(l, l.onResponse)
		return socket, nil
	}
	var netError net.Error
	if isLastResort && errors.As(err, &netError) && netError.Timeout() {
		c.update(l, func(time.Duration) { l.hasTimedOut = true })
	}
	return nil, err
}

// openTunnel asks a proxy for a connection to HOST:PORT, until the deadline of the context. After an error, the socket is closed.
func openTunnel(ctx context.Context, socket net.Conn, via *proxy, authority string) (net.Conn, error) {
	// Setting a deadline only fails for a closed socket, which its next use reports.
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

// tunnel keeps the first bytes of the server, which can arrive together with the response of the proxy.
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
