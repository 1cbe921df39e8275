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
)

// The minimum time for each address of a name. One that drops packets must leave time for the next.
const addressTimeout = 400 * time.Millisecond

// dial returns a channel with one socket. If gRPC opened the sockets itself, it would always choose the first address that accepts
// one, even if the server there hangs.
func (c *connection) dial(l *link) (*grpc.ClientConn, error) {
	scheme, authority, _ := strings.Cut(l.endpoint, "://")
	security := insecure.NewCredentials()
	if scheme == "https" {
		config, err := c.settings.tls()
		if err != nil {
			return nil, err
		}
		security = credentials.NewTLS(config)
	}
	proxy, err := c.settings.proxy(&http.Request{URL: &url.URL{Scheme: "https", Host: authority}})
	if err != nil {
		// The error would show the password of the proxy.
		return nil, errors.New("https_proxy: expected http://HOST:PORT")
	}
	var socket net.Conn
	if proxy == nil {
		socket, err = c.openSocket(l, authority)
	} else {
		socket, err = c.openTunnel(l, proxy, authority)
	}
	if err != nil {
		return nil, err
	}
	var used atomic.Bool
	dialer := func(context.Context, string) (net.Conn, error) {
		if used.Swap(true) {
			return nil, errors.New(authority + " closes the connection")
		}
		return socket, nil
	}
	target := url.URL{Scheme: "passthrough", Path: "/" + authority}
	return grpc.NewClient(target.String(), grpc.WithTransportCredentials(security), grpc.WithContextDialer(dialer))
}

// openSocket connects to one of the addresses of HOST:PORT. The socket is closed when the link ends.
func (c *connection) openSocket(l *link, peer string) (net.Conn, error) {
	addresses, err := c.settings.resolve(l.ctx, peer)
	if err != nil {
		return nil, err
	}
	c.update(l, func(time.Duration) { c.servers.sort(addresses) })
	for i, address := range addresses {
		c.update(l, func(time.Duration) { c.servers.onAttempt(address) })
		var dialer net.Dialer
		if i < len(addresses)-1 {
			dialer.Timeout = later(addressTimeout, silenceMax/time.Duration(len(addresses)))
		}
		var socket net.Conn
		if socket, err = dialer.DialContext(l.ctx, "tcp", address); err != nil {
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
	return nil, err
}

// resolve returns the addresses of HOST:PORT. Without an error, there is at least one.
func resolve(ctx context.Context, peer string) ([]string, error) {
	host, port, err := net.SplitHostPort(peer)
	if err != nil {
		return nil, err
	}
	addresses, err := net.DefaultResolver.LookupHost(ctx, host)
	if err == nil && len(addresses) == 0 {
		err = errors.New(host + " has no address")
	}
	for i, address := range addresses {
		addresses[i] = net.JoinHostPort(address, port)
	}
	return addresses, err
}

// openTunnel connects through an HTTP proxy.
func (c *connection) openTunnel(l *link, proxy *url.URL, authority string) (net.Conn, error) {
	peer := proxy.Host
	if proxy.Port() == "" {
		peer = net.JoinHostPort(proxy.Hostname(), "80")
	}
	socket, err := c.openSocket(l, peer)
	if err != nil {
		return nil, err
	}
	request := &http.Request{Method: http.MethodConnect, URL: &url.URL{Host: authority}, Header: http.Header{}}
	if proxy.User != nil {
		password, _ := proxy.User.Password()
		request.Header.Set("Proxy-Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(proxy.User.Username()+":"+password)))
	}
	if err := request.Write(socket); err != nil {
		return nil, err
	}
	tunnel := &tunnel{socket, bufio.NewReader(socket)}
	response, err := http.ReadResponse(tunnel.reader, request)
	if err != nil {
		return nil, fmt.Errorf("the proxy %s: %w", peer, err)
	} else if response.StatusCode/100 != 2 {
		return nil, fmt.Errorf("the proxy %s refuses with status %d; add the server to no_proxy", peer, response.StatusCode)
	}
	return tunnel, nil
}

// tunnel keeps the first bytes of the server, which can arrive together with the response of the proxy.
type tunnel struct {
	net.Conn
	reader *bufio.Reader
}

func (t *tunnel) Read(buffer []byte) (int, error) { return t.reader.Read(buffer) }
