//! The latest skipped jobs of each key (rule R4). They have limits of their own, so they push out no runs.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::job::Skip;

/// Bound: skips of a key.
const SKIPS_PER_KEY_MAX: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct SkipMemory {
    /// The skips of each key, in the order of their numbers.
    by_key: BTreeMap<Arc<str>, Vec<Arc<Skip>>>,
    /// The keys of all skips, by their numbers.
    by_number: BTreeMap<u64, Arc<str>>,
}

impl SkipMemory {
    pub(crate) fn of_key(&self, key: &str) -> &[Arc<Skip>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Skip>> {
        let from_prefix = self.by_key.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let matching = from_prefix.take_while(move |(key, _)| key.starts_with(prefix));
        matching.flat_map(|(_, skips)| skips)
    }

    /// Adds a skip, regardless of the limits.
    pub(crate) fn insert(&mut self, skip: Arc<Skip>) {
        let key = Arc::clone(&skip.spec.key);
        self.by_number.insert(skip.number, Arc::clone(&key));
        let skips = self.by_key.entry(key).or_default();
        let position = skips.partition_point(|other| other.number < skip.number);
        skips.insert(position, skip);
    }

    /// Removes the oldest skip of `key` if it has too many, or else the oldest of all if there are more than
    /// `total_max`. Returns its number.
    pub(crate) fn remove_excess(&mut self, key: &Arc<str>, total_max: usize) -> Option<u64> {
        let losing_key = if self.of_key(key).len() > SKIPS_PER_KEY_MAX {
            Arc::clone(key)
        } else if self.by_number.len() > total_max {
            Arc::clone(self.by_number.values().next()?)
        } else {
            return None;
        };

        let skips = self.by_key.get_mut(&losing_key)?;
        let number = skips.remove(0).number;
        if skips.is_empty() {
            self.by_key.remove(&losing_key);
        }
        self.by_number.remove(&number);
        Some(number)
    }
}
