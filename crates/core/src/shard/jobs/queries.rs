//! Read access to the job history. Lists of runs contain only those with details.

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::job::{JobRecord, PackedRun, UnrunJob};
use crate::shard::jobs::history::JobHistory;
use crate::shard::jobs::unrun_jobs::UnrunJobs;

impl JobHistory {
    /// Returns a key's runs, oldest first.
    #[must_use]
    pub fn runs_of(&self, key: &str) -> &[Arc<PackedRun>] {
        self.recent.of_key(key)
    }

    /// Like [`runs_of`](Self::runs_of), but yields the runs of each key with this prefix.
    pub fn runs_below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a [Arc<PackedRun>]> {
        self.recent.with_prefix(prefix)
    }

    /// Returns a key's IDs and its highest sequence, with or without details, in any order.
    pub fn ids_of(&self, key: &str) -> impl Iterator<Item = &Arc<PackedRun>> + use<'_> {
        self.ids.of_key(key)
    }

    /// Returns the recently skipped jobs (R4).
    #[must_use]
    pub fn skips(&self) -> &UnrunJobs {
        &self.skips
    }

    /// Returns the recently missed jobs (R6).
    #[must_use]
    pub fn misses(&self) -> &UnrunJobs {
        &self.misses
    }

    /// Returns true if the runs have reached their key limit, so that those of entire keys may have been evicted.
    #[must_use]
    pub fn may_have_forgotten_keys(&self) -> bool {
        self.recent.is_full()
    }

    /// Given a key's runs, returns the Unix time in seconds up to which they may have gaps from eviction, or `None` if
    /// they have none.
    #[must_use]
    pub fn runs_forgotten_until(&self, runs: &[Arc<PackedRun>]) -> Option<u64> {
        // The most recent runs are retained regardless of their result, so there are no gaps among them.
        let first_of_latest = runs.get(runs.len().saturating_sub(self.limits.runs_per_key_max))?;
        let has_gap = runs.iter().any(|run| run.follows_gap);
        has_gap.then_some(first_of_latest.unix_seconds)
    }

    /// Returns the Unix time, in seconds, up to which skips and misses may have been evicted. `kept` must yield the
    /// retained skips and misses of the keys being queried.
    pub fn skips_forgotten_until<'a>(&self, kept: impl Iterator<Item = &'a Arc<UnrunJob>>) -> Option<u64> {
        let mut oldest = Vec::new();
        for jobs in [&self.skips, &self.misses] {
            oldest.extend(jobs.oldest_if_full(self.limits.keys_max));
        }
        for job in kept.filter(|job| job.follows_gap) {
            let jobs = if job.is_miss() { &self.misses } else { &self.skips };
            oldest.extend(jobs.of_key(&job.spec.key).first());
        }
        oldest.iter().map(|job| job.unix_seconds).max()
    }

    /// Returns a key's latest success, even if it has no details any more.
    #[must_use]
    pub fn latest_success(&self, key: &str) -> Option<&Arc<PackedRun>> {
        let runs = self.recent.of_key(key).iter().chain(self.ids.latest(key));
        runs.filter(|run| run.has_finished_its_work())
            .max_by_key(|run| run.token)
    }

    /// Returns a summary of a key's history.
    #[must_use]
    pub fn summary(&self, key: &str) -> JobRecord {
        let unpack = |run: &Arc<PackedRun>| Arc::new(run.unpack());
        let skips = self.skips.of_key(key);
        JobRecord {
            latest_success: self.latest_success(key).map(unpack),
            highest: self.highest_success(key).map(unpack),
            ids: self.ids.id_count(key),
            latest_skip: skips.last().cloned(),
            skips: skips.len(),
            monitoring: None,
        }
    }
}
