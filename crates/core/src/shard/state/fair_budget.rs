//! Decides which key has to make room in the memory of runs, so that one identity cannot push out the runs of others
//! (rule R1).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

/// What a key uses of a budget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub identity: Arc<str>,
    /// The age of what the key would lose.
    pub age: Age,
    pub amount: usize,
}

/// The end of a run. The wall clock comes first, because a run gets a new number when it moves to another partition.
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

/// What one identity uses.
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

    /// Removes a usage that was added.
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

    /// Returns the oldest key of the identity that uses the most, of those keys that `may_lose` accepts.
    pub(crate) fn first_to_lose(&self, may_lose: impl Fn(&str) -> bool) -> Option<&Arc<str>> {
        let candidates = self.shares.values().filter_map(|share| {
            let (age, key) = share.keys.iter().find(|(_, key)| may_lose(key))?;
            Some((share.total, age, key))
        });
        let (_, _, key) = candidates.min_by_key(|(total, age, _)| (core::cmp::Reverse(*total), **age))?;
        Some(key)
    }
}
