package ticketlock

import (
	"context"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	pb "ticketlock/v1"
)

const (
	callTimeout = 2 * time.Second
	retryPause  = 200 * time.Millisecond
	// Proxies allow about 100 concurrent calls per connection. Further calls would wait until a lock ends.
	callsMax = 90
	// The minimum time between two probes of an address. With a probe before each retry, a round-robin balancer could send all
	// probes to the active server, and all retries to the standby.
	probePause = time.Second
)

// serverPool chooses the connection for each call of the stubs, and opens a new one after a failure. An address can be a load
// balancer, so a new connection to the same address can reach another server.
type serverPool struct {
	settings *settings
	// Ends when the client is closed.
	open context.Context
	// The configured addresses: the first one, and the successor of each.
	first string
	next  map[string]string
	// Addresses that are being probed, or were probed a moment ago.
	probed sync.Map

	// Protects the following fields and all routes.
	mutex sync.Mutex
	route *serverRoute
	// The active server according to a standby. It may be unreachable, so calls only go there after a successful probe.
	advertised string
}

// serverRoute contains connections to one address, which are replaced together after a failure.
type serverRoute struct {
	address string
	created time.Duration
	// The number of calls in progress on each connection.
	calls map[*grpc.ClientConn]int
	// Set after a failure: the address of the route that replaces this one.
	nextAddress string
}

func newServerPool(open context.Context, settings *settings) *serverPool {
	first := settings.endpoints[0]
	pool := &serverPool{settings: settings, open: open, first: first, next: map[string]string{}, route: newServerRoute(first)}
	last := first
	for _, address := range settings.endpoints {
		if pool.next[address] == "" {
			pool.next[last], pool.next[address], last = address, first, address
		}
	}
	return pool
}

// close closes the idle connections. The others follow when their calls end.
func (p *serverPool) close() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.route.closeUnused()
}

func newServerRoute(address string) *serverRoute {
	return &serverRoute{address: address, created: now(), calls: map[*grpc.ClientConn]int{}}
}

// Invoke implements grpc.ClientConnInterface.
func (p *serverPool) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	route, connection, err := p.take()
	if err != nil {
		return err
	}
	defer p.release(route, connection)
	err = connection.Invoke(ctx, method, request, response, options...)
	if err != nil && ctx.Err() != context.Canceled && (isTransient(err) || strings.HasSuffix(method, "/Renew")) {
		p.failOver(route, err, false)
	}
	return err
}

// NewStream implements grpc.ClientConnInterface.
func (p *serverPool) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	route, connection, err := p.take()
	if err != nil {
		return nil, err
	}
	streamCtx, cancel := context.WithCancel(ctx)
	go func() {
		<-streamCtx.Done()
		p.release(route, connection)
	}()
	// A server that works responds to a request for a lock at once.
	stream := &pooledStream{timeout: time.AfterFunc(callTimeout, cancel)}
	stream.onEnd = func(err error) error {
		defer cancel()
		if ctx.Err() != nil || stream.hasEvents && err == io.EOF {
			return err
		}
		if streamCtx.Err() != nil {
			err = status.Error(codes.DeadlineExceeded, "the server does not respond")
		}
		if isTransient(err) {
			// If a proxy resets a stream that has worked, the address is probably still the right one.
			p.failOver(route, err, stream.hasEvents && status.Code(err) != codes.Unavailable)
		}
		return err
	}
	if stream.ClientStream, err = connection.NewStream(streamCtx, desc, method, options...); err != nil {
		return nil, stream.onEnd(err)
	}
	return stream, nil
}

// pooledStream reports its end to the pool.
type pooledStream struct {
	grpc.ClientStream
	timeout   *time.Timer
	hasEvents bool
	onEnd     func(error) error
}

func (s *pooledStream) RecvMsg(message any) error {
	if err := s.ClientStream.RecvMsg(message); err != nil {
		return s.onEnd(err)
	}
	s.timeout.Stop()
	s.hasEvents = true
	return nil
}

// take returns the connection for one call. It stays open until release is called, even if the route is replaced.
func (p *serverPool) take() (*serverRoute, *grpc.ClientConn, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	// Each route is used for a moment, so that many failing calls do not open a connection each.
	if p.route.nextAddress != "" && now() >= p.route.created+retryPause/2 {
		p.switchTo(newServerRoute(p.route.nextAddress))
	}
	connection, err := p.route.take(p.settings)
	return p.route, connection, err
}

func (r *serverRoute) take(settings *settings) (*grpc.ClientConn, error) {
	for connection, calls := range r.calls {
		if calls < callsMax {
			r.calls[connection]++
			return connection, nil
		}
	}
	// Without pings, a broken network would go unnoticed.
	pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Second}
	connection, err := settings.dial(r.address, grpc.WithKeepaliveParams(pings))
	if err == nil {
		r.calls[connection] = 1
	}
	return connection, err
}

func (p *serverPool) release(route *serverRoute, connection *grpc.ClientConn) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	route.calls[connection]--
	if route != p.route || p.open.Err() != nil {
		route.closeUnused()
	}
}

// switchTo replaces the route. The caller holds the mutex.
func (p *serverPool) switchTo(route *serverRoute) {
	p.route.closeUnused()
	p.route = route
}

func (r *serverRoute) closeUnused() {
	for connection, calls := range r.calls {
		if calls == 0 {
			delete(r.calls, connection)
			go connection.Close()
		}
	}
}

// failOver makes further calls use a new connection, unless another call has already done so, and looks for the active server.
func (p *serverPool) failOver(failed *serverRoute, err error, keepAddress bool) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if failed != p.route || failed.nextAddress != "" {
		return
	}
	if keepAddress {
		failed.nextAddress = failed.address
		return
	}
	if failed.nextAddress = p.next[failed.address]; failed.nextAddress == "" {
		failed.nextAddress = p.first
	}
	if serverReason(err) == "NOT_ACTIVE" {
		go p.probe(failed.address)
	} else if p.advertised != "" {
		go p.probe(p.advertised)
	}
}

// probe switches to this address if the active server responds there. If a standby does, it probes the address that the standby
// names.
func (p *serverPool) probe(address string) {
	if _, isRecent := p.probed.LoadOrStore(address, true); isRecent {
		return
	}
	defer time.AfterFunc(probePause, func() { p.probed.Delete(address) })
	route := newServerRoute(address)
	connection, err := route.take(p.settings)
	if err != nil {
		return
	}
	defer p.release(route, connection)
	ctx, cancel := context.WithTimeout(p.open, callTimeout)
	defer cancel()
	info, err := pb.NewLockServiceClient(connection).GetServerInfo(ctx, &pb.GetServerInfoRequest{})
	if err != nil {
		return
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if info.Active {
		p.switchTo(route)
	} else if advertised, err := p.settings.parse(info.ActiveServer); err == nil {
		p.advertised = advertised
		go p.probe(advertised)
	}
}
