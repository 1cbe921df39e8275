//! Queries of skipped and missed jobs for the web UI.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::cause::Cause;
use ticketlock_core::job::UnrunJob;

use crate::service::prefix_set::PrefixSet;
use crate::service::shard::Priority;
use crate::service::{History, Recorded, Service};
use crate::status::ApiError;

impl Service {
    /// Returns the latest `limit` skips and misses of a key.
    pub(crate) async fn latest_skips(&self, key: &str, limit: usize) -> Result<History, ApiError> {
        let found = self.read(key, Priority::High, |rules, _| {
            [rules.jobs().skips().of_key(key), rules.jobs().misses().of_key(key)].concat()
        });
        let mut skips = found.await?;
        skips.sort_by_key(|skip| Reverse(skip.number));
        Ok(history_of(skips, limit))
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
