//! Summaries of recorded runs: the web UI's job list, overdue jobs, and timestamps for the metrics.

use std::cmp::Reverse;
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::job::{MonitoredJob, PackedRun};
use ticketlock_core::types::Token;

use super::Service;

use super::history::{History, Recorded};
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

    /// Returns the histories of the first `limit` keys with recorded runs, and the total number of such keys. Each
    /// history has up to `runs_max` runs, newest first.
    ///
    /// Keys whose latest run failed or was stopped come first, followed by keys with an earlier failure, and then the
    /// rest. Within each group, the key with the most recent run comes first.
    pub(crate) async fn jobs(
        &self,
        prefixes: &PrefixSet,
        limit: usize,
        runs_max: usize,
    ) -> Result<(Vec<History>, usize), ApiError> {
        let found = self.read_shards(|_, rules, _| self.find_jobs(rules, prefixes, limit, runs_max));
        let mut jobs = Vec::new();
        let mut total = 0;
        for of_shard in found.await? {
            jobs.extend(of_shard.first);
            total += of_shard.total;
        }
        self.pace_reads(total / 8).await;

        jobs.sort_by_key(|job| job.rank);
        let histories = jobs.iter().take(limit).map(|job| History {
            events: job
                .latest_runs
                .iter()
                .cloned()
                .map(|run| Recorded::Run(run).into())
                .collect(),
            ..History::default()
        });
        Ok((histories.collect(), total))
    }

    /// Returns one shard's share of the result of [`jobs`](Self::jobs).
    fn find_jobs(&self, rules: &Shard, prefixes: &PrefixSet, limit: usize, runs_max: usize) -> FoundJobs {
        let keys = self.own_runs(prefixes.runs_in(rules));
        let mut ranked: Vec<_> = keys
            .map(|runs| (JobRank::of(runs, runs_max, self.config()), runs))
            .collect();
        let total = ranked.len();
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        let first = ranked.into_iter().take(limit).map(|(rank, runs)| RankedJob {
            rank,
            latest_runs: runs.iter().rev().take(runs_max).cloned().collect(),
        });
        FoundJobs {
            first: first.collect(),
            total,
        }
    }
}

/// The keys with recorded runs that were found in one shard.
struct FoundJobs {
    first: Vec<RankedJob>,
    /// The number of keys before the limit was applied.
    total: usize,
}

struct RankedJob {
    rank: JobRank,
    latest_runs: Vec<Arc<PackedRun>>,
}

/// The sort key of the job list, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct JobRank {
    failure: JobFailure,
    /// The latest run's end as a Unix time, and its fencing token.
    latest: Reverse<Option<(u64, Token)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum JobFailure {
    /// The latest run failed, or it was stopped and the key is not under `permanent-prefixes`.
    InLatestRun,
    InEarlierRun,
    None,
}

impl JobRank {
    /// Ranks a key by its `runs`, which are ordered oldest first. Only the latest `runs_max` are considered.
    fn of(runs: &[Arc<PackedRun>], runs_max: usize, config: &ServerConfig) -> Self {
        let is_stopped = runs
            .last()
            .is_some_and(|run| run.is_stopped && !config.is_permanent(run.key()));
        let mut latest_first = runs.iter().rev().take(runs_max);
        let failure = match latest_first.position(|run| run.is_failure) {
            Some(0) => JobFailure::InLatestRun,
            _ if is_stopped => JobFailure::InLatestRun,
            Some(_) => JobFailure::InEarlierRun,
            None => JobFailure::None,
        };
        let latest = runs.last().map(|run| (run.unix_seconds, run.token));
        Self {
            failure,
            latest: Reverse(latest),
        }
    }
}
