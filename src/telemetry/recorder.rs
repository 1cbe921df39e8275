//! Creates the series of the metrics in [`names`], and renders them for Prometheus.

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Label, Level, Metadata, Recorder as _};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

use super::histograms::{Histograms, Total};
use super::labels::LOSS_LABELS;
use super::names::{self, Metric, MetricKind};
use crate::status::ErrorReason;

/// Required to register a series, but ignored by the exporter.
const METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, None);

/// The metric series of one server. If it is `None`, metrics are disabled, and all series ignore their values.
pub(super) struct Recorder(Option<(PrometheusRecorder, Histograms)>);

impl Recorder {
    /// Registers the descriptions of all metrics.
    pub(super) fn new(is_enabled: bool) -> Self {
        if !is_enabled {
            return Self(None);
        }
        let recorder = PrometheusBuilder::new().build_recorder();
        for metric in names::ALL {
            let name = KeyName::from_const_str(metric.name);
            match metric.kind {
                MetricKind::Counter => recorder.describe_counter(name, None, metric.help.into()),
                MetricKind::Gauge => recorder.describe_gauge(name, None, metric.help.into()),
                MetricKind::Histogram(_) => {}
            }
        }
        Self(Some((recorder, Histograms::default())))
    }

    /// Creates the series whose labels are known, so that Prometheus sees the value zero before the first increment.
    pub(super) fn create_known_series(&self) {
        for mode in ["exclusive", "shared", "permits"] {
            for outcome in [
                "granted",
                "would_wait",
                "wait_timeout",
                "cancelled",
                "not_held",
                "disconnected",
                "revoked",
                "replaced",
                "already_done",
                "deadlock",
            ] {
                self.counter(&names::ACQUISITIONS, &[mode, outcome]).increment(0);
            }
        }

        for reason in LOSS_LABELS {
            self.counter(&names::LOSSES, &[reason]).increment(0);
        }
        for outcome in ["renewed", "not_held", "invalid_ttl"] {
            self.counter(&names::RENEWALS, &[outcome]).increment(0);
        }
        for outcome in [
            "released",
            "cancelled",
            "already_released",
            "not_found",
            "lock_by_other",
        ] {
            self.counter(&names::UNLOCKS, &[outcome]).increment(0);
        }

        for kind in ["fenced", "unavailable", "unknown", "corrupt"] {
            self.counter(&names::STORE_FAILURES, &[kind]).increment(0);
        }
        for outcome in ["success", "failure", "lost", "stopped", "unspecified"] {
            self.counter(&names::RUNS, &[outcome]).increment(0);
        }
        self.counter(&names::FORGOTTEN_JOB_KEYS, &[]).increment(0);
        self.counter(&names::FORGOTTEN_JOB_IDS, &[]).increment(0);
        self.counter(&names::FORGOTTEN_RECENT_JOB_IDS, &[]).increment(0);
        self.counter(&names::TAKEOVERS, &[]).increment(0);
        for reason in ErrorReason::ALL {
            self.counter(&names::ERRORS, &[reason.name()]).increment(0);
        }
    }

    pub(super) fn counter(&self, metric: &Metric, labels: &[&str]) -> Counter {
        let Some((recorder, _)) = &self.0 else {
            return Counter::noop();
        };
        recorder.register_counter(&key(metric, labels), &METADATA)
    }

    pub(super) fn gauge(&self, metric: &Metric, labels: &[&str]) -> Gauge {
        let Some((recorder, _)) = &self.0 else {
            return Gauge::noop();
        };
        recorder.register_gauge(&key(metric, labels), &METADATA)
    }

    pub(super) fn histogram(&self, metric: &'static Metric, labels: &[&str]) -> Histogram {
        match (&self.0, metric.kind) {
            (Some((_, histograms)), MetricKind::Histogram(bounds)) => histograms.series(metric, bounds, labels),
            _ => Histogram::noop(),
        }
    }

    /// Stops reporting the series of a histogram whose handles were all dropped.
    pub(super) fn remove_unused_histograms(&self, metric: &Metric) {
        if let Some((_, histograms)) = &self.0 {
            histograms.remove_unused(metric);
        }
    }

    pub(super) fn histogram_total(&self, metric: &Metric) -> Total {
        match &self.0 {
            Some((_, histograms)) => histograms.total(metric),
            None => Total::default(),
        }
    }

    /// Updates the standard `process_*` metrics, which only exist on Linux.
    pub(super) fn collect_process(&self) {
        #[cfg(target_os = "linux")]
        if let Some((recorder, _)) = &self.0 {
            let process = metrics_process::Collector::default();
            metrics::with_local_recorder(recorder, || {
                process.describe();
                process.collect();
            });
        }
    }

    /// Returns all metrics in the text format of Prometheus. The text is empty if they are disabled.
    pub(super) fn render(&self) -> String {
        let Some((recorder, histograms)) = &self.0 else {
            return String::new();
        };
        let mut text = recorder.handle().render();
        histograms.render(&mut text);
        text
    }
}

/// Returns the name and the labels of a series.
fn key(metric: &Metric, values: &[&str]) -> Key {
    debug_assert_eq!(metric.labels.len(), values.len(), "{}", metric.name);
    let pairs = metric.labels.iter().zip(values);
    // Escape backslashes, because the exporter treats a lone one as the start of an escape sequence.
    let labels: Vec<Label> = pairs
        .map(|(&name, &value)| Label::new(name, value.replace('\\', r"\\")))
        .collect();
    Key::from_parts(KeyName::from_const_str(metric.name), labels)
}
