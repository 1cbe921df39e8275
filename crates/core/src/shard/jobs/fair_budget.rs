//! Chooses which key to evict from in the run history, so that one identity cannot evict the runs of other identities
//! (rule R1).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

/// One key's usage of a budget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub identity: Arc<str>,
    /// The key's eviction order: the age of its latest run in a key budget, or of its oldest evictable ID in the ID
    /// budget.
    pub age: Age,
    pub amount: usize,
}

/// When a run ended, as a sort key for eviction. The wall-clock time is compared first, because a run gets a new record
/// number when it moves to another partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Age {
    pub unix_seconds: u64,
    pub number: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FairBudget {
    shares: BTreeMap<Arc<str>, Share>,
    total: usize,
}

/// One identity's usage of a budget.
#[derive(Debug, Default, PartialEq, Eq)]
struct Share {
    keys: BTreeMap<Age, Arc<str>>,
    total: usize,
}

impl FairBudget {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn add(&mut self, key: &Arc<str>, usage: &Usage) {
        let share = self.shares.entry(Arc::clone(&usage.identity)).or_default();
        share.keys.insert(usage.age, Arc::clone(key));
        share.total += usage.amount;
        self.total += usage.amount;
    }

    /// Removes a usage that was previously passed to `add`.
    pub(crate) fn remove(&mut self, usage: &Usage) {
        let share = self
            .shares
            .get_mut(&usage.identity)
            .expect("internal error: no memory usage is recorded for this identity");
        share.keys.remove(&usage.age);
        share.total -= usage.amount;
        self.total -= usage.amount;
        if share.keys.is_empty() {
            self.shares.remove(&usage.identity);
        }
    }

    /// Returns the next eviction victim: the oldest key of the identity with the highest usage. Only keys that satisfy
    /// `is_evictable` are considered.
    pub(crate) fn next_victim(&self, is_evictable: impl Fn(&str) -> bool) -> Option<&Arc<str>> {
        let candidates = self.shares.values().filter_map(|share| {
            let (age, key) = share.keys.iter().find(|(_, key)| is_evictable(key))?;
            Some((share.total, age, key))
        });
        let (_, _, key) = candidates.min_by_key(|(total, age, _)| (core::cmp::Reverse(*total), **age))?;
        Some(key)
    }
}
