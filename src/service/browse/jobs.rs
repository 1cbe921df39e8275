//! Job queries for the web UI. Their cost depends on the limit on keys with recorded runs, not on the number of locks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::cause::Cause;
use ticketlock_core::job::UnrunJob;
use ticketlock_core::shard::reads::scan::KeyRef;
use ticketlock_core::types::Time;

use super::Search;
use crate::service::prefix_set::PrefixSet;
use crate::service::shard::Priority;
use crate::service::{History, Recorded, Service};
use crate::status::ApiError;

/// Bound: keys searched, across all shards, for jobs that have no recorded run yet.
const SURVEYED_KEYS_MAX: usize = 2_048;

impl Service {
    /// Returns the keys of the jobs that are currently running or waiting, oldest first.
    pub(crate) async fn jobs_in_use(&self, prefixes: &PrefixSet) -> Result<Vec<Arc<str>>, ApiError> {
        let surveyed_max = SURVEYED_KEYS_MAX.div_ceil(self.shards().get() as usize);
        let found = self.read_shards(|_, rules, now| find_jobs_in_use(rules, prefixes, surveyed_max, now));
        let mut jobs = found.await?.concat();
        self.pace_reads(jobs.len() / 16).await;
        jobs.sort_unstable();
        jobs.dedup();
        Ok(jobs.into_iter().map(|(_, key)| key).collect())
    }

    /// Returns the keys with recorded runs whose names match a search, in any order.
    pub(crate) async fn search_jobs(&self, prefixes: &PrefixSet, search: &Search) -> Result<Vec<Arc<str>>, ApiError> {
        let found = self.read_shards(|_, rules, _| {
            let first_runs = prefixes.runs_in(rules).filter_map(<[_]>::first);
            let keys = first_runs.map(|run| run.key());
            Vec::from_iter(keys.filter(|key| search.is_in(key)).map(Arc::from))
        });
        let mut keys = found.await?.concat();
        keys.retain(|key| self.owns_key(key));
        self.pace_reads(keys.len() / 16).await;
        Ok(keys)
    }

    /// Returns the latest `limit` skips and misses of a key.
    pub(crate) async fn latest_skips(&self, key: &str, limit: usize) -> Result<History, ApiError> {
        let found = self.read(key, Priority::High, |rules, _| {
            [rules.jobs().skips().of_key(key), rules.jobs().misses().of_key(key)].concat()
        });
        let mut skips = found.await?;
        skips.sort_by_key(|skip| Reverse(skip.number));
        Ok(history_of(skips, limit))
    }

    /// Returns the keys that have skips or misses but no runs, most recent first.
    pub(crate) async fn jobs_without_runs(&self, prefixes: &PrefixSet) -> Result<Vec<Arc<str>>, ApiError> {
        let found = self.read_shards(|_, rules, _| find_jobs_without_runs(rules, prefixes));
        let mut jobs = found.await?.concat();
        jobs.retain(|(key, _)| self.owns_key(key));
        self.pace_reads(jobs.len() / 16).await;
        jobs.sort_by_key(|(_, unix_seconds)| Reverse(*unix_seconds));
        Ok(jobs.into_iter().map(|(key, _)| key).collect())
    }

    /// Returns, for up to `limit` keys, the latest job that was skipped in favor of another request (R3, Q6) at or
    /// after the Unix time `since`. Omits jobs skipped because their ID had already succeeded (R2), since that
    /// routinely happens on every host but one.
    pub(crate) async fn replaced_jobs(
        &self,
        prefixes: &PrefixSet,
        since: u64,
        limit: usize,
    ) -> Result<History, ApiError> {
        let found = self.read_shards(|_, rules, _| find_replaced_jobs(rules, prefixes, since));
        let mut skips = found.await?.concat();
        skips.retain(|skip| self.owns_key(&skip.spec.key));
        self.pace_reads(skips.len() / 16).await;
        skips.sort_by_key(|skip| Reverse(skip.unix_seconds));
        Ok(history_of(skips, limit))
    }
}

fn history_of(mut skips: Vec<Arc<UnrunJob>>, limit: usize) -> History {
    skips.truncate(limit);
    History {
        events: skips.into_iter().map(|skip| Recorded::Unrun(skip).into()).collect(),
        ..History::default()
    }
}

/// Returns a shard's keys that have skips or misses but no runs, each with the Unix time of its latest skip or miss.
fn find_jobs_without_runs(rules: &Shard, prefixes: &PrefixSet) -> Vec<(Arc<str>, u64)> {
    let mut latest = BTreeMap::new();
    let skips_and_misses = |prefix| {
        rules
            .jobs()
            .skips()
            .with_prefix(prefix)
            .chain(rules.jobs().misses().with_prefix(prefix))
    };
    for skip in prefixes.iter().flat_map(skips_and_misses) {
        if rules.jobs().runs_of(&skip.spec.key).is_empty() {
            let time = latest.entry(Arc::clone(&skip.spec.key)).or_default();
            *time = skip.unix_seconds.max(*time);
        }
    }
    latest.into_iter().collect()
}

/// Returns the keys of a shard's running or waiting jobs, each with the time at which its first holder was granted or,
/// if it has none, its first waiter was queued. May contain duplicates.
fn find_jobs_in_use(rules: &Shard, prefixes: &PrefixSet, surveyed_max: usize, now: Time) -> Vec<(Time, Arc<str>)> {
    if !rules.has_jobs() {
        return Vec::new();
    }
    let first_runs = prefixes.runs_in(rules).filter_map(<[_]>::first);
    let mut keys = Vec::from_iter(first_runs.filter_map(|run| rules.scan_key(run.key())));
    // A job has no record until its first run ends, so also look for jobs among the keys that are held or waited for.
    // To bound the cost, use surveys, which return only the longest holds and waits.
    let surveys = prefixes.surveys_in(rules, surveyed_max, surveyed_max, now);
    for (_, name) in surveys
        .iter()
        .flat_map(|survey| survey.holds.iter().chain(&survey.waits))
    {
        if let Some(key) = rules.scan_key(name)
            && has_command_metadata(key)
        {
            keys.push(key);
        }
    }
    let mut jobs = Vec::new();
    for key in keys {
        if let Some((_, since)) = key.holders().chain(key.waiters()).next() {
            jobs.push((since, Arc::clone(key.name())));
        }
    }
    jobs
}

/// Returns true if the key's first holder or first waiter has `command` metadata, which `ticketlock lock` sets.
fn has_command_metadata(key: KeyRef<'_>) -> bool {
    let mut first = key.holders().take(1).chain(key.waiters().take(1));
    first.any(|(spec, _)| spec.metadata.iter().any(|(name, _)| name == "command"))
}

/// Returns one shard's share of the result of [`Service::replaced_jobs`].
fn find_replaced_jobs(rules: &Shard, prefixes: &PrefixSet, since: u64) -> Vec<Arc<UnrunJob>> {
    let mut latest = BTreeMap::new();
    // A key's skips are in chronological order, so the latest one overwrites the others.
    for skip in prefixes
        .iter()
        .flat_map(|prefix| rules.jobs().skips().with_prefix(prefix))
    {
        if skip.unix_seconds >= since && matches!(*skip.cause, Cause::Replaced(_)) {
            latest.insert(&skip.spec.key, skip);
        }
    }
    latest.into_values().cloned().collect()
}
