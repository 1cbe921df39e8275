//! Selects jobs for the web page. The work depends on the limit of keys with recorded runs, and not on the number of
//! locks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use ticketlock_core::Shard as Rules;
use ticketlock_core::cause::Cause;
use ticketlock_core::job::Skip;
use ticketlock_core::shard::scan::KeyRef;
use ticketlock_core::types::Time;

use crate::service::prefix_set::PrefixSet;
use crate::service::shard::Priority;
use crate::service::{History, Recorded, Service};
use crate::status::ApiError;

/// Bound: keys that are searched for first runs, in all shards together.
const SURVEYED_KEYS_MAX: usize = 2_048;

impl Service {
    /// Returns the keys of the jobs that run or wait now, the oldest first.
    pub(crate) async fn jobs_in_use(&self, prefixes: &PrefixSet) -> Result<Vec<Arc<str>>, ApiError> {
        let surveyed_max = SURVEYED_KEYS_MAX.div_ceil(self.shards().get() as usize);
        let found = self.read_shards(|_, rules, now| find_jobs_in_use(rules, prefixes, surveyed_max, now));
        let mut jobs = found.await?.concat();
        self.pace_reads(jobs.len() / 16).await;
        jobs.sort_unstable();
        jobs.dedup();
        Ok(jobs.into_iter().map(|(_, key)| key).collect())
    }

    /// Returns the keys with recorded runs whose names contain `text`, in any order.
    pub(crate) async fn search_jobs(&self, prefixes: &PrefixSet, text: &str) -> Result<Vec<Arc<str>>, ApiError> {
        let found = self.read_shards(|_, rules, _| {
            let first_runs = prefixes.runs_in(rules).filter_map(<[_]>::first);
            let keys = first_runs.map(|run| &run.spec.key);
            Vec::from_iter(keys.filter(|key| key.contains(text)).cloned())
        });
        let mut keys = found.await?.concat();
        keys.retain(|key| self.owns_key(key));
        self.pace_reads(keys.len() / 16).await;
        Ok(keys)
    }

    /// Returns the latest `limit` skips and misses of a key.
    pub(crate) async fn latest_skips(&self, key: &str, limit: usize) -> Result<History, ApiError> {
        let found = self.read(key, Priority::High, |rules, _| {
            [rules.skips_of(key), rules.misses_of(key)].concat()
        });
        let mut skips = found.await?;
        skips.sort_by_key(|skip| Reverse(skip.number));
        Ok(history_of(skips, limit))
    }

    /// Returns the keys that have skips or misses but no runs, the latest first.
    pub(crate) async fn jobs_without_runs(&self, prefixes: &PrefixSet) -> Result<Vec<Arc<str>>, ApiError> {
        let found = self.read_shards(|_, rules, _| find_jobs_without_runs(rules, prefixes));
        let mut jobs = found.await?.concat();
        jobs.retain(|(key, _)| self.owns_key(key));
        self.pace_reads(jobs.len() / 16).await;
        jobs.sort_by_key(|(_, unix_seconds)| Reverse(*unix_seconds));
        Ok(jobs.into_iter().map(|(key, _)| key).collect())
    }

    /// Returns the latest job of each key that has given way to another request, for at most `limit` keys. `since` is a
    /// time of the wall clock, in seconds since 1970. Jobs whose id was done are left out, because all hosts but one
    /// skip such a job every time.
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

fn history_of(mut skips: Vec<Arc<Skip>>, limit: usize) -> History {
    skips.truncate(limit);
    History {
        events: skips.into_iter().map(|skip| Recorded::Skip(skip).into()).collect(),
        ..History::default()
    }
}

/// Returns the keys of one shard that have no runs, each with the time of its latest skip or miss.
fn find_jobs_without_runs(rules: &Rules, prefixes: &PrefixSet) -> Vec<(Arc<str>, u64)> {
    let mut latest = BTreeMap::new();
    let skips_and_misses = |prefix| rules.skips_below(prefix).chain(rules.misses_below(prefix));
    for skip in prefixes.iter().flat_map(skips_and_misses) {
        if rules.runs_of(&skip.spec.key).is_empty() {
            let time = latest.entry(Arc::clone(&skip.spec.key)).or_default();
            *time = skip.unix_seconds.max(*time);
        }
    }
    latest.into_iter().collect()
}

/// Returns the jobs of one shard that are in use, each with the start of its first hold or wait. A key can appear
/// several times.
fn find_jobs_in_use(rules: &Rules, prefixes: &PrefixSet, surveyed_max: usize, now: Time) -> Vec<(Time, Arc<str>)> {
    if !rules.has_jobs() {
        return Vec::new();
    }
    let first_runs = prefixes.runs_in(rules).filter_map(<[_]>::first);
    let mut keys = Vec::from_iter(first_runs.filter_map(|run| rules.scan_key(&run.spec.key)));
    // A job has no record until its first run ends.
    let surveys = prefixes.surveys_in(rules, surveyed_max, surveyed_max, now);
    for (_, name) in surveys
        .iter()
        .flat_map(|survey| survey.holds.iter().chain(&survey.waits))
    {
        if let Some(key) = rules.scan_key(name)
            && runs_command(key)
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

/// Returns true if the first holder or the first waiter of a key names a command, as `ticketlock lock` does.
fn runs_command(key: KeyRef<'_>) -> bool {
    let mut first = key.holders().take(1).chain(key.waiters().take(1));
    first.any(|(spec, _)| spec.metadata.iter().any(|(name, _)| name == "command"))
}

/// Returns the part of one shard in the result of [`Service::replaced_jobs`].
fn find_replaced_jobs(rules: &Rules, prefixes: &PrefixSet, since: u64) -> Vec<Arc<Skip>> {
    let mut latest = BTreeMap::new();
    // The skips of a key come in their order, so the latest one stays.
    for skip in prefixes.iter().flat_map(|prefix| rules.skips_below(prefix)) {
        if skip.unix_seconds >= since && matches!(*skip.cause, Cause::Replaced(_)) {
            latest.insert(&skip.spec.key, skip);
        }
    }
    latest.into_values().cloned().collect()
}
