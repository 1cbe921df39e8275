//! Histograms that increment a bucket counter as soon as a value is recorded.
//!
//! The Prometheus exporter instead stores every sample until it is asked to sort them into buckets. With several
//! samples per lock, that would cost much more time and memory.

use std::fmt::Write as _;
use std::sync::{Arc, Mutex, PoisonError};

use metrics::{Histogram, HistogramFn};

use super::names::Metric;
use crate::sync::{AtomicU64, Ordering};

/// All histogram series of a server.
#[derive(Default)]
pub(super) struct Histograms(Mutex<Vec<Series>>);

struct Series {
    metric: &'static Metric,
    /// The labels in the text format, for example `mode="shared"`.
    labels: String,
    buckets: Arc<Buckets>,
}

/// The sample count and sum across all series of a histogram.
#[derive(Default)]
pub(super) struct Total {
    pub count: u64,
    pub sum: f64,
}

impl Histograms {
    /// Returns the series with these label values, creating it if necessary. The list stays sorted, so that `render`
    /// finds each metric's series next to each other.
    pub(super) fn series(&self, metric: &'static Metric, bounds: &'static [f64], values: &[&str]) -> Histogram {
        let pairs = metric.labels.iter().zip(values);
        let labels: Vec<String> = pairs
            .map(|(name, value)| format!("{name}=\"{}\"", escape(value)))
            .collect();
        let labels = labels.join(",");

        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let place = (metric.name, &labels);
        let found = all.binary_search_by(|series| (series.metric.name, &series.labels).cmp(&place));
        match found {
            Ok(index) => match all.get(index) {
                Some(series) => Histogram::from(Arc::clone(&series.buckets)),
                None => Histogram::noop(),
            },
            Err(index) => {
                let buckets = Arc::new(Buckets::new(bounds));
                let histogram = Histogram::from(Arc::clone(&buckets));
                all.insert(
                    index,
                    Series {
                        metric,
                        labels,
                        buckets,
                    },
                );
                histogram
            }
        }
    }

    /// Deletes the series of `metric` whose handles were all dropped.
    pub(super) fn remove_unused(&self, metric: &Metric) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|series| series.metric.name != metric.name || Arc::strong_count(&series.buckets) > 1);
    }

    pub(super) fn total(&self, metric: &Metric) -> Total {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut total = Total::default();
        for series in all.iter().filter(|series| series.metric.name == metric.name) {
            for count in &series.buckets.counts {
                total.count += count.load(Ordering::Relaxed);
            }
            total.sum += f64::from_bits(series.buckets.sum.load(Ordering::Relaxed));
        }
        total
    }

    /// Appends all series in the text format of Prometheus.
    pub(super) fn render(&self, text: &mut String) {
        let mut last_name = "";
        for series in &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            let name = series.metric.name;
            if name != last_name {
                let _ = write!(text, "# HELP {name} {}\n# TYPE {name} histogram\n", series.metric.help);
                last_name = name;
            }
            series.buckets.render(name, &series.labels, text);
        }
    }
}

/// Escapes the value of a label for the text format.
fn escape(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// The number of values in each bucket, and their sum.
struct Buckets {
    /// The upper bounds of all buckets except for the last one, which has none.
    bounds: &'static [f64],
    counts: Vec<AtomicU64>,
    /// The bits of an `f64`.
    sum: AtomicU64,
}

impl Buckets {
    fn new(bounds: &'static [f64]) -> Self {
        Self {
            bounds,
            counts: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(),
            sum: AtomicU64::new(0),
        }
    }

    fn render(&self, name: &str, labels: &str, text: &mut String) {
        let separator = if labels.is_empty() { "" } else { "," };
        let braces = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{labels}}}")
        };
        let bounds = self.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        let mut total = 0;
        for (count, bound) in self.counts.iter().zip(bounds) {
            total += count.load(Ordering::Relaxed);
            let _ = writeln!(text, "{name}_bucket{{{labels}{separator}le=\"{bound}\"}} {total}");
        }
        let sum = f64::from_bits(self.sum.load(Ordering::Relaxed));
        let _ = writeln!(text, "{name}_sum{braces} {sum}\n{name}_count{braces} {total}");
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        if let Some(bucket) = self.counts.get(bucket) {
            bucket.fetch_add(u64::try_from(count).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
        let added = value * gauge_value_of_size(count);
        if added != 0.0 {
            let add = |sum| Some((f64::from_bits(sum) + added).to_bits());
            let _ = self.sum.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        }
    }
}

/// Converts a byte count to a gauge value. It is rounded down to KiB and capped at 4 TiB, so that it can go through
/// `u32`, which converts to `f64` without loss.
pub(super) fn gauge_value_of_bytes(bytes: u64) -> f64 {
    f64::from(u32::try_from(bytes / 1024).unwrap_or(u32::MAX)) * 1024.0
}

/// Converts a number to the value of a gauge. The maximum is 2^32 - 1.
pub(super) fn gauge_value_of_size(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// Converts a number to the value of a gauge. The maximum is 2^32 - 1.
pub(super) fn gauge_value(count: u64) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::Histograms;
    use crate::telemetry::names;

    /// Goal: a bucket contains all values up to its bound, and the last one contains all values.
    #[test]
    fn values_are_counted_up_to_the_bounds() {
        let histograms = Histograms::default();
        let series = histograms.series(&names::WAIT, &[0.5, 2.0], &["shared"]);
        series.record(0.5);
        series.record(0.75);
        series.record_many(4.0, 2);
        let mut text = String::new();
        histograms.render(&mut text);
        let lines: Vec<&str> = text.lines().skip(2).collect();
        let expected = [
            "ticketlock_wait_seconds_bucket{mode=\"shared\",le=\"0.5\"} 1",
            "ticketlock_wait_seconds_bucket{mode=\"shared\",le=\"2\"} 2",
            "ticketlock_wait_seconds_bucket{mode=\"shared\",le=\"+Inf\"} 4",
            "ticketlock_wait_seconds_sum{mode=\"shared\"} 9.25",
            "ticketlock_wait_seconds_count{mode=\"shared\"} 4",
        ];
        assert_eq!(lines, expected);
    }
}
