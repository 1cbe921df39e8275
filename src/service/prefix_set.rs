//! The keys that a list covers: those with any of several prefixes.

use std::sync::Arc;

use ticketlock_core::Shard as Rules;
use ticketlock_core::control::Scope;
use ticketlock_core::job::Run;
use ticketlock_core::shard::Survey;
use ticketlock_core::shard::scan::KeyRef;
use ticketlock_core::types::Time;

/// A survey reads this many keys of a prefix, even if the earlier prefixes have used up its limit.
const SURVEYED_KEYS_MIN: usize = 50;

pub(crate) struct PrefixSet {
    // Invariant: they are sorted, and none begins with another. So reading them in turn finds each key once, in byte
    // order.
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

    /// Returns at most `limit` keys of a shard that are in use and greater than `after`, in byte order.
    pub(crate) fn keys_in<'a>(&self, rules: &'a Rules, after: Option<&str>, limit: usize) -> Vec<KeyRef<'a>> {
        let mut keys = Vec::new();
        for prefix in self.iter() {
            keys.extend(rules.scan_in_order(prefix, after, limit - keys.len()));
            if keys.len() == limit {
                break;
            }
        }
        keys
    }

    /// Returns the recorded runs of a shard. Each item has those of one key.
    pub(crate) fn runs_in<'a>(&'a self, rules: &'a Rules) -> impl Iterator<Item = &'a [Arc<Run>]> {
        self.iter().flat_map(|prefix| rules.runs_below(prefix))
    }

    /// Returns the [survey](Rules::survey) of each prefix in a shard. They share the limit `keys_max`.
    pub(crate) fn surveys_in(&self, rules: &Rules, limit: usize, keys_max: usize, now: Time) -> Vec<Survey> {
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
