//! The recently skipped or missed jobs of each key (rules R4, R6). Skips and misses use separate instances, so neither
//! can evict the other.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::job::UnrunJob;
use crate::types::LockSpec;

/// Bound: the skips or misses retained per key.
const SKIPS_PER_KEY_MAX: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct SkipMemory {
    /// Each key's skips, sorted by record number.
    by_key: BTreeMap<Arc<str>, Vec<Arc<UnrunJob>>>,
    /// Maps each skip's record number to its key.
    by_number: BTreeMap<u64, Arc<str>>,
}

impl SkipMemory {
    pub(crate) fn of_key(&self, key: &str) -> &[Arc<UnrunJob>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<UnrunJob>> {
        let from_prefix = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = from_prefix.take_while(move |(key, _)| key.starts_with(prefix));
        matching.flat_map(|(_, skips)| skips)
    }

    /// Returns the record of an earlier attempt of this request.
    pub(crate) fn of_request(&self, spec: &LockSpec) -> Option<&Arc<UnrunJob>> {
        let id = spec.request_id?;
        let mut skips = self.of_key(&spec.key).iter();
        skips.find(|skip| skip.spec.request_id == Some(id) && skip.spec.owner == spec.owner)
    }

    /// Returns true if adding a skip for this key would evict the key's oldest skip.
    pub(crate) fn is_key_full(&self, key: &str) -> bool {
        self.of_key(key).len() >= SKIPS_PER_KEY_MAX
    }

    /// Returns the oldest skip across all keys if `total_max` has been reached, in which case older skips may have been
    /// evicted.
    pub(crate) fn oldest_if_full(&self, total_max: usize) -> Option<&Arc<UnrunJob>> {
        if self.by_number.len() < total_max {
            return None;
        }
        self.of_key(self.by_number.values().next()?).first()
    }

    /// Adds a skip without enforcing the limits.
    pub(crate) fn insert(&mut self, skip: Arc<UnrunJob>) {
        let key = Arc::clone(&skip.spec.key);
        self.by_number.insert(skip.number, Arc::clone(&key));
        let skips = self.by_key.entry(key).or_default();
        let position = skips.partition_point(|other| other.number < skip.number);
        skips.insert(position, skip);
    }

    /// Evicts the oldest skip of `key` if the key is over its limit, or else the oldest skip overall if there are more
    /// than `total_max`. Returns the evicted record number.
    pub(crate) fn remove_excess(&mut self, key: &Arc<str>, total_max: usize) -> Option<u64> {
        let number = if self.of_key(key).len() > SKIPS_PER_KEY_MAX {
            self.of_key(key).first()?.number
        } else if self.by_number.len() > total_max {
            *self.by_number.keys().next()?
        } else {
            return None;
        };
        self.remove(number);
        Some(number)
    }

    pub(crate) fn remove(&mut self, number: u64) {
        if let Some(key) = self.by_number.remove(&number)
            && let Some(skips) = self.by_key.get_mut(&key)
        {
            skips.retain(|skip| skip.number != number);
            if skips.is_empty() {
                self.by_key.remove(&key);
            }
        }
    }
}
