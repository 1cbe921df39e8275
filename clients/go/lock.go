// Takes locks with nothing but the stubs that protoc generates from the API. Copy this file to your program, and adapt it.
//
// If the connection breaks, or the server restarts, the same request continues on a new stream, because its request id is the
// same. The responses to renewals determine until when the lock is held.
package main

import (
	"context"
	"crypto/rand"
	"io"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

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
	// The time without any server after which a request fails: a new one, and one that already waits.
	connectTimeout, outageTimeout = 5 * time.Second, 30 * time.Second
)

// Ended is the error of a lock that was not acquired or was lost. It is the name of the reason, such as WAIT_TIMEOUT.
type Ended string

func (e Ended) Error() string { return "the lock has ended: " + string(e) }

// Lock is a lock that this program holds.
type Lock struct {
	// Token is higher than all earlier tokens of the key. Send it with each write, so that the resource can refuse older ones.
	Token uint64
	// Context ends when the lock is lost or released. Pass it to everything that must stop then.
	Context context.Context

	server    pb.LockServiceClient
	request   *pb.LockRequest
	granted   chan struct{}
	heldUntil atomic.Int64
	end       func(error)
	err       error
	// The stream has ended without an error or a last event. Either another program has released the lock, or a proxy has ended
	// the stream. The next response of the server tells which.
	mayBeUnlocked atomic.Bool
}

// Connect connects to servers such as "http://a:8476,http://b:8476", without encryption.
func Connect(endpoints string) (pb.LockServiceClient, error) {
	pool := &serverPool{next: map[string]string{}}
	addresses := strings.Split(strings.ReplaceAll(endpoints, "http://", ""), ",")
	pool.first, pool.route = addresses[0], newServerRoute(addresses[0])
	last := pool.first
	for _, address := range addresses {
		if pool.next[address] == "" {
			pool.next[last], pool.next[address], last = address, pool.first, address
		}
	}
	// Starts with the active server. If no server responds yet, Acquire tries again.
	found := make(chan bool, len(addresses))
	for _, address := range addresses {
		go func(address string) { found <- pool.probe(address) }(address)
	}
	for range addresses {
		if <-found {
			break
		}
	}
	return pb.NewLockServiceClient(pool), nil
}

// Acquire waits for a lock until the context ends. If onQueued is not nil, it is called with the number of requests ahead.
func Acquire(ctx context.Context, server pb.LockServiceClient, request *pb.LockRequest, onQueued func(uint64)) (*Lock, error) {
	request = proto.Clone(request).(*pb.LockRequest)
	request.RequestId = make([]byte, 16)
	if _, err := rand.Read(request.RequestId); err != nil {
		return nil, err
	}
	request.Attach = &pb.Attach{}
	request.OnDisconnect = pb.OnDisconnect_ON_DISCONNECT_GRACE
	request.ClientRenews = true
	request.Events = &pb.EventOptions{QueueUpdates: onQueued != nil}
	lock := &Lock{server: server, request: request, granted: make(chan struct{})}
	var cancel context.CancelFunc
	lock.Context, cancel = context.WithCancel(context.Background())
	var once sync.Once
	lock.end = func(err error) {
		once.Do(func() {
			lock.err = err
			cancel()
		})
	}
	known, setKnown := context.WithCancel(lock.Context)
	go lock.follow(onQueued, setKnown)
	select {
	case <-lock.granted:
	case <-lock.Context.Done():
		return nil, lock.err
	case <-ctx.Done():
		go func() {
			// An unlock that overtakes its request would have no effect.
			<-known.Done()
			lock.Unlock()
		}()
		return nil, ctx.Err()
	}
	if err := lock.renew(now() + outageTimeout); err != nil {
		go lock.Unlock()
		return nil, err
	}
	go lock.keepRenewing()
	return lock, nil
}

// Held returns true if nobody else can hold the lock at this moment.
func (l *Lock) Held() bool {
	return l.Context.Err() == nil && now() < time.Duration(l.heldUntil.Load())
}

// Unlock releases the lock. It returns an error of the type Ended if the lock was lost before. After any other error, the lock
// ends with its lease.
func (l *Lock) Unlock() error {
	if l.Context.Err() != nil {
		return l.err
	}
	request := &pb.UnlockRequest{Key: l.request.Key, Owner: l.request.Owner, RequestId: l.request.RequestId}
	wasHeld := l.Held()
	if wasHeld {
		request.FencingToken = l.Token
	}
	l.end(nil)
	var response *pb.UnlockResponse
	err := retry(now()+outageTimeout, func(ctx context.Context) (again bool, err error) {
		var trailer metadata.MD
		response, err = l.server.Unlock(ctx, request, grpc.Trailer(&trailer))
		return isTransient(err, trailer), err
	})
	if err != nil || response.Result == pb.UnlockResult_UNLOCK_RESULT_RELEASED {
		return err
	}
	if response.EndedBy != pb.LostReason_LOST_REASON_UNSPECIFIED {
		return ended(response.EndedBy.String())
	}
	// The result of a repeated unlock is ALREADY_RELEASED if the first response was lost.
	if response.Result == pb.UnlockResult_UNLOCK_RESULT_ALREADY_RELEASED && wasHeld {
		return nil
	}
	return Ended("EXPIRED")
}

// follow reads the events of the request until it ends. It calls setKnown when the server knows the request.
func (l *Lock) follow(onQueued func(uint64), setKnown func()) {
	end, giveUpAt := now()+connectTimeout, time.Duration(math.MaxInt64)
	if wait := l.request.WaitTimeout; wait != nil {
		// This is enough to try a second server.
		giveUpAt = now() + wait.AsDuration() + 3*time.Second
	}
	for l.Context.Err() == nil {
		l.request.Attach.Number++
		retryAt := now() + retryPause
		var trailer metadata.MD
		stream, err := l.server.Lock(l.Context, l.request)
		for err == nil {
			var response *pb.LockResponse
			if response, err = stream.Recv(); err == nil {
				setKnown()
				l.onResponse(response, onQueued)
				l.mayBeUnlocked.Store(false)
				end = 0
			} else {
				trailer = stream.Trailer()
			}
		}
		if end == 0 {
			l.mayBeUnlocked.Store(err == io.EOF)
			end = now() + outageTimeout
		}
		// A lock that is already held only depends on its renewals.
		if l.Token == 0 && (!isTransient(err, trailer) || now() > end || now() > giveUpAt) {
			l.end(err)
			return
		}
		time.Sleep(retryAt - now())
	}
}

func (l *Lock) onResponse(response *pb.LockResponse, onQueued func(uint64)) {
	switch event := response.Event.(type) {
	case *pb.LockResponse_Queued:
		if onQueued != nil {
			onQueued(event.Queued.Position)
		}
	case *pb.LockResponse_Granted:
		if l.Token == 0 {
			l.Token = event.Granted.FencingToken
			// From now on, a repeated request must not wait for another lock.
			l.request.Attach.Mode = pb.AttachMode_ATTACH_MODE_ONLY
			close(l.granted)
		}
	case *pb.LockResponse_Lost:
		l.end(ended(event.Lost.Reason.String()))
	case *pb.LockResponse_Refused:
		if l.Token == 0 {
			l.end(ended(event.Refused.Reason.String()))
		} else {
			// The lock has ended while the connection was lost.
			l.end(l.notHeld())
		}
	}
}

// notHeld returns the reason why the server does not know the lock any more.
func (l *Lock) notHeld() error {
	if l.mayBeUnlocked.Load() {
		return Ended("UNLOCKED")
	}
	return Ended("EXPIRED")
}

// renew extends the lease, and determines until when the lock is held. It tries again after all errors.
func (l *Lock) renew(end time.Duration) error {
	sent := now()
	request := &pb.RenewRequest{Items: []*pb.RenewItem{{Key: l.request.Key, FencingToken: l.Token}}}
	return retry(end, func(ctx context.Context) (again bool, err error) {
		response, err := l.server.Renew(ctx, request)
		if err != nil {
			return l.Context.Err() == nil, err
		}
		if response.Results[0].Status != pb.RenewStatus_RENEW_STATUS_RENEWED {
			l.heldUntil.Store(0)
			err = l.notHeld()
			l.end(err)
			return false, err
		}
		// The clocks of client and server may differ by 1 %, so the client counts on a shorter lease.
		ttl := response.Results[0].Ttl.AsDuration()
		l.heldUntil.Store(int64(sent + ttl - ttl/50))
		return false, nil
	})
}

func (l *Lock) keepRenewing() {
	for {
		end := time.Duration(l.heldUntil.Load())
		select {
		case <-time.After((end - now()) / 3):
		case <-l.Context.Done():
			return
		}
		if l.renew(end) != nil {
			time.Sleep(time.Duration(l.heldUntil.Load()) - now())
			l.end(Ended("EXPIRED"))
			return
		}
	}
}

// ended returns the error for the name of a reason, such as LOST_REASON_EXPIRED.
func ended(reason string) error {
	_, name, _ := strings.Cut(reason, "_REASON_")
	return Ended(name)
}

// retry repeats a call as long as it asks for that, until the time is over.
func retry(end time.Duration, call func(context.Context) (again bool, err error)) error {
	for {
		timeout := end - now()
		if timeout > callTimeout {
			timeout = callTimeout
		}
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		again, err := call(ctx)
		cancel()
		if !again || now()+retryPause > end {
			return err
		}
		time.Sleep(retryPause)
	}
}

// isTransient returns true if the same request can succeed later, or at another server.
func isTransient(err error, trailer metadata.MD) bool {
	// An error without a reason comes from a proxy or the network, whatever its code.
	if err != nil && len(trailer.Get("ticketlock-reason")) == 0 {
		return true
	}
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Internal
}

// now returns the time since the start of the machine. Leases also end while it sleeps, but the clock of time.Now stops then.
func now() time.Duration {
	var spec unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &spec); err != nil {
		panic(err)
	}
	return time.Duration(spec.Nano())
}

// serverPool chooses the connection for each call of the stubs, and opens a new one after a failure. An address can be a load
// balancer, so a new connection to the same address can reach another server.
type serverPool struct {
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
	var trailer metadata.MD
	err = connection.Invoke(ctx, method, request, response, append([]grpc.CallOption{grpc.Trailer(&trailer)}, options...)...)
	if err != nil && ctx.Err() != context.Canceled && (isTransient(err, trailer) || strings.HasSuffix(method, "/Renew")) {
		p.failOver(route, trailer, false)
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
	timeout := time.AfterFunc(callTimeout, cancel)
	stream := &pooledStream{}
	stream.onEnd = func(err error, trailer metadata.MD) error {
		defer cancel()
		if ctx.Err() != nil || stream.hasEvents && err == io.EOF {
			return err
		}
		if streamCtx.Err() != nil {
			err = status.Error(codes.DeadlineExceeded, "the server does not respond")
		}
		if isTransient(err, trailer) {
			// If a proxy resets a stream that has worked, the address is probably still the right one.
			p.failOver(route, trailer, stream.hasEvents && status.Code(err) != codes.Unavailable)
		}
		return err
	}
	if desc.StreamName != "Lock" {
		timeout.Stop()
	}
	if stream.ClientStream, err = connection.NewStream(streamCtx, desc, method, options...); err != nil {
		return nil, stream.onEnd(err, nil)
	}
	go func() {
		stream.Header()
		timeout.Stop()
	}()
	return stream, nil
}

// pooledStream reports its end to the pool.
type pooledStream struct {
	grpc.ClientStream
	hasEvents bool
	onEnd     func(error, metadata.MD) error
}

func (s *pooledStream) RecvMsg(message any) error {
	if err := s.ClientStream.RecvMsg(message); err != nil {
		return s.onEnd(err, s.Trailer())
	}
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
	connection, err := p.route.take()
	return p.route, connection, err
}

func (r *serverRoute) take() (*grpc.ClientConn, error) {
	for connection, calls := range r.calls {
		if calls < callsMax {
			r.calls[connection]++
			return connection, nil
		}
	}
	// Without pings, a broken network would go unnoticed.
	pings := keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Second}
	connection, err := grpc.Dial(r.address, grpc.WithInsecure(), grpc.WithKeepaliveParams(pings))
	if err == nil {
		r.calls[connection] = 1
	}
	return connection, err
}

func (p *serverPool) release(route *serverRoute, connection *grpc.ClientConn) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	route.calls[connection]--
	if route != p.route {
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
func (p *serverPool) failOver(failed *serverRoute, trailer metadata.MD, keepAddress bool) {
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
	if reason := trailer.Get("ticketlock-reason"); len(reason) > 0 && reason[0] == "NOT_ACTIVE" {
		go p.probe(failed.address)
	} else if p.advertised != "" {
		go p.probe(p.advertised)
	}
}

// probe switches to this address if the active server responds there. If a standby does, it probes the address that the standby
// names. It returns true if it has found the active server.
func (p *serverPool) probe(address string) bool {
	if _, isRecent := p.probed.LoadOrStore(address, true); isRecent {
		return false
	}
	defer time.AfterFunc(probePause, func() { p.probed.Delete(address) })
	route := newServerRoute(address)
	connection, err := route.take()
	if err != nil {
		return false
	}
	defer p.release(route, connection)
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	info, err := pb.NewLockServiceClient(connection).GetServerInfo(ctx, &pb.GetServerInfoRequest{})
	if err != nil {
		return false
	}
	advertised := strings.TrimPrefix(info.ActiveServer, "http://")
	p.mutex.Lock()
	if info.Active {
		p.switchTo(route)
	} else if advertised != "" {
		p.advertised = advertised
	}
	p.mutex.Unlock()
	return info.Active || advertised != "" && p.probe(advertised)
}
