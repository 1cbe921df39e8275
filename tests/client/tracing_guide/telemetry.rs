//! Links the trace of a lock wait to the trace of the holder, and records wait and hold times.

use std::collections::HashMap;
use std::error::Error;

use metrics::histogram;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_sdk::{propagation::TraceContextPropagator, trace::SdkTracerProvider};
use ticketlock_client::{Observation, ObservationKind};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::prelude::*;

pub fn observe(event: &mut Observation) {
    let span = tracing::Span::current(); // The client's `lock_wait` or `lock_hold` span.
    let propagator = TraceContextPropagator::new();
    if let Some(holder) = &event.blocker {
        let carrier: HashMap<_, _> = holder.metadata.clone().into_iter().collect();
        let context = propagator.extract_with_context(&opentelemetry::Context::new(), &carrier);
        span.add_link(context.span().span_context().clone());
    }
    let result = event.result.clone();
    match event.kind {
        ObservationKind::Waiting => propagator.inject_context(&span.context(), &mut event.metadata),
        ObservationKind::Granted => histogram!("lock_wait_seconds", "result" => "GRANTED").record(event.waited),
        ObservationKind::Refused => histogram!("lock_wait_seconds", "result" => result).record(event.waited),
        ObservationKind::Released | ObservationKind::Lost => {
            histogram!("lock_hold_seconds", "result" => result).record(event.held);
        }
        _ => {}
    }
    event.metadata.retain(|_, value| !value.is_empty()); // The propagator adds an empty `tracestate`.
}

pub fn init_telemetry(provider: &SdkTracerProvider) -> Result<PrometheusHandle, Box<dyn Error>> {
    let traces = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
    let level = tracing_subscriber::filter::LevelFilter::INFO;
    tracing_subscriber::registry().with(level).with(traces).try_init()?;
    let buckets = [0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0];
    Ok(PrometheusBuilder::new().set_buckets(&buckets)?.install_recorder()?)
}
