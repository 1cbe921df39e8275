//go:build linux

// Goal: calls get their results through a reverse proxy that limits streams or ends connections, and errors say what the peer has sent.

package ticketlock

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
)

// startNginx returns the address of a proxy with the directive.
func startNginx(t *testing.T, server *process, directive string) string {
	folder := t.TempDir()
	address := ownLoopbackAddress() + ":18480"
	config := "daemon off; master_process off; pid nginx.pid; events {} http { access_log off; client_max_body_size 0;"
	for _, name := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		config += name + "_temp_path .;"
	}
	config += fmt.Sprintf("server { listen %s http2; %s; location / { grpc_pass %s; } } }", address, directive, server.address)
	must(0, os.WriteFile(filepath.Join(folder, "nginx.conf"), []byte(config), 0o600))
	nginx := exec.Command(filepath.Join(target, "tools/proxies/usr/sbin/nginx"), "-e", "stderr", "-p", folder, "-c", "nginx.conf")
	nginx.Stderr = os.Stderr
	t.Cleanup(launch(nginx).kill)
	check(t, eventually(func() bool {
		socket, err := net.Dial("tcp", address)
		return err == nil && socket.Close() == nil
	}), true)
	return address
}

func TestCallsFinishWithinTheLimitsOfAProxy(t *testing.T) {
	t.Parallel()
	const count = 30
	for _, directive := range []string{
		"http2_max_concurrent_streams 1",
		"http2_max_concurrent_streams 10",
		"keepalive_requests 1",
		"keepalive_requests 10",
	} {
		directive := directive
		t.Run(directive, func(t *testing.T) {
			t.Parallel()
			client := newTestClient(t, ClientOptions{Endpoints: startNginx(t, startServer(t), directive), Timeout: patience})
			leader := must(client.Lock(background, "leader", LockOptions{}))
			var tokens [count]uint64
			for number := range tokens {
				tokens[number] = must(must(client.Lock(background, strconv.Itoa(number), LockOptions{TTL: time.Hour})).Detach())
			}
			results := concurrently(count, func(number int) error {
				released, err := client.UnlockToken(background, strconv.Itoa(number), tokens[number])
				if err == nil && !released {
					return errors.New("the response was lost")
				}
				return err
			})
			check(t, results, map[string]int{"ok": count})
			check(t, leader.Unlock(), nil)
		})
	}
}

// startRefusingPeer returns the address of a peer that answers each call with the function.
func startRefusingPeer(t *testing.T, refuse func(frames *http2.Framer, stream uint32) error) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })
	serve := func(socket net.Conn) {
		defer socket.Close()
		frames := http2.NewFramer(socket, socket)
		_, _ = io.CopyN(io.Discard, socket, int64(len(http2.ClientPreface)))
		_ = frames.WriteSettings()
		for frame, err := frames.ReadFrame(); err == nil; frame, err = frames.ReadFrame() {
			if frame.Header().Type == http2.FrameHeaders {
				_ = refuse(frames, frame.Header().StreamID)
			}
		}
	}
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			go serve(socket)
		}
	}()
	return listener.Addr().String()
}

func TestErrorsHaveTheCodesAndTextsOfResets(t *testing.T) {
	t.Parallel()
	for want, refuse := range map[string]func(*http2.Framer, uint32) error{
		"RST_STREAM with error code: REFUSED_STREAM": func(frames *http2.Framer, stream uint32) error {
			return frames.WriteRSTStream(stream, http2.ErrCodeRefusedStream)
		},
		`GOAWAY with ENHANCE_YOUR_CALM "too many calls"`: func(frames *http2.Framer, _ uint32) error {
			return frames.WriteGoAway(0, http2.ErrCodeEnhanceYourCalm, []byte("too many calls"))
		},
	} {
		client := newTestClient(t, ClientOptions{Endpoints: startRefusingPeer(t, refuse)})
		err := errorOf(client.Lock(background, "k", LockOptions{}))
		checkError(t, err, want)
		check(t, errors.Is(err, ErrUnavailable), true)
	}
}

func TestFramesAreFoundInPartsOfAnySize(t *testing.T) {
	var written bytes.Buffer
	frames := http2.NewFramer(&written, nil)
	must(0, frames.WriteData(1, false, make([]byte, 3*framePrefixBytes)))
	must(0, frames.WriteSettingsAck())
	must(0, frames.WriteGoAway(1, http2.ErrCodeInternal, bytes.Repeat([]byte("x"), 2*framePrefixBytes)))
	must(0, frames.WriteSettings(http2.Setting{ID: http2.SettingHeaderTableSize}, http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 1}))
	for _, size := range []int{1, 7, 600, written.Len()} {
		socket := watchedSocket{peer: &peer{}}
		for rest := bytes.NewBuffer(written.Bytes()); rest.Len() > 0; {
			socket.watch(rest.Next(size))
		}
		check(t, socket.peer.allowsOneStream.Load(), true)
		check(t, strings.HasPrefix(*socket.peer.goAway.Load(), `GOAWAY with INTERNAL_ERROR "xx`), true)
	}
}
