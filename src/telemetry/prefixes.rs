//! Per-prefix metrics. A key is counted under its longest matching monitored prefix, or under `other` if none matches.

use metrics::{Counter, Gauge, Histogram};
use ticketlock_core::output::Refused;
use ticketlock_core::types::RefusedReason;

use super::histograms::gauge_value;
use super::labels::refused_label;
use super::names;
use super::prefix_tree::PrefixTree;
use super::recorder::Recorder;
use crate::config::ServerConfig;
use crate::service::Service;
use crate::service::census::Census;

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
    /// Maps a key to an index into `monitored`.
    tree: PrefixTree,
    monitored: Vec<PrefixSeries>,
    other: PrefixSeries,
    config: ServerConfig,
}

/// The metrics that exist separately for each prefix.
pub(super) struct PrefixSeries {
    pub grants: Counter,
    pub wait: Histogram,
    pub hold: Histogram,
    refusals: [(RefusedReason, Counter); REFUSALS.len()],
    frozen_refusals: Counter,
    permanent_refusals: Counter,
    holders: Gauge,
    waiters: Gauge,
    frozen_waiters: Gauge,
    oldest_hold: Gauge,
    blocking_hold: Gauge,
    oldest_wait: Gauge,
}

impl PrefixMetrics {
    pub(super) fn new(recorder: &Recorder, config: &ServerConfig) -> Self {
        // Remove duplicates and `other`, because two groups with the same label would overwrite each other's gauges.
        let mut prefixes: Vec<&str> = config.monitored_prefixes.iter().map(String::as_str).collect();
        prefixes.retain(|prefix| *prefix != ServerConfig::OTHER_PREFIX);
        prefixes.sort_unstable();
        prefixes.dedup();

        Self {
            tree: PrefixTree::new(&prefixes),
            monitored: prefixes
                .iter()
                .map(|prefix| PrefixSeries::new(recorder, prefix))
                .collect(),
            other: PrefixSeries::new(recorder, ServerConfig::OTHER_PREFIX),
            config: config.clone(),
        }
    }

    #[inline]
    pub(super) fn series_of(&self, key: &str) -> &PrefixSeries {
        let monitored = self.tree.find(key).and_then(|position| self.monitored.get(position));
        monitored.unwrap_or(&self.other)
    }

    /// Counts a request that ended without a grant. That is expected on frozen keys and on permanent keys, such as
    /// those used for leader election, so they get separate `reason` labels that alerts can exclude.
    pub(super) fn count_refusal(&self, key: &str, reason: RefusedReason, is_frozen: bool) {
        let series = self.series_of(key);
        let Some((_, of_reason)) = series.refusals.iter().find(|(counted, _)| *counted == reason) else {
            return;
        };

        if is_frozen {
            series.frozen_refusals.increment(1);
        } else if self.config.is_permanent(key) {
            series.permanent_refusals.increment(1);
        } else {
            of_reason.increment(1);
        }
    }

    /// Sets the gauges to the present state of the service, and returns the total of all prefixes.
    pub(super) fn update_gauges(&self, service: &Service) -> Census {
        let other_position = self.monitored.len();
        let groups = service.census(other_position + 1, |key| self.tree.find(key).unwrap_or(other_position));
        for (series, census) in self.monitored.iter().chain([&self.other]).zip(&groups) {
            series.holders.set(gauge_value(census.holders));
            series.waiters.set(gauge_value(census.waiters));
            series.frozen_waiters.set(gauge_value(census.frozen_waiters));
            series.oldest_hold.set(census.oldest_hold);
            series.blocking_hold.set(census.blocking_hold);
            series.oldest_wait.set(census.oldest_wait);
        }
        Census::total(&groups)
    }
}

impl PrefixSeries {
    fn new(recorder: &Recorder, prefix: &str) -> Self {
        let labels = &[prefix];
        let refusals = |reason: &str| recorder.counter(&names::PREFIX_REFUSALS, &[prefix, reason]);
        Self {
            grants: recorder.counter(&names::PREFIX_GRANTS, labels),
            wait: recorder.histogram(&names::PREFIX_WAIT, labels),
            hold: recorder.histogram(&names::PREFIX_HOLD, labels),
            refusals: REFUSALS.map(|reason| (reason, refusals(refused_label(&Refused::new(reason))))),
            frozen_refusals: refusals("frozen"),
            permanent_refusals: refusals("permanent"),
            holders: recorder.gauge(&names::PREFIX_HOLDERS, labels),
            waiters: recorder.gauge(&names::PREFIX_WAITERS, labels),
            frozen_waiters: recorder.gauge(&names::PREFIX_FROZEN_WAITERS, labels),
            oldest_hold: recorder.gauge(&names::PREFIX_OLDEST_HOLD, labels),
            blocking_hold: recorder.gauge(&names::PREFIX_BLOCKING_HOLD, labels),
            oldest_wait: recorder.gauge(&names::PREFIX_OLDEST_WAIT, labels),
        }
    }
}
