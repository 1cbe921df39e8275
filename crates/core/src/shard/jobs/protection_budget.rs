//! Counts a shard's protected IDs, and chooses which key loses protection at the ceiling (rule R7).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use core::cmp::Reverse;

use crate::shard::jobs::fair_budget::Age;

/// What one key with protected IDs uses of the ceiling.
pub(crate) struct Protection {
    pub identity: Arc<str>,
    /// The age of the key's latest run.
    pub age: Age,
    /// The Unix time at which the next ID's protection expires.
    pub expiry: u64,
    pub amount: usize,
    /// The part of `amount` that remains if all unpinned IDs lose their protection.
    pub pinned_amount: usize,
    /// The number of distinct minutes in which the unpinned IDs were requested.
    pub minutes: usize,
    /// True if the key has no more IDs than recent runs.
    pub is_small: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ProtectionBudget {
    shares: BTreeMap<Arc<str>, Share>,
    by_expiry: BTreeMap<(u64, Age), Arc<str>>,
    total: usize,
    pinned_total: usize,
}

/// One identity's usage. The maps contain only keys with unpinned IDs.
#[derive(Debug, Default, PartialEq, Eq)]
struct Share {
    total: usize,
    /// Sorted by minutes and then by amount. Counting minutes lets a batch of thousands of IDs outlast the IDs of a job
    /// that runs every minute, although neither has been requested again yet.
    large_keys: BTreeMap<(usize, usize, Reverse<Age>), Arc<str>>,
    /// These compete as if they were one key of size `small_total`. Otherwise, a stream of one-off keys would displace
    /// all larger keys.
    small_keys: BTreeMap<Age, Arc<str>>,
    small_total: usize,
}

impl ProtectionBudget {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn pinned_total(&self) -> usize {
        self.pinned_total
    }

    pub(crate) fn key_count(&self) -> usize {
        self.by_expiry.len()
    }

    pub(crate) fn add(&mut self, key: &Arc<str>, usage: &Protection) {
        self.by_expiry.insert((usage.expiry, usage.age), Arc::clone(key));
        self.total += usage.amount;
        self.pinned_total += usage.pinned_amount;

        let share = self.shares.entry(Arc::clone(&usage.identity)).or_default();
        share.total += usage.amount;
        if usage.minutes > 0 && usage.is_small {
            share.small_keys.insert(usage.age, Arc::clone(key));
            share.small_total += usage.amount;
        } else if usage.minutes > 0 {
            share.large_keys.insert(usage.rank(), Arc::clone(key));
        }
    }

    /// Removes a usage that was previously passed to `add`.
    pub(crate) fn remove(&mut self, usage: &Protection) {
        self.by_expiry.remove(&(usage.expiry, usage.age));
        self.total -= usage.amount;
        self.pinned_total -= usage.pinned_amount;

        let share = self
            .shares
            .get_mut(&usage.identity)
            .expect("internal error: no protected IDs are recorded for this identity");
        share.total -= usage.amount;
        share.large_keys.remove(&usage.rank());
        if share.small_keys.remove(&usage.age).is_some() {
            share.small_total -= usage.amount;
        }
        if share.total == 0 {
            self.shares.remove(&usage.identity);
        }
    }

    /// Returns a key with an ID whose protection has expired.
    pub(crate) fn next_expired(&self, unix_seconds: u64) -> Option<&Arc<str>> {
        let ((expiry, _), key) = self.by_expiry.first_key_value()?;
        (*expiry <= unix_seconds).then_some(key)
    }

    /// Returns the largest key of the largest identity, among the keys with unpinned IDs.
    pub(crate) fn next_victim(&self) -> Option<&Arc<str>> {
        let candidates = self
            .shares
            .values()
            .filter_map(|share| Some((share.total, share.largest_key()?)));
        candidates.max().map(|(_, key)| key)
    }
}

impl Share {
    fn largest_key(&self) -> Option<&Arc<str>> {
        match self.large_keys.last_key_value() {
            Some(((minutes, ..), key)) if *minutes >= self.small_total => Some(key),
            _ => self.small_keys.values().next(),
        }
    }
}

impl Protection {
    fn rank(&self) -> (usize, usize, Reverse<Age>) {
        (self.minutes, self.amount, Reverse(self.age))
    }
}
