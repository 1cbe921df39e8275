//! Keeps the log readable during an outage, in which every request and every shard would otherwise add a line.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ticketlock_core::types::Time;

use crate::status::ErrorReason;
use crate::store::StoreError;
use crate::sync::Mutex;

const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// The reasons that are summarized. They are expected in bulk on a standby, and during a shutdown, a store outage or a
/// grant pause.
const SUMMARIZED: [ErrorReason; 6] = [
    ErrorReason::NotActive,
    ErrorReason::Draining,
    ErrorReason::StoreUnavailable,
    ErrorReason::StoreFull,
    ErrorReason::LockInDoubt,
    ErrorReason::SigningKeyUnknown,
];

/// Logs the first rejection for each summarized reason at once, and then a count per interval.
#[derive(Default)]
pub(super) struct RefusalSummary {
    intervals: Mutex<BTreeMap<&'static str, Interval>>,
}

struct Interval {
    started: Time,
    /// The number of rejections since `started` that have not been logged yet.
    count: u64,
    /// The error message of the latest of those rejections.
    problem: String,
}

/// How a rejection gets into the log.
pub(super) enum Logging {
    Individually,
    /// The first rejection for its reason. The caller logs it with a count of one, and later ones are summarized.
    AsFirst,
    InSummary,
}

impl RefusalSummary {
    pub(super) fn add(&self, reason: &str, problem: &str, now: Time) -> Logging {
        let Some(reason) = SUMMARIZED.iter().map(|it| it.name()).find(|name| *name == reason) else {
            return Logging::Individually;
        };

        let mut intervals = self.intervals.lock();
        let Some(interval) = intervals.get_mut(reason) else {
            let interval = Interval {
                started: now,
                count: 0,
                problem: String::new(),
            };
            intervals.insert(reason, interval);
            return Logging::AsFirst;
        };
        problem.clone_into(&mut interval.problem);
        interval.count += 1;
        Logging::InSummary
    }

    /// Logs the intervals that are complete, or all of them if `is_forced`.
    pub(super) fn flush(&self, now: Time, is_forced: bool) {
        self.intervals.lock().retain(|reason, interval| {
            let duration = now.since(interval.started);
            if duration < SUMMARY_INTERVAL && !is_forced {
                return true;
            }

            let count = std::mem::take(&mut interval.count);
            if count > 0 {
                let problem = interval.problem.as_str();
                tracing::info!(target: "ticketlock::telemetry", reason, count, ?duration, problem, "request refused");
            }
            interval.started = now;
            count > 0
        });
    }
}

/// Logs once when shards become unavailable because of the store, and once when all of them are available again.
#[derive(Default)]
pub(super) struct ShardOutage {
    current: Mutex<Option<FailedShards>>,
}

struct FailedShards {
    since: Time,
    shards: BTreeSet<u32>,
}

impl ShardOutage {
    /// Returns true if this failure has to be logged: it starts an outage, or no retry can fix it.
    pub(super) fn add_failure(&self, shard: u32, failure: &StoreError, now: Time) -> bool {
        let mut current = self.current.lock();
        let is_first = current.is_none();
        let failed = current.get_or_insert_with(|| FailedShards {
            since: now,
            shards: BTreeSet::new(),
        });
        failed.shards.insert(shard);
        is_first || matches!(failure, StoreError::Corrupt(_))
    }

    /// Returns the duration of the outage if this shard was the last unavailable one.
    pub(super) fn add_recovery(&self, shard: u32, now: Time) -> Option<Duration> {
        let mut current = self.current.lock();
        let ended = current.take_if(|failed| failed.shards.remove(&shard) && failed.shards.is_empty());
        ended.map(|failed| now.since(failed.since))
    }

    /// Clears the outage without logging its end, because the journal has already logged the takeover that ended it.
    pub(super) fn clear(&self) {
        *self.current.lock() = None;
    }
}
