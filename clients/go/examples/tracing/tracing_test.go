// Goal: with the real SDKs and a real server, a waiter's trace links to the holder's, and the histograms count both. TICKETLOCK_BIN is the
// path to the server binary.

package tracing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"ticketlock"
)

const waitTimeout = 200 * time.Millisecond

func TestWaiterLinksToHolder(t *testing.T) {
	spans := tracetest.NewSpanRecorder()
	traces := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	metrics := prometheus.NewRegistry()
	hooks := &ticketlock.Hooks{Observer: Observer(traces, metrics)}
	client, err := ticketlock.NewClient(ticketlock.ClientOptions{Endpoints: startServer(t), Hooks: hooks})
	check(t, err)
	defer client.Close()

	holderCtx, holder := traces.Tracer("test").Start(context.Background(), "holder")
	waiterCtx, waiter := traces.Tracer("test").Start(context.Background(), "waiter")
	var refusal error
	check(t, client.WithLock(holderCtx, "accounts/42", ticketlock.LockOptions{}, func(context.Context, *ticketlock.Lock) error {
		_, refusal = client.Lock(waiterCtx, "accounts/42", ticketlock.LockOptions{WaitTimeout: waitTimeout})
		return nil
	}))
	if !errors.Is(refusal, ticketlock.ErrNotAcquired) || !strings.Contains(refusal.Error(), holder.SpanContext().TraceID().String()) {
		t.Errorf("the waiter's error does not name the holder's trace: %v", refusal)
	}

	names := map[trace.SpanID]string{holder.SpanContext().SpanID(): "holder", waiter.SpanContext().SpanID(): "waiter"}
	var got []string
	for _, span := range spans.Ended() {
		text := span.Name() + " below " + names[span.Parent().SpanID()]
		for _, link := range span.Links() {
			text += ", linked to " + names[link.SpanContext.SpanID()] + " in " + link.SpanContext.TraceID().String()
		}
		got = append(got, text)
	}
	link := ", linked to holder in " + holder.SpanContext().TraceID().String()
	checkEqual(t, got, "lock wait below holder", "lock wait below waiter"+link, "lock hold below holder")
	for _, span := range spans.Ended()[1:] {
		if length := span.EndTime().Sub(span.StartTime()); length < waitTimeout/2 {
			t.Errorf("%s lasted only %s", span.Name(), length)
		}
	}

	families, err := metrics.Gather()
	check(t, err)
	got = nil
	for _, family := range families {
		for _, metric := range family.Metric {
			got = append(got, fmt.Sprint(family.GetName(), " ", metric.Label[0].GetValue(), " ", metric.Histogram.GetSampleCount()))
			buckets := metric.Histogram.Bucket
			if highest := buckets[len(buckets)-1].GetUpperBound(); highest < 600 {
				t.Errorf("the buckets of %s end at %v s", family.GetName(), highest)
			}
		}
	}
	checkEqual(t, got, "lock_hold_seconds SUCCESS 1", "lock_wait_seconds GRANTED 1", "lock_wait_seconds WAIT_TIMEOUT 1")
}

func startServer(t *testing.T) (endpoint string) {
	program := cmp.Or(os.Getenv("TICKETLOCK_BIN"), "../../../../target/debug/ticketlock")
	server := exec.CommandContext(t.Context(), program, "serve", "--store=memory:", "--listen=127.0.0.1:0", "--http=off")
	stdout, err := server.StdoutPipe()
	check(t, err)
	check(t, server.Start())
	t.Cleanup(func() { _ = server.Wait() })

	var address string
	_, err = fmt.Fscanf(stdout, "listening grpc=%s", &address)
	check(t, err)
	return "http://" + address
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func checkEqual(t *testing.T, got []string, want ...string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}
}
