//! Summaries of recorded runs: unfinished and overdue jobs, and timestamps for the metrics.

use std::cmp::Reverse;
use std::sync::Arc;

use ticketlock_core::job::{MonitoredJob, PackedRun};

use super::Service;
use super::prefix_set::PrefixSet;
use crate::config::ServerConfig;
use crate::status::ApiError;

impl Service {
    /// Returns the state of a monitored job. Returns `None` if the key is not monitored or its runs are currently
    /// unavailable on this server.
    pub(crate) fn monitored_job(&self, key: &str) -> Option<MonitoredJob> {
        let context = &self.shards.context;
        let job = self.shards.for_key(key).peek(|rules| context.monitored_job(rules, key));
        job.ok()?
    }

    /// Returns the monitored jobs whose runs are currently available on this server.
    pub(crate) fn monitored_jobs(&self) -> Vec<MonitoredJob> {
        let keys = self.shards.context.monitored_jobs.keys();
        keys.iter().filter_map(|key| self.monitored_job(key)).collect()
    }

    /// Returns the overdue jobs whose keys match `is_selected`, earliest due time first.
    pub(crate) fn overdue_jobs(&self, is_selected: impl Fn(&str) -> bool) -> Vec<MonitoredJob> {
        let mut jobs = self.monitored_jobs();
        jobs.retain(|job| job.is_overdue && is_selected(&job.key));
        jobs.sort_by_key(|job| job.due);
        jobs
    }

    pub(crate) fn set_monitored_jobs(&self, config: &ServerConfig) {
        let context = &self.shards.context;
        context.monitored_jobs.replace(config, &*context.store);
    }

    /// Returns the Unix time of the latest failed run of any key, or zero if there is none. Excludes keys under
    /// `permanent-prefixes`.
    pub(crate) fn last_job_failure(&self) -> u64 {
        *self.shards.context.last_failure.lock()
    }

    /// Like [`last_job_failure`](Self::last_job_failure), but for stopped runs.
    pub(crate) fn last_job_stop(&self) -> u64 {
        *self.shards.context.last_stop.lock()
    }

    /// Returns the latest run of each job if it failed or was stopped at or after the Unix time `since`: up to `limit`
    /// runs, newest first. Omits keys under `permanent-prefixes`.
    pub(crate) async fn unfinished_runs(
        &self,
        prefixes: &PrefixSet,
        since: u64,
        limit: usize,
    ) -> Result<Vec<Arc<PackedRun>>, ApiError> {
        let is_wanted = |run: &&Arc<PackedRun>| {
            let is_unfinished = run.is_failure || run.is_stopped;
            is_unfinished && run.unix_seconds >= since && !self.config().is_permanent(run.key())
        };
        let found = self.read_shards(|_, rules, _| {
            let latest = Vec::from_iter(self.own_runs(prefixes.runs_in(rules)).filter_map(<[_]>::last));
            (
                latest.len(),
                Vec::from_iter(latest.into_iter().filter(is_wanted).cloned()),
            )
        });
        let (keys_read, runs): (Vec<usize>, Vec<_>) = found.await?.into_iter().unzip();
        self.pace_reads(keys_read.iter().sum::<usize>() / 8).await;

        let mut runs = runs.concat();
        runs.sort_by_key(|run| Reverse((run.unix_seconds, run.token)));
        runs.truncate(limit);
        Ok(runs)
    }
}
