//go:build linux

// Goal: the client uses the HTTP proxy configured in the environment, and only bypasses it if it is optional.

package ticketlock

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// These tests resolve this hostname with a fake resolver.
const (
	remoteHost   = "locks.test"
	remoteServer = remoteHost + ":" + namedPort
)

// environment returns a getenv for assignments such as "a=1;b=2".
func environment(assignments string) func(string) string {
	values := map[string]string{}
	for assignment := range strings.SplitSeq(assignments, ";") {
		name, value, _ := strings.Cut(assignment, "=")
		values[name] = value
	}
	return func(name string) string { return values[name] }
}

func TestUnusualProxyVariables(t *testing.T) {
	for assignments, want := range map[string]string{
		"https_proxy=u:p@b:1":                      "b:1",
		"https_proxy=https://[::1]:1/":             "[::1]:1",
		"https_proxy=http://u:1/p@b":               "invalid",
		"https_proxy=http://u:%zz@b":               "invalid or direct",
		"http_proxy=socks5://d:1":                  "invalid or direct",
		"https_proxy=b;no_grpc_proxy=*":            "direct or b:80",
		"HTTPS_PROXY=b;NO_PROXY=.locks.test":       "direct or b:80",
		"HTTPS_PROXY=b;NO_PROXY=x locks.test":      "direct or b:80",
		"http_proxy=b;NO_PROXY=.locks.test":        "direct",
		"https_proxy=b;no_grpc_proxy=x;no_proxy=*": "direct",
	} {
		got := "direct"
		if found := findProxy(remoteServer, environment(assignments)); found != nil {
			got = orDefault(found.address, "invalid")
			if found.prefersDirect {
				got = "direct or " + got
			} else if found.optional {
				got += " or direct"
			}
		}
		check(t, assignments+": "+got, assignments+": "+want)
	}
}

func TestUnusualExceptions(t *testing.T) {
	for _, test := range []struct{ authority, matching, others string }{
		{"a.Locks.test.:1", ".LOCKS.test. a.locks.test:1", ". *. :1 0.0.0.0/0"},
		{"10.1.2.3:1", "10.1.2.3:1", "2.3 10.0.0.0/33 ::/0"},
		{"[fd00::1]:1", "[fd00::1]:1 [fd00::]/8", "[fd00::1]:2 0.0.0.0/0"},
		{"xn--bcher-kva.test:1", "bücher.test", "bucher.test"},
	} {
		check(t, isOnBypassList(test.authority, test.others), false)
		for entry := range strings.FieldsSeq(test.matching) {
			if !isOnBypassList(test.authority, ",other, "+entry) {
				t.Errorf("%s does not match %s", entry, test.authority)
			}
		}
	}
	check(t, findProxy("LOCALHOST.:1", environment("https_proxy=b")), nil)
	// Only older versions of golang.org/x/net match the end of an IP address as a domain suffix. With those versions, the proxy is
	// optional.
	getenv := environment("https_proxy=b;no_proxy=.2.3")
	optional := !isProxiedByNetHTTP("10.1.2.3:1", getenv)
	check(t, findProxy("10.1.2.3:1", getenv), &proxy{address: "b:80", optional: optional})
}

// httpProxy is a CONNECT proxy to one server. The username in the proxy credentials selects a fault to inject.
type httpProxy struct {
	*httptest.Server
	// The first host that a client tried to connect to. Later hosts prove nothing, because after a machine stall a client may try both the
	// proxy and a direct connection.
	firstPeer atomic.Pointer[string]
}

func startHTTPProxy(t *testing.T, server *process) *httpProxy {
	p := &httpProxy{}
	p.Server = httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		request.Header.Set("Authorization", request.Header.Get("Proxy-Authorization"))
		user, password, _ := request.BasicAuth()
		if request.Host != remoteServer || request.UserAgent() != userAgent || password != "s@cret" {
			response.WriteHeader(http.StatusProxyAuthRequired)
			return
		}
		socket, _, err := response.(http.Hijacker).Hijack()
		defer must(socket, err).Close()
		if user == "silent" {
			_, _ = io.Copy(io.Discard, socket)
			return
		}
		if user == "slow" {
			time.Sleep(tunnelTimeout + 50*time.Millisecond)
		}
		_, _ = fmt.Fprint(socket, "HTTP/1.1 200 OK\r\n\r\n")
		if user != "broken" {
			upstream := must(net.Dial("tcp", server.address))
			go relay(upstream, socket)
			relay(socket, upstream)
		}
	}))
	t.Cleanup(p.Close)
	return p
}

func relay(to, from net.Conn) {
	_, _ = io.Copy(to, from)
	_ = to.Close()
}

// newClient returns a client for remoteServer. If directAddress is empty, that hostname does not resolve.
func (p *httpProxy) newClient(t *testing.T, variable, login, directAddress string) *Client {
	client := newTestClient(t, ClientOptions{Endpoints: remoteServer})
	proxyAddress, proxyPort := splitPort(p.Listener.Addr().String())
	client.settings.getenv = environment(fmt.Sprintf("%s=http://%s@proxy.test:%s", variable, login, proxyPort))
	client.settings.lookUpHost = func(_ context.Context, peer string) ([]string, error) {
		p.firstPeer.CompareAndSwap(nil, &peer)
		if peer != remoteHost {
			return []string{proxyAddress}, nil
		} else if directAddress == "" {
			return nil, fmt.Errorf("%s is unknown", peer)
		}
		return []string{directAddress}, nil
	}
	return client
}

func checkError(t *testing.T, err error, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), want) || strings.Contains(fmt.Sprint(err), "cret") {
		t.Errorf("got %v, want %s without a secret", err, want)
	}
}

func TestOptionalProxyIsBypassed(t *testing.T) {
	t.Parallel()
	server := startNamedServer(t)
	proxy := startHTTPProxy(t, server)
	for _, test := range []struct{ variable, login, directAddress, want string }{
		{"http_proxy", "ann:se/cret", server.host(), "<nil>"},
		{"http_proxy", "silent:s%40cret", server.host(), "<nil>"},
		{"http_proxy", "broken:s%40cret", server.host(), "<nil>"},
		{"grpc_proxy", "ann:secret", "", "407; check the proxy username and password; directly: locks.test is unknown"},
		{"grpc_proxy", "ann:se/cret", "", "grpc_proxy: invalid URL; expected http://"},
	} {
		t.Run(test.variable+" "+test.login, func(t *testing.T) {
			t.Parallel()
			client := proxy.newClient(t, test.variable, test.login, test.directAddress)
			checkError(t, errorOf(client.Lock(background, "k", LockOptions{Shared: true})), test.want)
		})
	}
}

func TestSlowProxyIsUsedIfItIsTheOnlyWay(t *testing.T) {
	t.Parallel()
	client := startHTTPProxy(t, startServer(t)).newClient(t, "http_proxy", "slow:s%40cret", "")
	// Unlike a lock request, this call gets the full client timeout.
	check(t, errorOf(client.Get(background, "k")), nil)
}

func TestExceptionThatNetHTTPIgnoresCanStillUseTheProxy(t *testing.T) {
	t.Parallel()
	server := startNamedServer(t)
	proxy := startHTTPProxy(t, server)
	lockWith := func(directAddress string) error {
		client := proxy.newClient(t, "NO_PROXY=.locks.test;HTTPS_PROXY", "ann:s%40cret", directAddress)
		return errorOf(client.Lock(background, "k", LockOptions{Shared: true}))
	}
	check(t, lockWith(server.host()), nil)
	check(t, *proxy.firstPeer.Load(), remoteHost)
	check(t, lockWith(""), nil)
}

func TestNextConnectionBeginsWithTheWayThatHasWorked(t *testing.T) {
	t.Parallel()
	server := startNamedServer(t)
	proxy := startHTTPProxy(t, server)
	client := proxy.newClient(t, "http_proxy", "ann:wrong", server.host())
	lock := must(client.Lock(background, "k", LockOptions{}))
	proxy.firstPeer.Store(nil)
	breakConnections(client)
	check(t, lock.Unlock(), nil)
	check(t, *proxy.firstPeer.Load(), remoteHost)
}

func TestUserAgentHasTheVersionOfTheServer(t *testing.T) {
	check(t, userAgent, "ticketlock-go/"+strings.Fields(runCommand("--version"))[1])
}
