//! Per-prefix metrics. A key is counted under its longest matching monitored prefix, or under `other` if none matches.
//!
//! The prefixes can change at runtime, and a recorder never drops a series. So the counters live here, and are copied
//! into a new recorder for each scrape. A prefix that stays monitored keeps its values.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use metrics::Histogram;
use ticketlock_core::output::Refused;
use ticketlock_core::types::RefusedReason;

use super::histograms::gauge_value;
use super::labels::{LOSS_LABELS, refused_label};
use super::names;
use super::prefix_tree::PrefixTree;
use super::recorder::Recorder;
use crate::access::Access;
use crate::config::ServerConfig;
use crate::config::permanent_prefixes::PermanentPrefixes;
use crate::service::Service;
use crate::service::census::Census;
use crate::sync::{AtomicU64, Mutex, Ordering};

/// The reasons that the per-prefix refusal metric counts. The others mean that a job was skipped, or that a retry
/// arrived after its request had already ended.
const REFUSALS: [RefusedReason; 6] = [
    RefusedReason::WaitTimeout,
    RefusedReason::Cancelled,
    RefusedReason::Disconnected,
    RefusedReason::WouldWait,
    RefusedReason::Revoked,
    RefusedReason::Deadlock,
];

pub(super) struct PrefixMetrics {
    sources: Mutex<PrefixSources>,
    table: ArcSwap<PrefixTable>,
    permanent: PermanentPrefixes,
}

#[derive(Default)]
struct PrefixSources {
    configured: Vec<String>,
    uses_access_rules: bool,
    of_access_rules: Vec<String>,
}

/// The series of the prefixes that are monitored now.
pub(super) struct PrefixTable {
    /// Maps a key to an index into `monitored`.
    tree: PrefixTree,
    monitored: Vec<Arc<PrefixSeries>>,
    other: Arc<PrefixSeries>,
}

/// The metrics that exist separately for each prefix.
pub(super) struct PrefixSeries {
    prefix: String,
    grants: AtomicU64,
    pub wait: Histogram,
    pub hold: Histogram,
    refusals: [(RefusedReason, AtomicU64); REFUSALS.len()],
    frozen_refusals: AtomicU64,
    permanent_refusals: AtomicU64,
    losses: [(&'static str, AtomicU64); LOSS_LABELS.len()],
    failed_runs: AtomicU64,
    /// The Unix time in seconds at which the latest failed run ended.
    last_failure: AtomicU64,
}

impl PrefixMetrics {
    pub(super) fn new(recorder: &Recorder, config: &ServerConfig) -> Self {
        let metrics = Self {
            sources: Mutex::default(),
            table: ArcSwap::from_pointee(PrefixTable {
                tree: PrefixTree::new(&[]),
                monitored: Vec::new(),
                other: PrefixSeries::new(recorder, ServerConfig::OTHER_PREFIX),
            }),
            permanent: config.permanent_prefixes.clone(),
        };
        metrics.configure(recorder, config);
        metrics
    }

    pub(super) fn configure(&self, recorder: &Recorder, config: &ServerConfig) {
        let mut sources = self.sources.lock();
        sources.configured.clone_from(&config.monitored_prefixes);
        sources.uses_access_rules = config.monitor_access_prefixes;
        self.monitor(recorder, &sources.select());
    }

    pub(super) fn follow_access(&self, recorder: &Recorder, access: &Access) {
        let mut sources = self.sources.lock();
        let prefixes = access.rule_prefixes();
        if prefixes != sources.of_access_rules {
            sources.of_access_rules = prefixes;
            self.monitor(recorder, &sources.select());
        }
    }

    fn monitor(&self, recorder: &Recorder, prefixes: &[&str]) {
        let earlier = self.table.load();
        let series_for = |prefix: &&str| match earlier.monitored.iter().find(|series| series.prefix == *prefix) {
            Some(series) => Arc::clone(series),
            None => PrefixSeries::new(recorder, prefix),
        };
        self.table.store(Arc::new(PrefixTable {
            tree: PrefixTree::new(prefixes),
            monitored: prefixes.iter().map(series_for).collect(),
            other: Arc::clone(&earlier.other),
        }));
    }

    #[inline]
    pub(super) fn current(&self) -> Guard<Arc<PrefixTable>> {
        self.table.load()
    }

    /// Counts a request that ended without a grant. That is expected on frozen keys and on permanent keys, such as
    /// those used for leader election, so they get separate `reason` labels that alerts can exclude.
    pub(super) fn count_refusal(&self, key: &str, reason: RefusedReason, is_frozen: bool) {
        let table = self.current();
        let series = table.series_of(key);
        let Some((_, of_reason)) = series.refusals.iter().find(|(counted, _)| *counted == reason) else {
            return;
        };

        if is_frozen {
            increment(&series.frozen_refusals);
        } else if self.permanent.matches(key) {
            increment(&series.permanent_refusals);
        } else {
            increment(of_reason);
        }
    }

    /// Writes the counters and the present state of the service to `recorder`. Returns the total of all prefixes.
    pub(super) fn report(&self, service: &Service, recorder: &Recorder) -> Census {
        let table = self.table.load_full();
        let other_position = table.monitored.len();
        let groups = service.census(other_position + 1, |key| table.tree.find(key).unwrap_or(other_position));
        for (series, census) in table.monitored.iter().chain([&table.other]).zip(&groups) {
            series.report(census, recorder);
        }
        Census::total(&groups)
    }
}

impl PrefixSources {
    /// Returns the prefixes to monitor. Earlier ones win at the limit, so a new team does not displace an old one.
    fn select(&self) -> Vec<&str> {
        let of_access_rules = self
            .of_access_rules
            .iter()
            .filter(|prefix| self.uses_access_rules && !prefix.is_empty());
        let mut selected = Vec::new();
        for prefix in self.configured.iter().chain(of_access_rules).map(String::as_str) {
            // Two groups with the same label would overwrite each other's values.
            let is_new = prefix != ServerConfig::OTHER_PREFIX && !selected.contains(&prefix);
            if is_new && selected.len() < ServerConfig::MONITORED_PREFIXES_MAX {
                selected.push(prefix);
            }
        }
        selected
    }
}

impl PrefixTable {
    #[inline]
    pub(super) fn series_of(&self, key: &str) -> &PrefixSeries {
        let monitored = self.tree.find(key).and_then(|position| self.monitored.get(position));
        monitored.unwrap_or(&self.other)
    }
}

impl PrefixSeries {
    fn new(recorder: &Recorder, prefix: &str) -> Arc<Self> {
        Arc::new(Self {
            prefix: prefix.to_owned(),
            grants: AtomicU64::new(0),
            wait: recorder.histogram(&names::PREFIX_WAIT, &[prefix]),
            hold: recorder.histogram(&names::PREFIX_HOLD, &[prefix]),
            refusals: REFUSALS.map(|reason| (reason, AtomicU64::new(0))),
            frozen_refusals: AtomicU64::new(0),
            permanent_refusals: AtomicU64::new(0),
            losses: LOSS_LABELS.map(|label| (label, AtomicU64::new(0))),
            failed_runs: AtomicU64::new(0),
            last_failure: AtomicU64::new(0),
        })
    }

    #[inline]
    pub(super) fn count_grant(&self) {
        increment(&self.grants);
    }

    /// Counts a lost lock. `reason` is one of [`LOSS_LABELS`].
    pub(super) fn count_loss(&self, reason: &str) {
        if let Some((_, losses)) = self.losses.iter().find(|(label, _)| *label == reason) {
            increment(losses);
        }
    }

    pub(super) fn count_failed_run(&self) {
        increment(&self.failed_runs);
    }

    pub(super) fn note_failure_at(&self, unix_seconds: u64) {
        self.last_failure.fetch_max(unix_seconds, Ordering::Relaxed);
    }

    fn report(&self, census: &Census, recorder: &Recorder) {
        let prefix = self.prefix.as_str();
        let counter = |metric, labels: &[&str], value: &AtomicU64| {
            recorder.counter(metric, labels).absolute(value.load(Ordering::Relaxed));
        };
        counter(&names::PREFIX_GRANTS, &[prefix], &self.grants);
        for (reason, count) in &self.refusals {
            counter(
                &names::PREFIX_REFUSALS,
                &[prefix, refused_label(&Refused::new(*reason))],
                count,
            );
        }
        counter(&names::PREFIX_REFUSALS, &[prefix, "frozen"], &self.frozen_refusals);
        counter(
            &names::PREFIX_REFUSALS,
            &[prefix, "permanent"],
            &self.permanent_refusals,
        );
        for (reason, count) in &self.losses {
            counter(&names::PREFIX_LOSSES, &[prefix, reason], count);
        }
        counter(&names::PREFIX_FAILED_RUNS, &[prefix], &self.failed_runs);

        let gauge = |metric| recorder.gauge(metric, &[prefix]);
        gauge(&names::PREFIX_LAST_FAILED_RUN).set(gauge_value(self.last_failure.load(Ordering::Relaxed)));
        gauge(&names::PREFIX_HOLDERS).set(gauge_value(census.holders));
        gauge(&names::PREFIX_WAITERS).set(gauge_value(census.waiters));
        gauge(&names::PREFIX_FROZEN_WAITERS).set(gauge_value(census.frozen_waiters));
        gauge(&names::PREFIX_OLDEST_HOLD).set(census.oldest_hold);
        gauge(&names::PREFIX_BLOCKING_HOLD).set(census.blocking_hold);
        gauge(&names::PREFIX_OLDEST_WAIT).set(census.oldest_wait);
    }
}

#[inline]
fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
