//! Results of a benchmark: counts and latencies of each phase.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};
use ticketlock_client::platform::{BootClock, Clock as _};

/// Measures the time since the start of the benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Duration);

impl Stopwatch {
    pub fn start() -> Self {
        Self(BootClock.now())
    }

    pub fn time(self) -> Duration {
        BootClock.now().saturating_sub(self.0)
    }
}

/// Histogram of latencies in nanoseconds, up to one hour, with a precision of three digits.
pub type Latencies = Histogram<u64>;

pub fn new_latencies() -> Latencies {
    match Histogram::new_with_bounds(1, 3_600_000_000_000, 3) {
        Ok(histogram) => histogram,
        Err(_) => unreachable!("internal error: the latency histogram's bounds are invalid"),
    }
}

pub fn record_latency(latencies: &mut Latencies, latency: Duration) {
    latencies.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
}

/// Results of one kind of operation.
pub struct PhaseResult {
    pub name: &'static str,
    /// Duration of the phase, not of a single operation.
    pub duration: Duration,
    pub latencies: Latencies,
}

impl PhaseResult {
    pub fn operations_per_second(&self) -> f64 {
        let count = f64::from(u32::try_from(self.latencies.len()).unwrap_or(u32::MAX));
        count / self.duration.as_secs_f64().max(1e-9)
    }

    fn latency_at(&self, quantile: f64) -> Duration {
        Duration::from_nanos(self.latencies.value_at_quantile(quantile))
    }

    pub fn table_row(&self) -> Vec<String> {
        let mut row = vec![
            self.name.to_owned(),
            self.latencies.len().to_string(),
            format!("{:.0}", self.operations_per_second()),
        ];
        row.extend([0.5, 0.9, 0.99, 0.999, 1.0].map(|quantile| format!("{:.1?}", self.latency_at(quantile))));
        row
    }

    pub fn to_json(&self) -> Value {
        let nanos = |quantile| u64::try_from(self.latency_at(quantile).as_nanos()).unwrap_or(u64::MAX);
        json!({
            "name": self.name,
            "count": self.latencies.len(),
            "seconds": self.duration.as_secs_f64(),
            "per_second": self.operations_per_second(),
            "p50_ns": nanos(0.5),
            "p90_ns": nanos(0.9),
            "p99_ns": nanos(0.99),
            "p999_ns": nanos(0.999),
            "max_ns": nanos(1.0),
        })
    }
}

/// Results of a whole benchmark.
pub struct BenchResult {
    /// Phases in the order in which they took place.
    pub phases: Vec<PhaseResult>,
    /// Lowest number of operations that a single worker completed, or 0 if the workload does not count them.
    pub least_served: u64,
    /// Highest number of operations that a single worker completed, or 0 if the workload does not count them.
    pub most_served: u64,
    /// Number of failed operations.
    pub errors: u64,
}
