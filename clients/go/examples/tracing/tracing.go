// Package tracing is an example of a Ticketlock observer for OpenTelemetry and Prometheus. Copy it into your application:
//
//	observer := tracing.Observer(otel.GetTracerProvider(), prometheus.DefaultRegisterer)
//	client, err := ticketlock.NewClient(ticketlock.ClientOptions{Hooks: &ticketlock.Hooks{Observer: observer}})
package tracing

import (
	"cmp"
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"ticketlock"
)

// Observer records a span and a histogram sample for each wait and each hold. The span of a wait links to the trace that held the lock.
func Observer(traces trace.TracerProvider, metrics prometheus.Registerer) func(context.Context, ticketlock.Observation) {
	tracer := traces.Tracer("ticketlock")
	propagator := propagation.TraceContext{}
	// Keys are not labels, because their number is unbounded.
	labels := []string{"result"}
	buckets := []float64{0.001, 0.01, 0.1, 0.5, 1, 5, 10, 30, 60, 120, 300, 600}
	factory := promauto.With(metrics)
	waits := factory.NewHistogramVec(prometheus.HistogramOpts{Name: "lock_wait_seconds", Help: "Time waited for a lock.", Buckets: buckets}, labels)
	holds := factory.NewHistogramVec(prometheus.HistogramOpts{Name: "lock_hold_seconds", Help: "Time a lock was held.", Buckets: buckets}, labels)

	return func(ctx context.Context, event ticketlock.Observation) {
		result := cmp.Or(event.Result, "GRANTED")
		// The wait or hold is already over, so its span starts in the past.
		recordSpan := func(name string, duration time.Duration, links ...trace.Link) {
			attributes := trace.WithAttributes(attribute.String("lock.key", event.Key), attribute.String("lock.result", result))
			_, span := tracer.Start(ctx, name, trace.WithTimestamp(time.Now().Add(-duration)), trace.WithLinks(links...), attributes)
			span.End()
		}

		switch event.Kind {
		case ticketlock.Waiting:
			propagator.Inject(ctx, propagation.MapCarrier(event.Metadata))
		case ticketlock.Granted, ticketlock.Refused:
			// The SDK drops the link if there was no blocker, or if it had no trace.
			holder := propagator.Extract(context.Background(), propagation.MapCarrier(event.Blocker.GetMetadata()))
			recordSpan("lock wait", event.Waited, trace.LinkFromContext(holder))
			waits.WithLabelValues(result).Observe(event.Waited.Seconds())
		case ticketlock.Released, ticketlock.Lost:
			recordSpan("lock hold", event.Held)
			holds.WithLabelValues(result).Observe(event.Held.Seconds())
		}
	}
}
