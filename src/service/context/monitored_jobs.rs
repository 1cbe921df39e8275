//! The jobs that have to succeed regularly, and when each of them is overdue. Times are on the wall clock, in seconds
//! since 1970.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Shard as Rules;

use crate::config::values::split_monitored_job;
use crate::store::Store;
use crate::sync::Mutex;
use crate::system::clock::unix_seconds;

/// It suits a daily job whose end varies by less than an hour.
const SUCCESS_WITHIN_DEFAULT: Duration = Duration::from_secs(25 * 60 * 60);

/// The present state of a monitored job.
pub(crate) struct MonitoredJob {
    pub key: Arc<str>,
    pub success_within: Duration,
    pub last_success: Option<u64>,
    pub last_failure: Option<u64>,
    /// The time by which it has to succeed next.
    pub due: u64,
    pub is_overdue: bool,
}

/// The setting `monitored-jobs`.
pub(in crate::service) struct MonitoredJobs {
    server_started: u64,
    by_key: Mutex<BTreeMap<Arc<str>, ListedJob>>,
}

#[derive(Clone, Copy, Default)]
struct ListedJob {
    success_within: Duration,
    /// The time of the reload that has added the key. Zero if the server has started with it.
    added: u64,
    /// The latest success at the last read. It stays if other keys push out the runs of this one.
    seen_success: Option<u64>,
}

impl MonitoredJobs {
    pub(super) fn new(entries: &[String]) -> Self {
        let jobs = Self {
            server_started: unix_seconds(),
            by_key: Mutex::default(),
        };
        jobs.replace(entries, 0);
        jobs
    }

    /// Replaces the list. Only keys that are new in it get the time `added`.
    pub(in crate::service) fn replace(&self, entries: &[String], added: u64) {
        let mut by_key = self.by_key.lock();
        let earlier = std::mem::take(&mut *by_key);
        for entry in entries {
            let (key, success_within) = split_monitored_job(entry);
            if success_within.is_none() && key.contains('=') {
                tracing::warn!(
                    key,
                    "monitored-jobs: this whole entry is taken as a key, because it does not end with a time like =8d"
                );
            }

            let new = ListedJob {
                added,
                ..ListedJob::default()
            };
            let mut job = earlier.get(key).copied().unwrap_or(new);
            job.success_within = success_within.unwrap_or(SUCCESS_WITHIN_DEFAULT);
            by_key.insert(key.into(), job);
        }
    }

    pub(in crate::service) fn keys(&self) -> Vec<Arc<str>> {
        self.by_key.lock().keys().cloned().collect()
    }

    /// Returns the state of a job, or `None` if it is not monitored. `rules` are those of its shard.
    pub(in crate::service) fn read(&self, key: &str, rules: &Rules, store: &dyn Store) -> Option<MonitoredJob> {
        let listed = self.update(key, rules)?;
        let failure = rules.runs_of(key).iter().rfind(|run| run.is_failure());

        // Without a success, the time counts from the first use of the store, so that restarts cannot hide a job that
        // never runs.
        let activation = store.condition().activation;
        let in_use_since = activation.map_or(self.server_started, |activation| activation.in_use_since);
        let since = listed.seen_success.unwrap_or(in_use_since.max(listed.added));
        let due = since.saturating_add(listed.success_within.as_secs());

        Some(MonitoredJob {
            key: key.into(),
            success_within: listed.success_within,
            last_success: listed.seen_success,
            last_failure: failure.map(|run| run.unix_seconds),
            due,
            is_overdue: unix_seconds() > due,
        })
    }

    /// Takes the latest success from the runs of a key, if it has any, and returns its entry.
    fn update(&self, key: &str, rules: &Rules) -> Option<ListedJob> {
        let mut by_key = self.by_key.lock();
        let listed = by_key.get_mut(key)?;
        let runs = rules.runs_of(key);
        if !runs.is_empty() {
            let success = runs.iter().rfind(|run| run.has_finished_its_work());
            listed.seen_success = success.map(|run| run.unix_seconds);
        }
        Some(*listed)
    }
}
