//go:build linux

// The other tests use the real server, which these functions start. TICKETLOCK_BIN names its program.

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

// No event takes this long, even on a slow machine.
const patience = time.Minute

var (
	target     = orDefault(os.Getenv("CARGO_TARGET_DIR"), "../../target")
	program    = orDefault(os.Getenv("TICKETLOCK_BIN"), filepath.Join(target, "debug/ticketlock"))
	background = context.Background()
	warnings   logBuffer
)

// TestMain provides the server of the examples. It also checks that no test has left a goroutine behind, whatever its client was doing.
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

// goroutines returns the stacks of all goroutines, beginning with this one.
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

// serve starts a server. The flags replace the defaults.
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

// awaitServer returns when the server handles connections, with or without TLS. It prints its address before most of the
// work of its start, which can take longer than connectTimeout on a busy machine.
func awaitServer(address string) {
	socket := must(net.Dial("tcp", address)).(*net.TCPConn)
	defer socket.Close()
	must(0, socket.SetDeadline(time.Now().Add(patience)))
	must(0, socket.CloseWrite())
	must(io.ReadAll(socket))
}

func startServer(t *testing.T, flags ...string) *process {
	server := serve(flags...)
	t.Cleanup(server.kill)
	return server
}

// kill can be called again.
func (p *process) kill() {
	_ = p.Process.Kill()
	_ = p.Wait()
}

// hang returns when the process has stopped. Its sockets stay open.
func (p *process) hang() {
	must(0, p.Process.Signal(syscall.SIGSTOP))
	must(syscall.Wait4(p.Process.Pid, nil, syscall.WUNTRACED, nil))
}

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

// connect starts a server, and returns two of its clients.
func connect(t *testing.T, flags ...string) (client, other *Client) {
	options := ClientOptions{Endpoints: startServer(t, flags...).address}
	return newTestClient(t, options), newTestClient(t, options)
}

// awaitSession lets a client connect with a call that has its whole timeout. A first lock only has connectTimeout.
func awaitSession(client *Client) { must(client.Get(background, "k")) }

// shortenTimeout changes the timeout of the open sessions, so that it does not limit the set-up of a test.
func shortenTimeout(client *Client, timeout time.Duration) {
	client.mu.Lock()
	defer client.mu.Unlock()
	client.eachConnection(func(conn *connection) { conn.session.timeout = timeout })
}

// breakConnections ends the present streams of a client.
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

// enqueue returns when the request is in the queue.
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

// concurrently returns the number of each result.
func concurrently(count int, work func(number int) error) map[string]int {
	errs := make(chan error)
	counts := map[string]int{}
	for number := 0; number < count; number++ {
		go func(number int) { errs <- work(number) }(number)
	}
	for number := 0; number < count; number++ {
		counts[reasonOf(receive(errs))]++
	}
	return counts
}

func receive[T any](channel <-chan T) T {
	timeout := time.NewTimer(patience)
	defer timeout.Stop()
	select {
	case value := <-channel:
		return value
	case <-timeout.C:
		panic("the event has not happened")
	}
}

// eventually polls for something that has no event.
func eventually(condition func() bool) bool {
	for end := time.Now().Add(patience); time.Now().Before(end); time.Sleep(20 * time.Millisecond) {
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
