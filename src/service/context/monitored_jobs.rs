//! Monitored jobs, which must succeed regularly or become overdue. All timestamps are Unix times in seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Shard;
use ticketlock_core::job::MonitoredJob;

use crate::config::ServerConfig;
use crate::store::Store;
use crate::sync::Mutex;
use crate::system::clock::unix_seconds;

/// Suits a daily job whose completion time varies by less than an hour.
const SUCCESS_WITHIN_DEFAULT: Duration = Duration::from_secs(25 * 60 * 60);

/// The jobs listed in the `monitored-jobs` and `overdue-after` settings.
pub(in crate::service) struct MonitoredJobs {
    by_key: Mutex<BTreeMap<Arc<str>, ListedJob>>,
}

#[derive(Clone, Copy, Default)]
struct ListedJob {
    success_within: Duration,
    /// When this server first found the key in its configuration, at startup or on a reload.
    added: u64,
    /// The time of the latest success, as of the last read. Cached here so that it survives eviction of the key's runs.
    seen_success: Option<u64>,
}

impl MonitoredJobs {
    pub(super) fn new(config: &ServerConfig, store: &dyn Store) -> Self {
        let jobs = Self {
            by_key: Mutex::default(),
        };
        jobs.replace(config, store);
        jobs
    }

    /// Replaces the list of jobs. Keys that were already listed keep their timestamps, so a reload does not restart
    /// their deadlines.
    pub(in crate::service) fn replace(&self, config: &ServerConfig, store: &dyn Store) {
        let new = ListedJob {
            added: unix_seconds(),
            ..ListedJob::default()
        };

        let mut by_key = self.by_key.lock();
        let earlier = std::mem::take(&mut *by_key);
        for key in config.monitored_jobs.iter().chain(config.overdue_after.keys()) {
            let own_time = config.overdue_after.get(key).copied();
            let mut job = earlier.get(key.as_str()).copied().unwrap_or(new);
            job.success_within = own_time.unwrap_or(SUCCESS_WITHIN_DEFAULT);
            by_key.insert(key.as_str().into(), job);
        }

        store
            .info()
            .settings
            .set_monitored_jobs(by_key.iter().map(|(key, job)| (key.to_string(), job.added)).collect());
    }

    pub(in crate::service) fn keys(&self) -> Vec<Arc<str>> {
        self.by_key.lock().keys().cloned().collect()
    }

    /// Returns the state of a job, or `None` if it is not monitored. `rules` is the state machine of the key's shard.
    pub(in crate::service) fn read(&self, key: &str, rules: &Shard, store: &dyn Store) -> Option<MonitoredJob> {
        let listed = self.update(key, rules)?;
        let failure = rules.jobs().runs_of(key).iter().rfind(|run| run.is_failure);

        // The store persists when the job was first listed, so that restarts cannot hide a job that never runs.
        let listed_at = store.info().settings.monitored_since(key).unwrap_or(listed.added);
        let since = listed.seen_success.unwrap_or(listed_at);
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

    /// Refreshes `seen_success` from the key's runs, if it has any. Returns the job, or `None` if it is not monitored.
    fn update(&self, key: &str, rules: &Shard) -> Option<ListedJob> {
        let mut by_key = self.by_key.lock();
        let listed = by_key.get_mut(key)?;
        let success = rules.jobs().latest_success(key);
        if success.is_some() || !rules.jobs().runs_of(key).is_empty() {
            listed.seen_success = success.map(|run| run.unix_seconds);
        }
        Some(*listed)
    }
}
