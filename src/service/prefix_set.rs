//! A set of key prefixes that selects the keys for a listing.

use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::control::Scope;
use ticketlock_core::job::PackedRun;
use ticketlock_core::shard::Survey;
use ticketlock_core::shard::reads::scan::KeyRef;
use ticketlock_core::types::Time;

/// The minimum key budget for surveying a prefix, even if earlier prefixes have used up the shared limit.
const SURVEYED_KEYS_MIN: usize = 50;

pub(crate) struct PrefixSet {
    // Invariant: the prefixes are sorted, and none starts with another. Scanning them in order therefore visits each
    // key once, in byte order.
    prefixes: Vec<String>,
}

impl PrefixSet {
    pub(crate) fn new(mut prefixes: Vec<String>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        Self { prefixes }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.prefixes.iter().map(String::as_str)
    }

    pub(crate) fn scopes(&self) -> Vec<Scope> {
        self.iter().map(|prefix| Scope::new(prefix, false)).collect()
    }

    #[inline]
    pub(crate) fn contains(&self, key: &str) -> bool {
        self.iter().any(|prefix| key.starts_with(prefix))
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.contains("")
    }

    /// Returns up to `limit` of a shard's matching keys that are in use and sort after `after`, in byte order.
    pub(crate) fn keys_in<'a>(&self, rules: &'a Shard, after: Option<&str>, limit: usize) -> Vec<KeyRef<'a>> {
        let mut keys = Vec::new();
        for prefix in self.iter() {
            keys.extend(rules.scan_in_order(prefix, after, limit - keys.len()));
            if keys.len() == limit {
                break;
            }
        }
        keys
    }

    /// Returns a shard's recorded runs for the matching keys, one slice per key.
    pub(crate) fn runs_in<'a>(&'a self, rules: &'a Shard) -> impl Iterator<Item = &'a [Arc<PackedRun>]> {
        self.iter().flat_map(|prefix| rules.jobs().runs_below(prefix))
    }

    /// Returns a shard's [survey](Shard::survey) for each prefix. The surveys share the `keys_max` budget.
    pub(crate) fn surveys_in(&self, rules: &Shard, limit: usize, keys_max: usize, now: Time) -> Vec<Survey> {
        let mut surveys = Vec::new();
        let mut keys_left = keys_max;
        for prefix in self.iter() {
            let survey = rules.survey(prefix, limit, keys_left, now);
            let counted = usize::try_from(survey.totals.keys).unwrap_or(usize::MAX);
            keys_left = keys_left.saturating_sub(counted).max(SURVEYED_KEYS_MIN);
            surveys.push(survey);
        }
        surveys
    }
}
