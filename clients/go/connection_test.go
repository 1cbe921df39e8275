//go:build linux

// Goal: the client finds a working server, uses the current credentials, and only sends them where they are safe.

package ticketlock

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "ticketlock/v1"
)

// newCertificate creates or replaces the self-signed certificate that servers and clients both present and trust. It returns the file paths
// and the server's TLS flags.
func newCertificate(folder string) (cert, key string, flags []string) {
	command := exec.Command("openssl", strings.Fields(`req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key
		-out cert -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE`)...)
	command.Dir = folder
	must(command.Output())
	cert = filepath.Join(folder, "cert")
	key = filepath.Join(folder, "key")
	return cert, key, []string{"--tls-cert", cert, "--tls-key", key}
}

// This test does not run in parallel, so that no other server takes the port during a restart.
func TestRenewedCertificatesAndAuthoritiesAreUsed(t *testing.T) {
	folder := t.TempDir()
	cert, key, flags := newCertificate(folder)
	flags = append(flags, "--tls-client-ca", cert, "--store", "file:"+folder+"/store")
	server := startServer(t, flags...)
	client := newTestClient(t, ClientOptions{Endpoints: "https://" + server.address, CA: cert, Cert: cert, CertKey: key})
	lock := must(client.Lock(background, "k", LockOptions{}))
	server.kill()
	newCertificate(folder)
	flags = append(flags, "--listen", server.address)
	server = startServer(t, flags...)
	check(t, lock.Unlock(), nil)
	// An idle client does not reconnect until its next request. By then, the private key file is half-written, as during a rotation.
	server.kill()
	startServer(t, flags...)
	must(0, os.Truncate(key, 50))
	check(t, must(client.Lock(background, "k", LockOptions{})).Unlock(), nil)
	check(t, warnings.contains("failed to reload the TLS certificates"), true)
}

func TestNewTokenIsUsedOnAnOpenConnection(t *testing.T) {
	t.Parallel()
	access := filepath.Join(t.TempDir(), "access")
	file := filepath.Join(t.TempDir(), "token")
	must(0, os.WriteFile(access, []byte("[[rule]]\nidentity = \"*\"\nallow = [\"acquire\", \"inspect\"]\n"), 0o600))
	first := runCommand("new-token", "first", "--access", access)
	second := runCommand("new-token", "second", "--access", access)
	must(0, os.WriteFile(file, []byte(first), 0o600))
	client := newTestClient(t, ClientOptions{Endpoints: startServer(t, "--access", access).address, TokenFile: file})
	number := 0
	identity := func() string {
		number++
		key := strconv.Itoa(number)
		must(client.Lock(background, key, LockOptions{}))
		name, _, _ := strings.Cut(must(client.Get(background, key)).Holders[0].Owner, "/")
		return name
	}
	check(t, identity(), "first")
	must(0, os.WriteFile(file, []byte(second), 0o600))
	check(t, eventually(func() bool { return identity() == "second" }), true)
}

// oldServer sends a Welcome without a store, and implements no other call.
type oldServer struct {
	pb.UnimplementedLockServiceServer
	sessions atomic.Int32
}

func (s *oldServer) Session(stream pb.LockService_SessionServer) error {
	s.sessions.Add(1)
	if err := stream.Send(&pb.SessionResponse{Number: 1, Welcome: &pb.Welcome{}}); err != nil {
		return err
	}
	<-stream.Context().Done()
	return nil
}

func TestServerThatIsTooOldGetsNoCall(t *testing.T) {
	t.Parallel()
	old := &oldServer{}
	server := grpc.NewServer()
	pb.RegisterLockServiceServer(server, old)
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	address := listener.Addr().String()
	client := newTestClient(t, ClientOptions{Endpoints: address})

	results := []error{
		errorOf(client.Lock(background, "k", LockOptions{})),
		errorOf(client.Get(background, "k")),
		errorOf(client.UnlockToken(background, "k", 1)),
	}
	for _, err := range results {
		check(t, reasonOf(err), "SERVER_TOO_OLD")
		checkCause(t, err, address, "upgrade the server")
	}
	check(t, int(old.sessions.Load()), len(results))
}

func TestNextAddressOfANameFollowsAServerThatHangs(t *testing.T) {
	t.Parallel()
	hanging := startNamedServer(t)
	working := startNamedServer(t)
	hanging.hang()
	client := newTestClient(t, ClientOptions{Endpoints: "localhost:" + namedPort})
	client.settings.lookUpHost = func(context.Context, string) ([]string, error) {
		return []string{hanging.host(), working.host()}, nil
	}
	check(t, must(client.Lock(background, "k", LockOptions{})).Unlock(), nil)
}

func TestServerThatHangsIsNoticedWithoutACall(t *testing.T) {
	t.Parallel()
	hanging := startServer(t)
	other := startServer(t)
	// The client would reject the pair if both servers responded when it first connects.
	other.hang()
	client := newTestClient(t, ClientOptions{Endpoints: hanging.address + "," + other.address})
	lock := must(client.Lock(background, "k", LockOptions{TTL: time.Hour}))
	other.resume()
	// Disable heartbeats, so that only a ping can detect that the server hangs.
	client.mu.Lock()
	client.connections[client.settings.endpoints][0].session.roundAt = never
	client.mu.Unlock()
	hanging.hang()
	receive(lock.Context().Done())
	check(t, reasonOf(lock.Err()), "STORE_CHANGED")
	// The ping must detect the hang sooner than the heartbeat, which the server asks for every 10 s.
	check(t, pingInterval+responseTimeout < 10*second, true)
}

func TestCallsEndWithTheirContextOrTheTimeout(t *testing.T) {
	t.Parallel()
	server := startServer(t)
	client := newTestClient(t, ClientOptions{Endpoints: server.address})
	awaitSession(client)
	lock := must(client.Lock(background, "k", LockOptions{TTL: time.Hour}))
	shortenTimeout(client, 3*second)
	server.hang()
	for _, call := range []func(context.Context) error{
		func(ctx context.Context) error { return errorOf(client.Get(ctx, "k")) },
		func(ctx context.Context) error { return lock.Extend(ctx, 0) },
	} {
		ctx, cancel := context.WithTimeout(background, 10*time.Millisecond)
		check(t, call(ctx), context.DeadlineExceeded)
		cancel()
		check(t, errors.Is(call(background), ErrUnavailable), true)
	}
	check(t, lock.IsHeld(), true)
}

var addressCount atomic.Int32

// ownLoopbackAddress returns a loopback address that nothing else uses, so all its ports are free.
func ownLoopbackAddress() string {
	return fmt.Sprintf("127.%d.%d.%d", 1+os.Getpid()/256%254, os.Getpid()%256, addressCount.Add(1)%250+1)
}

// The port of the servers behind a test hostname. It is fixed because all addresses of a hostname share one port.
const namedPort = "18476"

// startNamedServer starts a server on namedPort at its own loopback address.
func startNamedServer(t *testing.T, flags ...string) *process {
	return startServer(t, append(flags, "--listen", ownLoopbackAddress()+":"+namedPort)...)
}

func (p *process) host() string {
	host, _ := splitPort(p.address)
	return host
}

// startPartitions starts two keyspace partitions on etcd. It returns the server of the default partition, which gets the flags, the server
// that owns "orders/", and the URL of their store.
func startPartitions(t *testing.T, flags ...string) (first, orders *process, store string) {
	host := ownLoopbackAddress()
	clients := "http://" + host + ":12379"
	peers := "http://" + host + ":12380"
	store = "etcd://" + host + ":12379"
	tools := filepath.Join(target, "tools/servers/usr")
	etcd := exec.Command(tools+"/bin/etcd", "--data-dir", t.TempDir(), "--initial-cluster", "default="+peers, "--listen-client-urls", clients,
		"--advertise-client-urls", clients, "--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers)
	etcd.Env = append(os.Environ(), "LD_LIBRARY_PATH="+strings.Join(must(filepath.Glob(tools+"/lib/*-linux-gnu")), ":"))
	t.Cleanup(launch(etcd).kill)
	await := func(address string) {
		web := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
		check(t, eventually(func() bool {
			response, err := web.Get(address)
			return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
		}), true)
	}
	await(clients + "/health")
	// By default, a starting server exits after a single slow response from etcd.
	const wait = "--wait-for-store=1m"
	first = startServer(t, append(flags, wait, "--store", store+"?partition=default", "--http", host+":18477")...)
	await("http://" + host + ":18477/readyz")
	orders = startServer(t, wait, "--store", store+"?partition=orders", "--http", host+":18478")
	await("http://" + host + ":18478/readyz")
	runCommand("move", "orders/", "orders", "--store", store)
	return first, orders, store
}

func TestClientFollowsAPrefixThereAndBack(t *testing.T) {
	t.Parallel()
	first, orders, store := startPartitions(t)
	plain := newTestClient(t, ClientOptions{Endpoints: first.address})
	owner := newTestClient(t, ClientOptions{Endpoints: orders.address})
	following := ClientOptions{Endpoints: first.address, FollowPartitions: true}
	client := newTestClient(t, following)
	var refusal *Error
	check(t, errors.As(errorOf(plain.Lock(background, "orders/1", LockOptions{})), &refusal), true)
	check(t, refusal.Reason+" "+refusal.Metadata()["partition"], "WRONG_PARTITION orders")
	checkHeldAt := func(at *Client, key string) {
		lock := must(client.Lock(background, key, LockOptions{}))
		check(t, len(must(at.Get(background, key)).Holders), 1)
		check(t, lock.Unlock(), nil)
	}
	checkHeldAt(owner, "orders/1")
	checkHeldAt(plain, "other")
	token := must(must(owner.Lock(background, "orders/2", LockOptions{})).Detach())
	check(t, must(newTestClient(t, following).UnlockToken(background, "orders/2", token)), true)

	// The first call learns the route in the middle of a chain. The second call already knows it.
	chaining := newTestClient(t, following)
	awaitSession(chaining)
	keys := []string{"a", "b", "orders/1", "orders/2", "y", "z"}
	for range 2 {
		check(t, chaining.WithLocks(background, keys, LockOptions{}, func(context.Context, map[string]*Lock) error {
			check(t, len(must(owner.Get(background, "orders/2")).Holders), 1)
			return nil
		}), nil)
	}

	runCommand("move", "orders/", "default", "--store", store)
	checkHeldAt(plain, "orders/1")
}

func TestClientDoesNotFollowFromTLSToAPlainServer(t *testing.T) {
	t.Parallel()
	cert, _, flags := newCertificate(t.TempDir())
	first, _, _ := startPartitions(t, flags...)
	client := newTestClient(t, ClientOptions{Endpoints: "https://" + first.address, CA: cert, FollowPartitions: true})
	awaitSession(client)
	check(t, reasonOf(errorOf(client.Lock(background, "orders/1", LockOptions{}))), "WRONG_PARTITION")
	check(t, warnings.contains("from TLS to plaintext"), true)
}

// This test opens no connections. The standby refers to the active server by a different name than the endpoint list does.
func TestStandbyIsAskedAgainAfterEachTimeout(t *testing.T) {
	const standby, listed, named = "http://standby.invalid:1", "http://listed.invalid:1", "http://named.invalid:1"
	referral := newError(codes.Unavailable, "NOT_ACTIVE", "", map[string]string{"active_server": named})
	servers := newServers(must(newSettings(background, ClientOptions{})), []string{listed, standby})
	for i, silent := range []string{listed, named, listed, listed, listed, named} {
		now := time.Duration(i) * responseTimeout
		check(t, servers.next(), silent)
		servers.onTimeout(orTimeoutError(nil), now)
		check(t, servers.next(), standby)
		servers.failOver(referral, now)
	}
}

// This test opens no connections. The settings only parse the addresses.
func TestTokenOnlyFollowsOverTLSOrToLoopback(t *testing.T) {
	settings := must(newSettings(background, ClientOptions{Token: "secret"}))
	check(t, settings.safeEndpoints("http://a.invalid:1,https://b.invalid:1,127.0.0.1:1,:", false), "https://b.invalid:1,http://127.0.0.1:1")
}

// This test opens no connections.
func TestHeadersDoNotFollowAStandbyFromTLSToAPlainServer(t *testing.T) {
	headers := map[string]string{"x-api-key": "secret"}
	for _, test := range []struct {
		headers         map[string]string
		standby, active string
		follows         bool
	}{
		{headers, "https://a.invalid:1", "http://b.invalid:1", false},
		{headers, "https://a.invalid:1", "https://b.invalid:1", true},
		{headers, "https://a.invalid:1", "http://[::1]:1", true},
		{headers, "http://a.invalid:1", "http://b.invalid:1", true},
		{nil, "https://a.invalid:1", "http://b.invalid:1", true},
	} {
		settings := must(newSettings(background, ClientOptions{Hooks: &Hooks{Headers: test.headers}}))
		servers := newServers(settings, []string{test.standby})
		servers.failOver(newError(codes.Unavailable, "NOT_ACTIVE", "", map[string]string{"active_server": test.active}), 0)
		check(t, servers.next() == test.active, test.follows)
	}
}
