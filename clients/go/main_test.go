//go:build linux

// Helpers for the tests that run against a real server. TICKETLOCK_BIN is the path to the server binary.

package ticketlock

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// The timeout for expected events. It is long enough even for a slow machine.
const eventTimeout = time.Minute

var (
	target     = orDefault(os.Getenv("CARGO_TARGET_DIR"), "../../target")
	program    = orDefault(os.Getenv("TICKETLOCK_BIN"), filepath.Join(target, "debug/ticketlock"))
	background = context.Background()
	warnings   logBuffer
)

// TestMain starts the server that the examples use. It also checks that no test has leaked a goroutine, whatever its client was doing.
func TestMain(m *testing.M) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "TICKETLOCK_") {
			must(0, os.Unsetenv(name))
		}
	}
	server := serve()
	must(0, os.Setenv("TICKETLOCK_ENDPOINT", server.address))
	log.SetOutput(&warnings)
	status := m.Run()
	server.kill()
	if !eventually(func() bool { return len(goroutines()) == 1 }) {
		fmt.Println("goroutines are left:\n" + strings.Join(goroutines()[1:], "\n\n"))
		status = 1
	}
	os.Exit(status)
}

// goroutines returns the stacks of all goroutines, starting with the current one.
func goroutines() []string {
	buffer := make([]byte, 1<<20)
	return strings.Split(string(buffer[:runtime.Stack(buffer, true)]), "\n\n")
}

type process struct {
	*exec.Cmd
	address string
}

func launch(command *exec.Cmd) *process {
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(0, command.Start())
	return &process{Cmd: command}
}

// serve starts a server. The given flags override the defaults.
func serve(flags ...string) *process {
	for name, value := range map[string]string{"--store": "memory:", "--listen": "127.0.0.1:0", "--http": "127.0.0.1:0", "--log": "error"} {
		if !strings.Contains(strings.Join(flags, " "), name+" ") {
			flags = append(flags, name, value)
		}
	}
	command := exec.Command(program, append([]string{"serve"}, flags...)...)
	command.Stderr = os.Stderr
	output := must(command.StdoutPipe())
	server := launch(command)
	server.address = regexp.MustCompile(`grpc=(\S+)`).FindStringSubmatch(must(bufio.NewReader(output).ReadString('\n')))[1]
	awaitServer(server.address)
	return server
}

// awaitServer blocks until the server handles connections, with or without TLS. The server prints its address early in its startup, and the
// rest can take longer than connectTimeout on a busy machine.
func awaitServer(address string) {
	socket := must(net.Dial("tcp", address)).(*net.TCPConn)
	defer socket.Close()
	must(0, socket.SetDeadline(time.Now().Add(eventTimeout)))
	must(0, socket.CloseWrite())
	must(io.ReadAll(socket))
}

func startServer(t *testing.T, flags ...string) *process {
	server := serve(flags...)
	t.Cleanup(server.kill)
	return server
}

// kill is safe to call more than once.
func (p *process) kill() {
	_ = p.Process.Kill()
	_ = p.Wait()
}

// hang suspends the process with SIGSTOP and waits until it has stopped. Its sockets stay open.
func (p *process) hang() {
	must(0, p.Process.Signal(syscall.SIGSTOP))
	must(syscall.Wait4(p.Process.Pid, nil, syscall.WUNTRACED, nil))
}

func (p *process) resume() { must(0, p.Process.Signal(syscall.SIGCONT)) }

func runCommand(arguments ...string) string {
	command := exec.Command(program, arguments...)
	command.Stderr = os.Stderr
	return string(must(command.Output()))
}

func newTestClient(t *testing.T, options ClientOptions) *Client {
	client := must(NewClient(options))
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// connect starts a server and returns two clients for it.
func connect(t *testing.T, flags ...string) (client, other *Client) {
	options := ClientOptions{Endpoints: startServer(t, flags...).address}
	return newTestClient(t, options), newTestClient(t, options)
}

// awaitSession connects the client using a call that gets the full client timeout. A first lock request only gets connectTimeout.
func awaitSession(client *Client) { must(client.Get(background, "k")) }

// shortenTimeout changes the timeout of the open sessions, so that a short timeout does not apply to a test's setup.
func shortenTimeout(client *Client, timeout time.Duration) {
	client.mu.Lock()
	defer client.mu.Unlock()
	client.eachConnection(func(conn *connection) { conn.session.timeout = timeout })
}

// breakConnections aborts the client's current streams.
func breakConnections(client *Client) {
	client.mu.Lock()
	defer client.mu.Unlock()
	client.eachConnection(func(conn *connection) {
		if conn.link != nil {
			conn.fail(unavailable("broken"), true)
		}
	})
}

// waiter is a request that waits in another goroutine.
type waiter struct {
	lock *Lock
	err  chan error
}

// enqueue requests a lock in another goroutine, and returns once the request is queued.
func enqueue(ctx context.Context, client *Client, key string) *waiter {
	return enqueueWith(ctx, client, key, LockOptions{})
}

func enqueueWith(ctx context.Context, client *Client, key string, options LockOptions) *waiter {
	w := &waiter{err: make(chan error, 1)}
	queued := make(chan uint64, 100)
	options.OnQueued = func(ahead uint64) { queued <- ahead }
	go func() {
		var err error
		w.lock, err = client.Lock(ctx, key, options)
		w.err <- err
	}()
	receive(queued)
	return w
}

// concurrently runs work in count goroutines, and tallies the results by reasonOf.
func concurrently(count int, work func(number int) error) map[string]int {
	errs := make(chan error)
	counts := map[string]int{}
	for number := range count {
		go func(number int) { errs <- work(number) }(number)
	}
	for range count {
		counts[reasonOf(receive(errs))]++
	}
	return counts
}

func receive[T any](channel <-chan T) T {
	timeout := time.NewTimer(eventTimeout)
	defer timeout.Stop()
	select {
	case value := <-channel:
		return value
	case <-timeout.C:
		panic("the event has not happened")
	}
}

// eventually polls until the condition is true, and returns false on timeout. Use it when there is no event to wait for.
func eventually(condition func() bool) bool {
	for end := time.Now().Add(eventTimeout); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
		if condition() {
			return true
		}
	}
	return false
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func orDefault(value, otherwise string) string {
	if value == "" {
		return otherwise
	}
	return value
}

type logBuffer struct {
	mu   sync.Mutex
	text string
}

func (b *logBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.text += string(line)
	return len(line), nil
}

func (b *logBuffer) contains(text string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Contains(b.text, text)
}
